//! The layout of the checkpoint: the index as of a position, from which replay continues.
//!
//! ```text
//! "QRYJ", u8 format, u64 salt, position
//! items: u8 1 (intact) or 2 (damaged), position, name and page fields as in a record
//!        u8 3, u64 number of a segment with damage
//! u8 0, u32 CRC-32C of all preceding bytes
//! ```

use super::record::{self, FORMAT, Position, Salt};
use crate::journal::index::{Entry, Index};
use quarry_wire::canonical::{DecodeError, Reader, Writer};

const MAGIC: &[u8] = b"QRYJ";
const END: u8 = 0;
const INTACT: u8 = 1;
const DAMAGED: u8 = 2;
const DAMAGED_SEGMENT: u8 = 3;

pub(crate) struct Checkpoint {
    pub(crate) salt: Salt,
    pub(crate) at: Position,
    pub(crate) index: Index,
}

impl Checkpoint {
    /// Returns `None` if the bytes are damaged, and an error if they are intact but have an unknown format.
    pub(crate) fn read(bytes: &[u8]) -> Option<Result<Self, DecodeError>> {
        let (body, crc) = bytes.split_last_chunk()?;
        let fields = Reader::new("journal checkpoint", body.strip_prefix(MAGIC)?);
        (record::checksum(body) == u32::from_le_bytes(*crc)).then(|| Self::decode(fields))
    }

    fn decode(mut from: Reader<'_>) -> Result<Self, DecodeError> {
        record::read_format(&mut from)?;
        let salt = Salt(from.u64()?);
        let at = Position::read(&mut from)?;
        let mut index = Index::default();
        loop {
            match from.u8()? {
                INTACT => index.insert(read_entry(&mut from)?),
                DAMAGED => index.insert_damaged(read_entry(&mut from)?),
                DAMAGED_SEGMENT => _ = index.damaged_segments.insert(from.u64()?),
                END => return from.finish().map(|()| Self { salt, at, index }),
                found => return Err(from.field("item", found.into())),
            }
        }
    }
}

fn read_entry(from: &mut Reader<'_>) -> Result<Entry, DecodeError> {
    Ok(Entry { at: Position::read(from)?, page: record::read_page(from)? })
}

/// Builds a checkpoint in steps, so that the caller can unlock the index between them.
pub(crate) struct Encoder(Writer);

impl Encoder {
    pub(crate) fn new(salt: Salt, at: Position) -> Self {
        let mut out = Writer::new();
        out.bytes(MAGIC);
        out.u8(FORMAT);
        out.u64(salt.0);
        at.write(&mut out);
        Self(out)
    }

    pub(crate) fn add_intact(&mut self, entry: &Entry) {
        self.add(INTACT, entry);
    }

    /// Must follow the intact pages, because it overrides those that readers found damaged in the meantime.
    pub(crate) fn add_damage(&mut self, index: &Index) {
        index.damaged().for_each(|entry| self.add(DAMAGED, entry));
        for segment in &index.damaged_segments {
            self.0.u8(DAMAGED_SEGMENT);
            self.0.u64(*segment);
        }
    }

    pub(crate) fn finish(mut self) -> Vec<u8> {
        self.0.u8(END);
        let mut bytes = self.0.finish();
        bytes.extend(record::checksum(&bytes).to_le_bytes());
        bytes
    }

    fn add(&mut self, item: u8, entry: &Entry) {
        self.0.u8(item);
        entry.at.write(&mut self.0);
        record::write_page(&entry.page, &mut self.0);
    }
}
