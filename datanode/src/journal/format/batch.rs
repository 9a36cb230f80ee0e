//! Records laid out in memory as they will be on disk. The writer adds the headers once it knows their positions.
//!
//! A batch with a data key encrypts each record in place as it is added, so encryption needs no buffer of its own.

use super::{
    encrypted,
    record::{Header, Layout, Position, Record, Salt},
};
use crate::journal::{
    disk::buffer::{Buffer, Pool, size},
    error::{JournalError, Result},
};
use crc_fast::{CrcAlgorithm, Digest};
use quarry_encryption::{DataKey, DataKeyId};
use quarry_wire::page::Page;
use std::{mem, ops::Range, sync::Arc};
use tokio::sync::OwnedSemaphorePermit;

/// Smaller batches are copied together, because padding each to a block would waste more than 1.6% of the space.
const IN_PLACE_BYTES_MIN: u64 = 256 << 10;
/// A piece stays in the processor's cache between its copy and its checksum.
const PIECE_BYTES: usize = 64 << 10;

/// Verified pages for one append.
#[derive(Debug, Default)]
pub struct Batch {
    buffer: Buffer,
    records: Vec<Record>,
    bytes: u64,
    key: Option<Arc<DataKey>>,
    /// The batch's share of the bytes in flight.
    pub(crate) permit: Option<OwnedSemaphorePermit>,
}

impl Batch {
    pub(crate) fn new(pool: &Pool, bytes: u64, key: Option<Arc<DataKey>>) -> Self {
        Self { buffer: pool.take(size(bytes)), records: Vec::new(), bytes: 0, key, permit: None }
    }

    /// Adds a page. `fill` copies the payload into the batch, which then verifies that copy.
    ///
    /// # Errors
    /// [`JournalError::Mismatch`] if the copy differs from the page's checksum. The page is not added.
    pub fn push(&mut self, page: Page, fill: impl FnOnce(&mut [u8])) -> Result<()> {
        fill(self.payload_mut(&page));
        self.push_in_pieces(page, |_, _| {})
    }

    /// Like [`Self::push`], in one pass over the memory. `fill` gets each piece of the payload with its offset.
    pub(crate) fn push_in_pieces(&mut self, page: Page, mut fill: impl FnMut(usize, &mut [u8])) -> Result<()> {
        let mut sum = Digest::new(CrcAlgorithm::Crc32Iscsi);
        for (index, piece) in self.payload_mut(&page).chunks_mut(PIECE_BYTES).enumerate() {
            fill(index * PIECE_BYTES, piece);
            sum.update(piece);
        }

        if sum.finalize() != u64::from(page.content.payload_crc) {
            return Err(JournalError::Mismatch);
        }
        self.add(Record::Page(page));
        Ok(())
    }

    /// The place of the payload if `page` is pushed next, for callers that fill it in several steps.
    pub fn payload_mut(&mut self, page: &Page) -> &mut [u8] {
        let layout = self.layout();
        self.buffer.grow(size(self.bytes + layout.record_bytes(page)));
        &mut self.buffer[size(self.bytes)..][layout.payload_range(page)]
    }

    /// Whether the batch has no page.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    pub(crate) fn pages(&self) -> impl Iterator<Item = &Page> {
        self.records.iter().filter_map(Record::page)
    }

    pub(crate) fn key_id(&self) -> Option<DataKeyId> {
        self.key.as_ref().map(|key| key.id())
    }

    pub(crate) fn padded_bytes(&self, block_bytes: u64) -> u64 {
        self.bytes.next_multiple_of(block_bytes)
    }

    /// Writes the headers and the padding for position `at`. Each header states that the journal is synced up to
    /// `synced`. Returns the headers and the blocks to write.
    pub(crate) fn seal(
        &mut self,
        salt: Salt,
        at: Position,
        synced: Position,
        block_bytes: u64,
    ) -> (Vec<Header>, &[u8]) {
        let padded = self.padded_bytes(block_bytes);
        let layout = self.layout();
        let mut headers = Vec::with_capacity(self.records.len());
        let mut start = 0;
        for record in self.records.drain(..) {
            let is_last = start + record.bytes(layout) == self.bytes;
            let span = if is_last { padded - start } else { record.bytes(layout) };
            let place = &mut self.buffer[size(start)..][..size(span)];
            place[size(record.unpadded_bytes(layout))..].fill(0);
            let header = Header { at: Position { offset: at.offset + start, ..at }, synced, span, record };
            header.write(salt, layout, place);
            headers.push(header);
            start += span;
        }
        (headers, &self.buffer[..size(padded)])
    }

    fn layout(&self) -> Layout {
        Layout::of(self.key.as_ref())
    }

    /// Adds a record whose plain payload is in place.
    fn add(&mut self, record: Record) {
        let place = self.extend(record.bytes(self.layout()));
        if let Some(key) = &self.key {
            encrypted::encrypt(key, &record, &mut self.buffer[place]);
        }
        self.records.push(record);
    }

    fn extend(&mut self, bytes: u64) -> Range<usize> {
        let start = self.bytes;
        self.bytes += bytes;
        self.buffer.grow(size(self.bytes));
        size(start)..size(self.bytes)
    }
}

/// Arranges records in batches that each fit in a segment or hold a single record, all under one key. It may
/// reorder them.
pub(crate) struct Packer {
    pool: Pool,
    segment_bytes: u64,
    key: Option<Arc<DataKey>>,
    packed: Vec<Batch>,
    open: Option<Batch>,
}

impl Packer {
    pub(crate) fn new(pool: &Pool, segment_bytes: u64, key: Option<Arc<DataKey>>) -> Self {
        Self { pool: pool.clone(), segment_bytes, key, packed: Vec::new(), open: None }
    }

    /// Adds the pages of `batch` for which `wanted` is true. A large batch that is wanted in full is not copied.
    pub(crate) fn add_batch(&mut self, mut batch: Batch, wanted: &[bool]) {
        let has_same_key = batch.key_id() == self.key.as_ref().map(|key| key.id());
        let fits = batch.bytes <= self.segment_bytes || batch.records.len() == 1;
        if has_same_key && fits && batch.bytes >= IN_PLACE_BYTES_MIN && !wanted.contains(&false) {
            return self.packed.push(batch);
        }
        let layout = batch.layout();
        let mut start = 0;
        for (record, wanted) in mem::take(&mut batch.records).into_iter().zip(wanted) {
            let bytes = record.bytes(layout);
            let place = &mut batch.buffer[size(start)..][..size(bytes)];
            start += bytes;
            match record {
                _ if !*wanted => {}
                Record::Page(page) if !has_same_key => {
                    // The key was rotated while the batch was filled.
                    if let Some(key) = &batch.key {
                        encrypted::decrypt_unwritten(key, &page, place);
                    }
                    let payload = &place[layout.payload_range(&page)];
                    self.add_page(page, payload);
                }
                record => {
                    let open = self.with_room(bytes);
                    let copy = open.extend(bytes);
                    open.buffer[copy].copy_from_slice(place);
                    open.records.push(record);
                }
            }
        }
    }

    /// Adds a page whose payload the caller has verified.
    pub(crate) fn add_page(&mut self, page: Page, payload: &[u8]) {
        let batch = self.with_room(self.layout().record_bytes(&page));
        batch.payload_mut(&page).copy_from_slice(payload);
        batch.add(Record::Page(page));
    }

    /// Adds a record without a payload.
    pub(crate) fn add_record(&mut self, record: Record) {
        self.with_room(record.bytes(self.layout())).add(record);
    }

    pub(crate) fn finish(mut self) -> Vec<Batch> {
        self.packed.extend(self.open);
        self.packed
    }

    fn layout(&self) -> Layout {
        Layout::of(self.key.as_ref())
    }

    /// Returns the batch that is being filled, or begins a new one if `bytes` more would make it too large.
    fn with_room(&mut self, bytes: u64) -> &mut Batch {
        let usual_bytes = self.segment_bytes.min(4 * IN_PLACE_BYTES_MIN);
        self.packed.extend(self.open.take_if(|open| open.bytes + bytes > usual_bytes));
        self.open.get_or_insert_with(|| Batch::new(&self.pool, bytes.max(usual_bytes), self.key.clone()))
    }
}
