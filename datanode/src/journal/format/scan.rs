//! Splits the bytes of a segment into intact records and the gaps between them. `recover` judges the gaps.

use super::{
    encrypted::{Access, FormatError},
    record::{Header, Position, RECORD_ALIGN, Record, Salt, Stored},
};
use crate::journal::disk::buffer::size;
use quarry_encryption::DataKeyId;
use quarry_wire::page::Page;
use std::{collections::BTreeMap, ops::Range};

pub(crate) enum Found {
    Intact(Record),
    /// An intact header whose payload fails its checksum.
    BadPayload(Page),
    /// Bytes without an intact header, which are followed by one or begin with a part of one.
    Gap,
    /// The rest of the segment, which shows no sign of a record.
    End,
}

pub(crate) struct Scan {
    pub(crate) segment: u64,
    /// Adjacent ranges from offset 0. The last is [`Found::End`].
    pub(crate) items: Vec<(Range<u64>, Found)>,
    /// Each header states a position up to which the journal was synced when it was written. This has the latest such
    /// offset by segment number: for this segment, and for the previous one that has records.
    pub(crate) synced: BTreeMap<u64, u64>,
    /// The data key of its records.
    pub(crate) key: Option<DataKeyId>,
}

impl Scan {
    /// Whether the segment has an intact header.
    pub(crate) fn has_record(&self) -> bool {
        !self.synced.is_empty()
    }
}

/// Fails if an intact header has an unknown format or key. Encrypted payloads are verified by their CRC, and if
/// `decrypts` also by their tag.
pub(crate) fn scan(
    salt: Salt,
    segment: u64,
    bytes: &[u8],
    access: Access<'_>,
    decrypts: bool,
) -> Result<Scan, FormatError> {
    let mut scan = Scan { segment, items: Vec::new(), synced: BTreeMap::new(), key: None };
    let mut offset = 0;
    while let Some(stored) = next_header(salt, Position { segment, offset }, bytes, access)? {
        let Header { at, synced, span, .. } = stored.header;
        if at.offset > offset {
            scan.items.push((offset..at.offset, Found::Gap));
        }
        scan.key = scan.key.or_else(|| stored.key());
        let rest = &bytes[size(at.offset)..];
        let is_authentic = || stored.open_payload(&mut rest[..size(span).min(rest.len())].to_vec()).is_some();
        let is_intact = stored.has_intact_payload(rest) && (!decrypts || is_authentic());
        let found = match access.record(stored.header.record) {
            Record::Page(page) if !is_intact => Found::BadPayload(page),
            record => Found::Intact(record),
        };
        offset = at.offset + span;
        scan.items.push((at.offset..offset, found));
        scan.synced.insert(synced.segment, synced.offset);
    }
    if bytes.get(size(offset)..).is_some_and(|rest| Header::has_trace(salt, Position { segment, offset }, rest)) {
        scan.items.push((offset..bytes.len() as u64, Found::Gap));
        offset = bytes.len() as u64;
    }
    scan.items.push((offset..u64::MAX, Found::End));
    Ok(scan)
}

fn next_header(salt: Salt, mut at: Position, bytes: &[u8], access: Access<'_>) -> Result<Option<Stored>, FormatError> {
    while let Some(rest) = bytes.get(size(at.offset)..) {
        if let Some(stored) = Stored::read(salt, at, rest, access)? {
            return Ok(Some(stored));
        }
        at.offset += RECORD_ALIGN;
    }
    Ok(None)
}
