//! Records laid out in memory as they will be on disk. The writer adds the headers once it knows their positions.

use super::record::{self, Header, Position, Record, Salt};
use crate::journal::{
    disk::buffer::{Buffer, Pool, size},
    error::{JournalError, Result},
};
use quarry_wire::page::Page;
use tokio::sync::OwnedSemaphorePermit;

/// Smaller batches are copied together, because padding each to a block would waste more than 1.6% of the space.
const IN_PLACE_BYTES_MIN: u64 = 256 << 10;

/// Verified pages for one append.
#[derive(Debug, Default)]
pub struct Batch {
    buffer: Buffer,
    records: Vec<Record>,
    bytes: u64,
    /// The batch's share of the bytes in flight.
    pub(crate) permit: Option<OwnedSemaphorePermit>,
}

impl Batch {
    pub(crate) fn new(pool: &Pool, bytes: u64) -> Self {
        Self { buffer: pool.take(size(bytes)), records: Vec::new(), bytes: 0, permit: None }
    }

    /// Adds a page. `fill` copies the payload into the batch, which then verifies that copy.
    ///
    /// # Errors
    /// [`JournalError::Mismatch`] if the copy differs from the page's checksum. The page is not added.
    pub fn push(&mut self, page: Page, fill: impl FnOnce(&mut [u8])) -> Result<()> {
        let payload = self.payload_mut(&page);
        fill(payload);
        if record::checksum(payload) != page.content.payload_crc {
            return Err(JournalError::Mismatch);
        }
        self.add(Record::Page(page));
        Ok(())
    }

    /// The place of the payload if `page` is pushed next, for callers that fill it in several steps.
    pub fn payload_mut(&mut self, page: &Page) -> &mut [u8] {
        self.buffer.grow(size(self.bytes + record::record_bytes(page)));
        &mut self.buffer[size(self.bytes + record::payload_offset(&page.name))..][..size(page.content.payload_bytes)]
    }

    /// Whether the batch has no page.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    pub(crate) fn pages(&self) -> impl Iterator<Item = &Page> {
        self.records.iter().filter_map(Record::page)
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
        let mut headers = Vec::with_capacity(self.records.len());
        let mut start = 0;
        for record in self.records.drain(..) {
            let is_last = start + record.bytes() == self.bytes;
            let span = if is_last { padded - start } else { record.bytes() };
            let place = &mut self.buffer[size(start)..][..size(span)];
            place[size(record.unpadded_bytes())..].fill(0);
            let header = Header { at: Position { offset: at.offset + start, ..at }, synced, span, record };
            header.write(salt, place);
            headers.push(header);
            start += span;
        }
        (headers, &self.buffer[..size(padded)])
    }

    fn add(&mut self, record: Record) {
        self.bytes += record.bytes();
        self.buffer.grow(size(self.bytes));
        self.records.push(record);
    }
}

/// Arranges records in batches that each fit in a segment or hold a single record. It may reorder them.
pub(crate) struct Packer {
    pool: Pool,
    segment_bytes: u64,
    packed: Vec<Batch>,
    open: Option<Batch>,
}

impl Packer {
    pub(crate) fn new(pool: &Pool, segment_bytes: u64) -> Self {
        Self { pool: pool.clone(), segment_bytes, packed: Vec::new(), open: None }
    }

    /// Adds the pages of `batch` for which `wanted` is true. A large batch that is wanted in full is not copied.
    pub(crate) fn add_batch(&mut self, batch: Batch, wanted: &[bool]) {
        let fits = batch.bytes <= self.segment_bytes || batch.records.len() == 1;
        if fits && batch.bytes >= IN_PLACE_BYTES_MIN && !wanted.contains(&false) {
            return self.packed.push(batch);
        }
        let mut start = 0;
        for (page, wanted) in batch.pages().zip(wanted) {
            if *wanted {
                let payload = &batch.buffer[size(start + record::payload_offset(&page.name))..];
                self.add_page(page.clone(), &payload[..size(page.content.payload_bytes)]);
            }
            start += record::record_bytes(page);
        }
    }

    /// Adds a page whose payload the caller has verified.
    pub(crate) fn add_page(&mut self, page: Page, payload: &[u8]) {
        let batch = self.with_room(record::record_bytes(&page));
        batch.payload_mut(&page).copy_from_slice(payload);
        batch.add(Record::Page(page));
    }

    /// Adds a record without a payload.
    pub(crate) fn add_record(&mut self, record: Record) {
        self.with_room(record.bytes()).add(record);
    }

    pub(crate) fn finish(mut self) -> Vec<Batch> {
        self.packed.extend(self.open);
        self.packed
    }

    fn with_room(&mut self, bytes: u64) -> &mut Batch {
        let usual_bytes = self.segment_bytes.min(4 * IN_PLACE_BYTES_MIN);
        self.packed.extend(self.open.take_if(|open| open.bytes + bytes > usual_bytes));
        self.open.get_or_insert_with(|| Batch::new(&self.pool, bytes.max(usual_bytes)))
    }
}
