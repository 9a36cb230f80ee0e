//! Format 2: a record whose key, payload and payload CRC are encrypted. Its first 56 bytes are those of format 1.
//!
//! Format 1 is the plain record of the journal (`record.rs`). *Open* fields stay unencrypted, so that a *blind* reader,
//! which inspects a journal without its data keys, can still tell the pages apart.
//!
//! ```text
//! 56  u32 data key id, [24] salt, [16] tag of the secret fields
//!     page only: u32 CRC-32C of the encrypted payload, [16] tag of the payload
//!     open fields: the name without its key; page only: u8 frame kind, u64 payload length
//!     secret fields, encrypted: the key; page only: u32 CRC-32C of the plain payload
//! the encrypted payload of a page
//! ```
//!
//! The secret fields are part 0 of the record, with the record's kind and the open fields as associated data. The
//! payload is part 1. Neither depends on the position, so the writer thread does not encrypt appends.

use super::record::{self, DAMAGED, FIXED_BYTES, FORGET, Layout, NAME_BYTES, PAGE, Record};
use crate::journal::disk::buffer::size;
use quarry_encryption::{DataKey, DataKeyId, Decryptor, ENVELOPE_BYTES, KeyStore, Salt, TAG_BYTES, Tag};
use quarry_wire::{
    canonical::{DecodeError, Reader, Writer},
    key::Key,
    page::{Content, Page, PageName},
};
use std::sync::Arc;

/// The header bytes that encryption adds to a record with a name.
pub(super) const NAME_GROWTH_BYTES: u64 = ENVELOPE_BYTES as u64;
/// The header bytes that encryption adds to a page, which drops the 12 reserved bytes of format 1.
pub(super) const PAGE_GROWTH_BYTES: u64 = NAME_GROWTH_BYTES + PAYLOAD_CHECK_BYTES - 12;
const PAYLOAD_CHECK_BYTES: u64 = 4 + TAG_BYTES as u64;
const OPEN_CONTENT_BYTES: u64 = 9;
const SECRET_PART: u64 = 0;
const PAYLOAD_PART: u64 = 1;
/// Stands for each secret byte when there is no key.
pub(super) const HIDDEN: u8 = b'?';

/// How a reader treats encrypted bytes.
#[derive(Clone, Copy)]
pub(crate) enum Access<'a> {
    /// It expects none.
    Plain,
    /// It decrypts them.
    Keys(&'a KeyStore),
    /// It verifies their CRCs, and hides the secret fields of all records. The open fields still identify a page.
    Blind,
}

impl<'a> Access<'a> {
    pub(crate) fn with(keys: Option<&'a KeyStore>) -> Self {
        keys.map_or(Self::Plain, Self::Keys)
    }

    /// `None` for a blind reader.
    pub(crate) fn key(self, id: DataKeyId) -> Result<Option<Arc<DataKey>>, FormatError> {
        match self {
            Self::Plain => Err(FormatError::MissingKey(id)),
            Self::Keys(keys) => keys.get(id).map(Some).map_err(|_| FormatError::MissingKey(id)),
            Self::Blind => Ok(None),
        }
    }

    /// Gives a plain page the name and CRC under which this reader sees its encrypted records.
    pub(crate) fn page(self, page: Page) -> Page {
        let payload_crc =
            if let Self::Blind = self { u32::from_le_bytes([HIDDEN; 4]) } else { page.content.payload_crc };
        Page { name: self.name(page.name), content: Content { payload_crc, ..page.content } }
    }

    pub(crate) fn record(self, record: Record) -> Record {
        match record {
            Record::Page(page) => Record::Page(self.page(page)),
            Record::Forget(name) => Record::Forget(self.name(name)),
            Record::Damaged(name) => Record::Damaged(self.name(name)),
            Record::SyncProof => Record::SyncProof,
        }
    }

    fn name(self, name: PageName) -> PageName {
        let Self::Blind = self else { return name };
        PageName { key: Key::new(vec![HIDDEN; name.key.as_bytes().len()]).expect("the length is a key's"), ..name }
    }
}

/// Why intact bytes cannot be read. Neither case is damage.
#[derive(Debug)]
pub(crate) enum FormatError {
    Unknown(DecodeError),
    MissingKey(DataKeyId),
}

impl From<DecodeError> for FormatError {
    fn from(error: DecodeError) -> Self {
        Self::Unknown(error)
    }
}

/// What a header states about the encryption of its record.
pub(crate) struct Cipher {
    pub(crate) key: DataKeyId,
    /// The CRC of the encrypted payload.
    pub(super) payload_crc: u32,
    payload_tag: Tag,
    /// `None` for a blind reader.
    decryptor: Option<Decryptor>,
}

impl Cipher {
    /// Decrypts in place. Returns `false` if the payload was altered, or there is no key.
    pub(super) fn decrypt(&self, payload: &mut [u8]) -> bool {
        self.decryptor.as_ref().is_some_and(|it| it.decrypt(PAYLOAD_PART, &[], payload, &self.payload_tag).is_ok())
    }
}

/// Writes the fields of `record` from offset 56 of `place` on, and encrypts the payload that `place` already has.
pub(super) fn encrypt(key: &DataKey, record: &Record, place: &mut [u8]) {
    let mut open = Writer::new();
    let mut secret = Writer::new();
    open.u8(record.kind());
    match record {
        Record::Page(page) => write_page(page, &mut open, &mut secret),
        Record::Forget(name) | Record::Damaged(name) => write_name(name, &mut open, &mut secret),
        Record::SyncProof => return,
    }
    let associated = open.finish();
    let mut secret = secret.finish();
    let mut encryptor = key.encryptor();
    let mut out = Writer::new();
    out.u32(key.id().get());
    out.bytes(&encryptor.salt());
    out.bytes(&encryptor.encrypt(&associated, &mut secret));
    if let Some(page) = record.page() {
        let payload = &mut place[Layout::Encrypted.payload_range(page)];
        let tag = encryptor.encrypt(&[], payload);
        out.u32(record::checksum(payload));
        out.bytes(&tag);
    }
    out.bytes(&associated[1..]);
    out.bytes(&secret);
    place[size(FIXED_BYTES)..size(record.header_bytes(Layout::Encrypted))].copy_from_slice(&out.finish());
}

/// Reverses [`encrypt`] for the payload of a page that this process has encrypted and not yet written.
pub(super) fn decrypt_unwritten(key: &DataKey, page: &Page, place: &mut [u8]) {
    let (header, payload) = place.split_at_mut(size(Layout::Encrypted.payload_offset(&page.name)));
    let fields = Fields::split(PAGE, &header[size(FIXED_BYTES)..]).expect("the header is complete");
    let payload = &mut payload[..size(page.content.payload_bytes)];
    key.decryptor(&fields.salt).decrypt(PAYLOAD_PART, &[], payload, &fields.payload_tag).expect("memory is intact");
}

/// Reads a header from offset 56 on. Returns `None` if it was altered although its CRC matches.
pub(super) fn read(kind: u8, body: &[u8], access: Access<'_>) -> Result<Option<(Record, Cipher)>, FormatError> {
    let Some(fields) = Fields::split(kind, body) else { return Ok(None) };
    let decryptor = access.key(fields.key)?.map(|key| key.decryptor(&fields.salt));
    let mut secret = fields.secret.to_vec();
    let associated = [&[kind][..], fields.open].concat();
    match &decryptor {
        Some(it) if it.decrypt(SECRET_PART, &associated, &mut secret, &fields.tag).is_err() => return Ok(None),
        Some(_) => {}
        None => secret.fill(HIDDEN),
    }
    let mut open = Reader::new("journal record", fields.open);
    let mut secret = Reader::new("journal record", &secret);
    let record = match kind {
        PAGE => Record::Page(read_page(&mut open, &mut secret)?),
        FORGET => Record::Forget(read_name(&mut open, &mut secret)?),
        DAMAGED => Record::Damaged(read_name(&mut open, &mut secret)?),
        _ => return Err(open.field("kind", kind.into()).into()),
    };
    secret.finish()?;
    let Fields { key, payload_crc, payload_tag, .. } = fields;
    Ok(Some((record, Cipher { key, payload_crc, payload_tag, decryptor })))
}

struct Fields<'a> {
    key: DataKeyId,
    salt: Salt,
    tag: Tag,
    payload_crc: u32,
    payload_tag: Tag,
    open: &'a [u8],
    secret: &'a [u8],
}

impl<'a> Fields<'a> {
    fn split(kind: u8, body: &'a [u8]) -> Option<Self> {
        let is_page = kind == PAGE;
        let (head, rest) = body.split_at_checked(ENVELOPE_BYTES + usize::from(is_page) * size(PAYLOAD_CHECK_BYTES))?;
        let (open, secret) = rest.split_at_checked(size(NAME_BYTES + u64::from(is_page) * OPEN_CONTENT_BYTES))?;
        let mut from = Reader::new("journal record", head);
        let key = DataKeyId::new(from.u32().ok()?)?;
        let salt = from.array().ok()?;
        let tag = from.array().ok()?;
        let (payload_crc, payload_tag) =
            if is_page { (from.u32().ok()?, from.array().ok()?) } else { (0, [0; TAG_BYTES]) };
        Some(Self { key, salt, tag, payload_crc, payload_tag, open, secret })
    }
}

fn write_name(name: &PageName, open: &mut Writer, secret: &mut Writer) {
    record::write_name_without_key(name, open);
    secret.bytes(name.key.as_bytes());
}

fn read_name(open: &mut Reader<'_>, secret: &mut Reader<'_>) -> Result<PageName, DecodeError> {
    record::read_name(open, Some(secret))
}

pub(super) fn write_page(page: &Page, open: &mut Writer, secret: &mut Writer) {
    write_name(&page.name, open, secret);
    open.u8(page.content.kind.code());
    open.u64(page.content.payload_bytes);
    secret.u32(page.content.payload_crc);
}

pub(super) fn read_page(open: &mut Reader<'_>, secret: &mut Reader<'_>) -> Result<Page, DecodeError> {
    let name = read_name(open, secret)?;
    let (kind, payload_bytes) = record::read_kind_and_length(open)?;
    Ok(Page { name, content: Content { kind, payload_bytes, payload_crc: secret.u32()? } })
}
