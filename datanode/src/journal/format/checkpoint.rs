//! The layout of the checkpoint: the index as of a position, from which replay continues.
//!
//! The index says where each page lies in the journal. In an encrypted journal (format 2), a page's key and CRC are its
//! *secret* fields, and the others are *open*. An *envelope* is a ciphertext with its data key's ID, salt and tag.
//!
//! ```text
//! "QRYJ", u8 format
//! format 2 only: u64 length, envelope of the items' secret fields, whose associated data is the body
//! body: u64 salt, position
//!       items: u8 1 (intact) or 2 (damaged), position, name and page fields as in a record (format 2: the open ones)
//!              u8 3, u64 number of a segment with damage
//!              u8 4, u64 number of an encrypted segment, u32 its data key; these items come first
//!       u8 0
//! u32 CRC-32C of all preceding bytes
//! ```

use super::{
    encrypted::{self, Access, FormatError, HIDDEN},
    record::{self, Layout, Position, Salt},
};
use crate::journal::{
    disk::buffer::size,
    index::{Entry, Index},
};
use quarry_encryption::{DataKey, DataKeyId};
use quarry_wire::canonical::{DecodeError, Reader, Writer};
use std::sync::Arc;

const MAGIC: &[u8] = b"QRYJ";
const END: u8 = 0;
const INTACT: u8 = 1;
const DAMAGED: u8 = 2;
const DAMAGED_SEGMENT: u8 = 3;
const ENCRYPTED_SEGMENT: u8 = 4;
const WHAT: &str = "journal checkpoint";

pub(crate) struct Checkpoint {
    pub(crate) salt: Salt,
    pub(crate) at: Position,
    pub(crate) index: Index,
    pub(crate) key: Option<DataKeyId>,
}

impl Checkpoint {
    /// Returns `None` if the bytes are damaged or altered.
    pub(crate) fn read(bytes: &[u8], access: Access<'_>) -> Result<Option<Self>, FormatError> {
        let intact = bytes.split_last_chunk().filter(|(rest, crc)| record::checksum(rest) == u32::from_le_bytes(**crc));
        let Some(fields) = intact.and_then(|(rest, _)| rest.strip_prefix(MAGIC)) else { return Ok(None) };
        let mut from = Reader::new(WHAT, fields);
        if Layout::read(&mut from)? == Layout::Plain {
            return Ok(Some(Self::decode(from, None, access)?));
        }
        let envelope_bytes = size(from.u64()?);
        let Some((envelope, body)) = fields[1 + 8..].split_at_checked(envelope_bytes) else { return Ok(None) };
        let Some(id) = DataKeyId::of_envelope(envelope) else { return Ok(None) };
        let secret = match access.key(id)? {
            Some(key) => key.decrypt(body, envelope),
            // An inspection without keys reads a placeholder for every secret byte.
            None => Ok(vec![HIDDEN; envelope.len()]),
        };
        let Ok(secret) = secret else { return Ok(None) };
        let decoded = Self::decode(Reader::new(WHAT, body), Some(Reader::new(WHAT, &secret)), access)?;
        Ok(Some(Self { key: Some(id), ..decoded }))
    }

    fn decode(mut from: Reader<'_>, mut secret: Option<Reader<'_>>, access: Access<'_>) -> Result<Self, DecodeError> {
        let salt = Salt(from.u64()?);
        let at = Position::read(&mut from)?;
        let mut index = Index::default();
        loop {
            match from.u8()? {
                item @ (INTACT | DAMAGED) => {
                    let position = Position::read(&mut from)?;
                    let page = match &mut secret {
                        Some(secret) => encrypted::read_page(&mut from, secret)?,
                        None => access.page(record::read_page(&mut from)?),
                    };
                    let entry = index.entry_at(page, position);
                    if item == INTACT { index.insert(entry) } else { index.insert_damaged(entry) }
                }
                DAMAGED_SEGMENT => _ = index.damaged_segments.insert(from.u64()?),
                ENCRYPTED_SEGMENT => {
                    let segment = from.u64()?;
                    let key = DataKeyId::new(from.u32()?).ok_or_else(|| from.field("data key", 0))?;
                    index.segment_keys.insert(segment, key);
                }
                END => return from.finish().map(|()| Self { salt, at, index, key: None }),
                found => return Err(from.field("item", found.into())),
            }
        }
    }
}

/// Builds a checkpoint in steps, so that the caller can unlock the index between them.
pub(crate) struct Encoder {
    /// A plain checkpoint, or the body of an encrypted one.
    out: Writer,
    secret: Writer,
    key: Option<Arc<DataKey>>,
}

impl Encoder {
    pub(crate) fn new(salt: Salt, at: Position, index: &Index, key: Option<Arc<DataKey>>) -> Self {
        let mut out = Writer::new();
        if key.is_none() {
            out.bytes(MAGIC);
            out.u8(Layout::Plain.format());
        }
        out.u64(salt.0);
        at.write(&mut out);
        for (segment, key) in &index.segment_keys {
            out.u8(ENCRYPTED_SEGMENT);
            out.u64(*segment);
            out.u32(key.get());
        }
        Self { out, secret: Writer::new(), key }
    }

    pub(crate) fn add_intact(&mut self, entry: &Entry) {
        self.add(INTACT, entry);
    }

    /// Must follow the intact pages, because it overrides those that readers found damaged in the meantime.
    pub(crate) fn add_damage(&mut self, index: &Index) {
        index.damaged().for_each(|entry| self.add(DAMAGED, entry));
        for segment in &index.damaged_segments {
            self.out.u8(DAMAGED_SEGMENT);
            self.out.u64(*segment);
        }
    }

    pub(crate) fn finish(mut self) -> Vec<u8> {
        self.out.u8(END);
        let mut bytes = self.out.finish();
        if let Some(key) = self.key {
            let envelope = key.encrypt(&bytes, &self.secret.finish());
            let length = (envelope.len() as u64).to_le_bytes();
            bytes = [MAGIC, &[Layout::Encrypted.format()], &length, &envelope, &bytes].concat();
        }
        bytes.extend(record::checksum(&bytes).to_le_bytes());
        bytes
    }

    fn add(&mut self, item: u8, entry: &Entry) {
        self.out.u8(item);
        entry.at.write(&mut self.out);
        match self.key {
            Some(_) => encrypted::write_page(&entry.page, &mut self.out, &mut self.secret),
            None => record::write_page(&entry.page, &mut self.out),
        }
    }
}
