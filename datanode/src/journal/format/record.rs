//! The layout of a record. A segment is a sequence of records. Integers are little-endian.
//!
//! A *group* is the records of one write and sync. A crash may leave the last group incomplete, or *torn*. Each header
//! says how far the journal was synced before it, so that recovery can tell a torn group from damage.
//!
//! ```text
//!  0  u32  CRC-32C of the rest of the header
//!  4  u16  header length
//!  6  u8   format: 1, or 2 if the record continues at offset 56 as `encrypted` describes
//!  7  u8   kind: 1 page, 2 forget, 3 damaged, 4 sync proof
//!  8  u64  magic: the journal's salt, mixed with the segment number
//! 16  u64  segment, u64 offset: the record's own position
//! 32  u64  segment, u64 offset: the end of the last group that was synced before this record was written
//! 48  u64  distance to the next record
//! 56  name (not in a sync proof): u32 namespace, u64 clock, [16] writer, u32 page number,
//!          u32 shard, u32 generation, u64 grant number, u32 slot, u16 key length, key
//!     page only: u8 frame kind, u64 payload length, u32 payload CRC-32C,
//!          u64 offset in the object (0), u32 encryption key id (0)
//! the payload of a page, perhaps its block sums (`blocks.rs`), then zeros up to the next record
//! ```

use super::encrypted::{self, Access, Cipher, FormatError, NAME_GROWTH_BYTES, PAGE_GROWTH_BYTES};
use crate::journal::disk::buffer::size;
use crc_fast::CrcAlgorithm;
use quarry_encryption::DataKeyId;
use quarry_wire::{
    canonical::{DecodeError, Reader, Writer},
    frame::FrameKind,
    ids::{Generation, GrantId, NamespaceId, Ordinal, ShardId, SlotIndex, WriterId},
    key::Key,
    limits::KEY_BYTES_MAX,
    page::{Content, Page, PageName},
    version::{HybridClock, Version},
};
use std::ops::Range;

/// Records start at multiples of this.
pub(crate) const RECORD_ALIGN: u64 = 32;
pub(super) const FIXED_BYTES: u64 = 56;
pub(super) const NAME_BYTES: u64 = 54;
const CONTENT_BYTES: u64 = 25;

pub(super) const PAGE: u8 = 1;
pub(super) const FORGET: u8 = 2;
pub(super) const DAMAGED: u8 = 3;
const SYNC_PROOF: u8 = 4;

/// Maximum size of a plain page's record, excluding its payload.
pub const RECORD_OVERHEAD_BYTES: u64 = FIXED_BYTES + NAME_BYTES + KEY_BYTES_MAX as u64 + CONTENT_BYTES + RECORD_ALIGN;
// Leaders must plan with the same overhead, or they could grant slabs that do not fit the journal.
const _: () = assert!(RECORD_OVERHEAD_BYTES == quarry_wire::page::RECORD_OVERHEAD_BYTES);

// An encrypted record exceeds its frame by at most 128 bytes, and no slot is smaller. So `slot_cost`, with which
// leaders plan and holders reserve, covers it too.
const _: () = assert!(
    FIXED_BYTES + NAME_BYTES + CONTENT_BYTES + PAGE_GROWTH_BYTES <= quarry_wire::frame::FIXED_BYTES as u64 + 128
        && quarry_wire::frame::header_bytes(1) >= 128
);

/// The journal space that `page` takes without encryption.
#[must_use]
pub fn record_bytes(page: &Page) -> u64 {
    Layout::Plain.record_bytes(page)
}

/// The two formats of records and checkpoints.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Layout {
    Plain,
    Encrypted,
}

impl Layout {
    pub(crate) fn of<T>(key: Option<&T>) -> Self {
        if key.is_some() { Self::Encrypted } else { Self::Plain }
    }

    pub(crate) fn format(self) -> u8 {
        match self {
            Self::Plain => 1,
            Self::Encrypted => 2,
        }
    }

    pub(crate) fn read(from: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let found = from.u8()?;
        let known = [Self::Plain, Self::Encrypted].into_iter().find(|layout| layout.format() == found);
        known.ok_or_else(|| from.field("format", found.into()))
    }

    /// The journal space that `page` takes.
    pub(crate) fn record_bytes(self, page: &Page) -> u64 {
        (self.payload_offset(&page.name) + page.content.payload_bytes).next_multiple_of(RECORD_ALIGN)
    }

    /// Maximum journal space for `pages` pages whose payloads total `payload_bytes`.
    pub(crate) fn records_bytes_max(self, payload_bytes: u64, pages: u64) -> u64 {
        payload_bytes.saturating_add(pages.saturating_mul(RECORD_OVERHEAD_BYTES + self.if_encrypted(PAGE_GROWTH_BYTES)))
    }

    /// The distance from the start of a page's record to its payload.
    pub(crate) fn payload_offset(self, name: &PageName) -> u64 {
        FIXED_BYTES + name_bytes(name) + CONTENT_BYTES + self.if_encrypted(PAGE_GROWTH_BYTES)
    }

    /// The place of the payload within the record.
    pub(crate) fn payload_range(self, page: &Page) -> Range<usize> {
        let start = self.payload_offset(&page.name);
        size(start)..size(start + page.content.payload_bytes)
    }

    fn if_encrypted(self, bytes: u64) -> u64 {
        if self == Self::Encrypted { bytes } else { 0 }
    }
}

fn name_bytes(name: &PageName) -> u64 {
    NAME_BYTES + name.key.as_bytes().len() as u64
}

pub(crate) fn checksum(bytes: &[u8]) -> u32 {
    u32::try_from(crc_fast::checksum(CrcAlgorithm::Crc32Iscsi, bytes)).expect("a CRC-32 has 32 bits")
}

/// A place in the journal. Segment numbers start at 1 and are never reused, so a position is also a sequence number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct Position {
    pub(crate) segment: u64,
    pub(crate) offset: u64,
}

impl Position {
    pub(crate) fn write(self, out: &mut Writer) {
        out.u64(self.segment);
        out.u64(self.offset);
    }

    pub(crate) fn read(from: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self { segment: from.u64()?, offset: from.u64()? })
    }
}

/// A journal's random identity. Clients never see it, so a payload cannot imitate a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Salt(pub(crate) u64);

impl Salt {
    /// The number in every header of `segment`. It tells them from the records that a reused file held before.
    fn magic(self, segment: u64) -> u64 {
        self.0 ^ segment.wrapping_mul(0x9e37_79b9_7f4a_7c15)
    }

    /// Recovers the salt from the start of a segment, where no payload can be.
    pub(crate) fn of_segment(segment: u64, bytes: &[u8]) -> Option<Self> {
        // `magic` is an XOR, so applying it to the stored number gives the salt back.
        let salt = Self(Self(word(bytes, 1)?).magic(segment));
        Header::intact_fields(salt, Position { segment, offset: 0 }, bytes).map(|_| salt)
    }
}

fn word(bytes: &[u8], index: usize) -> Option<u64> {
    bytes.get(8 * index..)?.first_chunk().map(|word| u64::from_le_bytes(*word))
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Record {
    Page(Page),
    Forget(PageName),
    /// Forgets a page's payload and keeps its name, which the node has yet to report.
    Damaged(PageName),
    /// Has no effect. Its header proves that the preceding group was synced.
    SyncProof,
}

impl Record {
    pub(super) fn kind(&self) -> u8 {
        match self {
            Self::Page(_) => PAGE,
            Self::Forget(_) => FORGET,
            Self::Damaged(_) => DAMAGED,
            Self::SyncProof => SYNC_PROOF,
        }
    }

    pub(super) fn header_bytes(&self, layout: Layout) -> u64 {
        match self {
            Self::Page(page) => layout.payload_offset(&page.name),
            Self::Forget(name) | Self::Damaged(name) => {
                FIXED_BYTES + name_bytes(name) + layout.if_encrypted(NAME_GROWTH_BYTES)
            }
            Self::SyncProof => FIXED_BYTES,
        }
    }

    pub(crate) fn unpadded_bytes(&self, layout: Layout) -> u64 {
        self.header_bytes(layout) + self.page().map_or(0, |page| page.content.payload_bytes)
    }

    pub(crate) fn bytes(&self, layout: Layout) -> u64 {
        self.unpadded_bytes(layout).next_multiple_of(RECORD_ALIGN)
    }

    pub(crate) fn page(&self) -> Option<&Page> {
        if let Self::Page(page) = self { Some(page) } else { None }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Header {
    pub(crate) at: Position,
    /// An invalid record before this position, in the position's segment, is damaged and not torn.
    pub(crate) synced: Position,
    /// The distance to the next record.
    pub(crate) span: u64,
    pub(crate) record: Record,
}

impl Header {
    /// `into` already has the rest of an encrypted header. A sync proof has nothing to encrypt, and keeps format 1.
    pub(crate) fn write(&self, salt: Salt, layout: Layout, into: &mut [u8]) {
        let layout = if self.record == Record::SyncProof { Layout::Plain } else { layout };
        let header_bytes = size(self.record.header_bytes(layout));
        let mut out = Writer::new();
        out.u16(u16::try_from(header_bytes).expect("a key has a bounded length"));
        out.u8(layout.format());
        out.u8(self.record.kind());
        out.u64(salt.magic(self.at.segment));
        self.at.write(&mut out);
        self.synced.write(&mut out);
        out.u64(self.span);
        match (&self.record, layout) {
            (Record::SyncProof, _) | (_, Layout::Encrypted) => {}
            (Record::Page(page), Layout::Plain) => write_page(page, &mut out),
            (Record::Forget(name) | Record::Damaged(name), Layout::Plain) => write_name(name, &mut out),
        }
        let fields = out.finish();
        into[4..][..fields.len()].copy_from_slice(&fields);
        let crc = checksum(&into[4..header_bytes]);
        into[..4].copy_from_slice(&crc.to_le_bytes());
    }

    /// Whether `bytes` starts with at least a part of a header for `at`, as opposed to zeros or stale contents.
    pub(crate) fn has_trace(salt: Salt, at: Position, bytes: &[u8]) -> bool {
        has_magic(salt, at, bytes) || has_position(at, bytes)
    }

    /// The header at the start of `bytes`, if this journal wrote it at `at` and its CRC matches.
    fn intact_fields(salt: Salt, at: Position, bytes: &[u8]) -> Option<&[u8]> {
        if !has_magic(salt, at, bytes) || !has_position(at, bytes) {
            return None;
        }
        let mut from = Reader::new("journal record", bytes);
        let crc = from.u32().ok()?;
        let header = bytes.get(..usize::from(from.u16().ok()?).max(size(FIXED_BYTES)))?;
        (checksum(&header[4..]) == crc).then_some(header)
    }
}

/// A header as it was read.
pub(crate) struct Stored {
    pub(crate) header: Header,
    cipher: Option<Cipher>,
}

impl Stored {
    /// Returns `None` unless `bytes` starts with an intact header that this journal wrote at `at`.
    pub(crate) fn read(
        salt: Salt,
        at: Position,
        bytes: &[u8],
        access: Access<'_>,
    ) -> Result<Option<Self>, FormatError> {
        let Some(fields) = Header::intact_fields(salt, at, bytes) else { return Ok(None) };
        let (fixed, body) = fields.split_at(size(FIXED_BYTES));
        let mut from = Reader::new("journal record", &fixed[6..]);
        let layout = Layout::read(&mut from)?;
        let kind = from.u8()?;
        let _magic = from.u64()?;
        let at = Position::read(&mut from)?;
        let synced = Position::read(&mut from)?;
        let span = from.u64()?;
        let (record, cipher) = match layout {
            Layout::Plain => (read_plain(kind, body)?, None),
            Layout::Encrypted => {
                let Some((record, cipher)) = encrypted::read(kind, body, access)? else { return Ok(None) };
                (record, Some(cipher))
            }
        };
        if !(record.bytes(layout)..=u32::MAX.into()).contains(&span) {
            return Err(from.field("span", span).into());
        }
        Ok(Some(Self { header: Header { at, synced, span, record }, cipher }))
    }

    pub(crate) fn key(&self) -> Option<DataKeyId> {
        self.cipher.as_ref().map(|cipher| cipher.key)
    }

    /// Whether the record at the start of `bytes` is complete and has its CRC. This needs no key.
    pub(crate) fn has_intact_payload(&self, bytes: &[u8]) -> bool {
        let Some(page) = self.header.record.page() else { return true };
        let expected = self.cipher.as_ref().map_or(page.content.payload_crc, |cipher| cipher.payload_crc);
        bytes.get(Layout::of(self.cipher.as_ref()).payload_range(page)).is_some_and(|it| checksum(it) == expected)
    }

    /// Verifies the page at the start of `bytes`, or decrypts it in place. Returns the place of its plain payload.
    pub(crate) fn open_payload(&self, bytes: &mut [u8]) -> Option<Range<usize>> {
        let range = Layout::of(self.cipher.as_ref()).payload_range(self.header.record.page()?);
        let is_intact = match &self.cipher {
            Some(cipher) => cipher.decrypt(bytes.get_mut(range.clone())?),
            None => self.has_intact_payload(bytes),
        };
        is_intact.then_some(range)
    }
}

fn read_plain(kind: u8, body: &[u8]) -> Result<Record, DecodeError> {
    let mut from = Reader::new("journal record", body);
    let record = match kind {
        PAGE => Record::Page(read_page(&mut from)?),
        FORGET => Record::Forget(read_name(&mut from, None)?),
        DAMAGED => Record::Damaged(read_name(&mut from, None)?),
        SYNC_PROOF => Record::SyncProof,
        _ => return Err(from.field("kind", kind.into())),
    };
    from.finish().map(|()| record)
}

fn has_magic(salt: Salt, at: Position, bytes: &[u8]) -> bool {
    word(bytes, 1) == Some(salt.magic(at.segment))
}

fn has_position(at: Position, bytes: &[u8]) -> bool {
    word(bytes, 2) == Some(at.segment) && word(bytes, 3) == Some(at.offset)
}

fn write_name(name: &PageName, out: &mut Writer) {
    write_name_without_key(name, out);
    out.bytes(name.key.as_bytes());
}

pub(super) fn write_name_without_key(name: &PageName, out: &mut Writer) {
    out.u32(name.namespace.0);
    out.u64(name.version.clock.0);
    out.bytes(&name.version.writer.0);
    out.u32(name.number);
    out.u32(name.grant.shard.0);
    out.u32(name.grant.sequence.generation.0);
    out.u64(name.grant.sequence.number);
    out.u32(name.slot.0);
    out.u16(u16::try_from(name.key.as_bytes().len()).expect("a key has a bounded length"));
}

/// The key's bytes are in `secret`, or else follow the other fields.
pub(super) fn read_name(from: &mut Reader<'_>, secret: Option<&mut Reader<'_>>) -> Result<PageName, DecodeError> {
    let namespace = NamespaceId(from.u32()?);
    let version = Version { clock: HybridClock(from.u64()?), writer: WriterId(from.array()?) };
    let number = from.u32()?;
    let shard = ShardId(from.u32()?);
    let sequence = Ordinal { generation: Generation(from.u32()?), number: from.u64()? };
    let slot = SlotIndex(from.u32()?);
    let key_bytes = from.u16()?;
    let key = match secret {
        Some(secret) => Key::new(secret.bytes(key_bytes.into())?),
        None => Key::new(from.bytes(key_bytes.into())?),
    };
    let key = key.map_err(|_| from.field("key length", key_bytes.into()))?;
    Ok(PageName { namespace, key, version, number, grant: GrantId { shard, sequence }, slot })
}

pub(crate) fn write_page(page: &Page, out: &mut Writer) {
    write_name(&page.name, out);
    out.u8(page.content.kind.code());
    out.u64(page.content.payload_bytes);
    out.u32(page.content.payload_crc);
    out.u64(0); // offset in the object
    out.u32(0); // encryption key id
}

pub(crate) fn read_page(from: &mut Reader<'_>) -> Result<Page, DecodeError> {
    let name = read_name(from, None)?;
    let (kind, payload_bytes) = read_kind_and_length(from)?;
    let content = Content { kind, payload_bytes, payload_crc: from.u32()? };
    from.zeros("object offset", 8)?;
    from.zeros("encryption key id", 4)?;
    Ok(Page { name, content })
}

pub(super) fn read_kind_and_length(from: &mut Reader<'_>) -> Result<(FrameKind, u64), DecodeError> {
    let code = from.u8()?;
    let kind = FrameKind::from_code(code).ok_or_else(|| from.field("frame kind", code.into()))?;
    let payload_bytes = from.u64()?;
    if payload_bytes > u32::MAX.into() {
        return Err(from.field("payload length", payload_bytes));
    }
    Ok((kind, payload_bytes))
}
