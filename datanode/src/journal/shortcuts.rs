//! Two reads of a plain page that do less work than [`Contents::read`]: some of its blocks, and all of it unverified.
//!
//! Neither judges the page. After any failure the caller reads it in the ordinary way, which tells a page that has moved
//! or has no block sums from one that is damaged.

use super::{
    contents::Contents,
    disk::{
        buffer::{ALIGN_BYTES, size},
        read_range,
    },
    format::{blocks::BlockSums, encrypted::Access, record::Stored},
    index::Entry,
    log::files::Kind,
};
use bytes::Bytes;
use quarry_fabric::Memory;
use quarry_wire::page::Page;
use std::ops::Range;

/// A page that is not encrypted, at the position that it had when it was looked up. Its reads block on the disk.
pub(crate) struct PlainPage<'a> {
    contents: &'a Contents,
    entry: Entry,
}

impl Contents {
    /// Looks up `page`, if the journal has it intact and plain.
    pub(crate) fn plain(&self, page: &Page) -> Option<PlainPage<'_>> {
        let entry = self.entry(&page.name).filter(|entry| entry.page == *page && entry.key.is_none())?;
        Some(PlainPage { contents: self, entry })
    }
}

impl PlainPage<'_> {
    /// Reads whole `blocks` of the payload and verifies them by the record's block sums. Returns them with their CRC.
    pub(crate) fn read_blocks(&self, blocks: Range<usize>) -> Option<(Bytes, u32)> {
        let Contents { disk, pool, state, .. } = self.contents;
        let content = self.entry.page.content;
        let file = Kind::Segment.file(self.entry.at.segment);
        let read = |start: u64, bytes: u64| read_range(&**disk, pool, &file, start..start + bytes).ok();

        let stored = read(self.entry.payload_end(), BlockSums::stored_bytes(content.payload_bytes))?;
        let expected = BlockSums::read(&stored, content)?;
        let bytes = read(self.entry.payload_start() + blocks.start as u64, blocks.len() as u64)?;
        state.lock().latency.record_read(bytes.len() as u64);
        let found = BlockSums::of(&bytes);
        (bytes.len() == blocks.len() && expected.contains(blocks.start, &found)).then_some((bytes, found.crc()))
    }

    /// How far behind a multiple of [`ALIGN_BYTES`] the payload lies, on disk and after [`Self::read_unverified`].
    pub(crate) fn lead_bytes(&self) -> usize {
        size(self.entry.payload_start()) % ALIGN_BYTES
    }

    /// Reads the payload to `start` of `memory`, and returns whether it did. Checks only the header, so the caller's
    /// reader must verify the payload. `start` lies [`Self::lead_bytes`] behind a multiple of [`ALIGN_BYTES`].
    ///
    /// The first and the last block of the disk go through private memory. They have the journal's salt and parts of
    /// other records, which the readers of `memory` must not see.
    pub(crate) fn read_unverified(&self, memory: &Memory, start: usize) -> bool {
        let Self { contents, entry } = self;
        let block_bytes = size(contents.disk.block_bytes());
        let round_down = |offset: usize| offset - offset % block_bytes;
        let payload = size(entry.payload_start())..size(entry.payload_end());
        let inner = payload.start.next_multiple_of(block_bytes)..round_down(payload.end);
        if inner.is_empty() {
            return false;
        }
        let record_start = size(entry.at.offset);
        let first = round_down(record_start);
        let head_bytes = inner.start - first;
        let mut edges = contents.pool.take(head_bytes + block_bytes);
        let (head, tail) = edges[..head_bytes + block_bytes].split_at_mut(head_bytes);
        let place = |offset: usize| start + offset - payload.start;

        let file = Kind::Segment.file(entry.at.segment);
        let parts = (&mut *head, place(inner.start)..place(inner.end), &mut *tail);
        if !contents.disk.read_into(&file, first as u64, memory, parts).is_ok_and(|read| first + read >= payload.end) {
            return false;
        }
        contents.state.lock().latency.record_read(entry.bytes());

        let stored = Stored::read(contents.salt, entry.at, &head[record_start - first..], Access::Plain);
        let has_header = matches!(stored, Ok(Some(stored)) if stored.header.record.page() == Some(&entry.page));
        // A segment is recycled only after its pages have moved, so an unchanged entry shows that these were its bytes.
        has_header
            && contents.entry(&entry.page.name).as_ref() == Some(entry)
            && memory.copy_in(start, &head[payload.start - first..]).is_ok()
            && memory.copy_in(place(inner.end), &tail[..payload.end - inner.end]).is_ok()
    }
}
