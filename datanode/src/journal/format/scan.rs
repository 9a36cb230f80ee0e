//! Splits the bytes of a segment into intact records and the gaps between them. `recover` judges the gaps.

use super::record::{self, Header, Position, RECORD_ALIGN, Record, Salt};
use crate::journal::disk::buffer::size;
use quarry_wire::{canonical::DecodeError, page::Page};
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
    /// For this segment and the last one with records before it, the offset up to which the headers prove it synced.
    pub(crate) synced: BTreeMap<u64, u64>,
}

impl Scan {
    /// Whether the segment has an intact header.
    pub(crate) fn has_record(&self) -> bool {
        !self.synced.is_empty()
    }
}

/// Fails if an intact header has an unknown format.
pub(crate) fn scan(salt: Salt, segment: u64, bytes: &[u8]) -> Result<Scan, DecodeError> {
    let mut scan = Scan { segment, items: Vec::new(), synced: BTreeMap::new() };
    let mut offset = 0;
    while let Some(header) = next_header(salt, Position { segment, offset }, bytes) {
        let Header { at, synced, span, record } = header?;
        if at.offset > offset {
            scan.items.push((offset..at.offset, Found::Gap));
        }
        let found = match record {
            Record::Page(page) if record::verified_payload(&page, &bytes[size(at.offset)..]).is_none() => {
                Found::BadPayload(page)
            }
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

fn next_header(salt: Salt, mut at: Position, bytes: &[u8]) -> Option<Result<Header, DecodeError>> {
    loop {
        if let Some(header) = Header::read(salt, at, bytes.get(size(at.offset)..)?) {
            return Some(header);
        }
        at.offset += RECORD_ALIGN;
    }
}
