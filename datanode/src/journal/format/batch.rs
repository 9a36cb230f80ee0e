//! Records laid out in memory as they will be on disk. The writer adds the headers once it knows their positions.
//!
//! A batch with a data key encrypts each record in place as it is added, so encryption needs no buffer of its own.
//! Only plain pages get block sums, because those of encrypted pages would tell of their contents.

use super::{
    blocks::{BLOCK_BYTES, BlockSums},
    encrypted,
    record::{Header, Layout, Position, RECORD_ALIGN, Record, Salt},
};
use crate::journal::{
    disk::buffer::{Buffer, Pool, size},
    error::{JournalError, Result},
};
use quarry_encryption::{DataKey, DataKeyId};
use quarry_wire::page::Page;
use std::{mem, ops::Range, sync::Arc};
use tokio::sync::OwnedSemaphorePermit;

/// Smaller batches are copied together, because padding each to a block would waste more than 1.6% of the space.
const IN_PLACE_BYTES_MIN: u64 = 256 << 10;

/// Verified pages for one append.
#[derive(Debug, Default)]
pub struct Batch {
    buffer: Buffer,
    /// Each with its size, including any block sums.
    records: Vec<(Record, u64)>,
    bytes: u64,
    key: Option<Arc<DataKey>>,
    /// The batch's share of the bytes in flight.
    pub(crate) permit: Option<OwnedSemaphorePermit>,
}

impl Batch {
    pub(crate) fn new(pool: &Pool, bytes: u64, key: Option<Arc<DataKey>>) -> Self {
        let buffer = pool.take(size(bytes + BlockSums::stored_bytes_max(bytes)));
        Self { buffer, records: Vec::new(), bytes: 0, key, permit: None }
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
        let mut sums = BlockSums::default();
        for (index, block) in self.payload_mut(&page).chunks_mut(BLOCK_BYTES).enumerate() {
            fill(index * BLOCK_BYTES, block);
            sums.push(block);
        }

        if sums.crc() != page.content.payload_crc {
            return Err(JournalError::Mismatch);
        }
        self.add(Record::Page(page), self.key.is_none().then_some(&sums));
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
        self.records.iter().filter_map(|(record, _)| record.page())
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
        for (record, bytes) in self.records.drain(..) {
            let is_last = start + bytes == self.bytes;
            let span = if is_last { padded - start } else { bytes };
            let place = &mut self.buffer[size(start)..][..size(span)];
            place[size(bytes)..].fill(0);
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
    fn add(&mut self, record: Record, sums: Option<&BlockSums>) {
        let end = record.unpadded_bytes(self.layout());
        let payload_bytes = record.page().map_or(0, |page| page.content.payload_bytes);
        let sums_bytes = if sums.is_some() { BlockSums::stored_bytes(payload_bytes) } else { 0 };
        let bytes = (end + sums_bytes).next_multiple_of(RECORD_ALIGN);
        let place = self.extend(bytes);
        let place = &mut self.buffer[place];
        place[size(end)..].fill(0);
        if let Some(sums) = sums {
            sums.write(&mut place[size(end)..size(end + sums_bytes)]);
        }
        if let Some(key) = &self.key {
            encrypted::encrypt(key, &record, place);
        }
        self.records.push((record, bytes));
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
        for ((record, bytes), wanted) in mem::take(&mut batch.records).into_iter().zip(wanted) {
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
                    open.records.push((record, bytes));
                }
            }
        }
    }

    /// Adds a page whose payload the caller has verified.
    pub(crate) fn add_page(&mut self, page: Page, payload: &[u8]) {
        let sums = if self.key.is_none() { Some(BlockSums::of(payload)) } else { None };
        let sums_bytes = if sums.is_some() { BlockSums::stored_bytes(page.content.payload_bytes) } else { 0 };
        let batch = self.with_room(self.layout().record_bytes(&page) + sums_bytes.next_multiple_of(RECORD_ALIGN));
        batch.payload_mut(&page).copy_from_slice(payload);
        batch.add(Record::Page(page), sums.as_ref());
    }

    /// Adds a record without a payload.
    pub(crate) fn add_record(&mut self, record: Record) {
        self.with_room(record.bytes(self.layout())).add(record, None);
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
