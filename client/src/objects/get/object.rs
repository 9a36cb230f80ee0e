//! `Object`, which `Objects::open` returns. An application reads ranges of one version through it.

use super::{
    direct,
    page_reader::PageReader,
    plan::{ReadPlan, Streak},
    stream::ObjectStream,
    tally::Tally,
};
use crate::{
    endpoints::buffers::Buffer,
    objects::{error::ObjectError, types::ObjectStat},
    read::Access,
};
use bytes::Bytes;
use futures::TryStreamExt as _;
use parking_lot::Mutex;
use quarry_wire::object::PAGE_PAYLOAD_BYTES;
use std::{fmt, mem, ops::Range, sync::Arc};

/// One version of an object; see [`Objects::open`](crate::Objects::open). Cloning is cheap.
///
/// Every read returns bytes of this version or fails. A range is cut at the end of the object, like that of a file, so
/// `0..u64::MAX` is the whole object. Every byte is verified. A small range moves only its own bytes, unless it
/// continues the previous read.
#[derive(Clone)]
pub struct Object {
    reader: Arc<PageReader>,
    rest: Arc<Mutex<PageRest>>,
    streak: Arc<Mutex<Streak>>,
}

/// The unread end of the page in which the last read stopped. It serves small sequential reads.
#[derive(Debug, Default)]
struct PageRest {
    /// The offset in the object at which that read ended and `bytes` begin.
    offset: u64,
    bytes: Bytes,
}

impl Object {
    pub(crate) fn new(reader: PageReader) -> Self {
        Self { reader: Arc::new(reader), rest: Arc::default(), streak: Arc::default() }
    }

    /// The object's metadata when it was opened.
    #[must_use]
    pub fn stat(&self) -> &ObjectStat {
        &self.reader.stat
    }

    /// Reads a range into one buffer.
    ///
    /// # Errors
    /// [`ObjectError::OutOfMemory`] if the buffer cannot be allocated; [`ObjectError::Deleted`] or
    /// [`ObjectError::Changed`] if this version is gone; otherwise see [`ObjectError`].
    pub async fn read(&self, range: Range<u64>) -> Result<Bytes, ObjectError> {
        self.reader.objects.call("read_object", self.collect(range, Access::Fresh)).await
    }

    /// Fills `buffer` from `offset` on. Returns the number of bytes read, which is less only at the end of the object.
    ///
    /// # Errors
    /// As for [`read`](Self::read). The contents of the buffer are then undefined.
    pub async fn read_into(&self, offset: u64, buffer: &mut [u8]) -> Result<usize, ObjectError> {
        let range = self.clamp(offset..offset.saturating_add(buffer.len() as u64));
        let mut filled = 0;
        let copy = |chunk: Bytes| {
            buffer[filled..][..chunk.len()].copy_from_slice(&chunk);
            filled += chunk.len();
        };
        self.reader.objects.call("read_object", self.for_each_chunk(range, Access::Fresh, copy)).await?;
        Ok(filled)
    }

    /// Like [`read_into`](Self::read_into), but whole pages of the cluster arrive in `buffer` by RDMA, without a copy.
    ///
    /// On a host with an RDMA card, that needs a buffer of [`Buffers`](crate::Buffers). Returns the buffer with the
    /// result. A cancelled call frees it once its reads have ended.
    pub async fn read_into_buffer(&self, offset: u64, mut buffer: Buffer) -> (Buffer, Result<usize, ObjectError>) {
        let range = self.clamp(offset..offset.saturating_add(buffer.len() as u64));
        let objects = &self.reader.objects;
        if range.end - range.start < PAGE_PAYLOAD_BYTES
            || !objects.shared.endpoints.is_cheap_target(buffer.span().pool())
        {
            let result = self.read_into(offset, buffer.bytes()).await;
            return (buffer, result);
        }
        let mut buffer = Some(buffer);
        let access = self.streak.lock().extend(&range, Access::Fresh);
        let read = Box::pin(direct::read(&self.reader, range, access, &mut buffer));
        let result = objects.call("read_object", read).await;
        (buffer.expect("a read returns its buffer"), result)
    }

    /// Streams a range. The stream reads a few pages ahead, so it needs little memory for a range of any size.
    pub fn stream(&self, range: Range<u64>) -> ObjectStream {
        let range = self.clamp(range);
        let access = self.streak.lock().extend(&range, Access::Fresh);
        ObjectStream::new(Arc::clone(&self.reader), ReadPlan::new(self.reader.layout.clone(), range, access, false))
    }

    pub(crate) async fn collect(&self, range: Range<u64>, access: Access) -> Result<Bytes, ObjectError> {
        let range = self.clamp(range);
        let layout = &self.reader.layout;
        if layout.page(layout.pages_of(range.clone()).start) == range {
            let mut page = Bytes::new();
            self.for_each_chunk(range, access, |chunk| page = chunk).await?;
            return Ok(page);
        }
        // A part of a page is copied as well, because a slice would keep the whole page in memory.
        let bytes = range.end - range.start;
        let mut all = Vec::new();
        let reserved = usize::try_from(bytes).ok().and_then(|bytes| all.try_reserve_exact(bytes).ok());
        reserved.ok_or(ObjectError::OutOfMemory { bytes })?;
        self.for_each_chunk(range, access, |chunk| all.extend_from_slice(&chunk)).await?;
        Ok(all.into())
    }

    async fn for_each_chunk(
        &self,
        mut range: Range<u64>,
        access: Access,
        mut take: impl FnMut(Bytes),
    ) -> Result<(), ObjectError> {
        let access = self.streak.lock().extend(&range, access);
        if let Some(chunk) = self.take_rest(&range) {
            range.start += chunk.len() as u64;
            take(chunk);
        }
        if range.is_empty() {
            return Ok(());
        }
        let is_sequential = range.start > 0 && range.start == self.rest.lock().offset;
        let mut plan = ReadPlan::new(self.reader.layout.clone(), range.clone(), access, is_sequential);
        if self.reader.only_page.is_some() {
            // A stream would read in a task of its own, whose start and end take a good part of so short a read.
            let request = plan.next().expect("the range is not empty");
            let page = self.reader.read(&request, &mut None, self.reader.objects.limit()?).await?;
            self.reader.verify(Some(&mut Tally::default()), request.number, page.page_crc)?;
            let wanted = page.indices(&request.wanted);
            *self.rest.lock() = PageRest { offset: range.end, bytes: page.bytes.slice(wanted.end..) };
            take(page.bytes.slice(wanted));
            return Ok(());
        }
        let mut stream = ObjectStream::new(Arc::clone(&self.reader), plan);
        while let Some(chunk) = stream.try_next().await? {
            take(chunk);
        }
        *self.rest.lock() = PageRest { offset: range.end, bytes: mem::take(&mut stream.surplus) };
        Ok(())
    }

    /// The start of `range`, if it lies in the rest of the last page read.
    fn take_rest(&self, range: &Range<u64>) -> Option<Bytes> {
        let PageRest { offset, bytes: rest } = &mut *self.rest.lock();
        let skipped = usize::try_from(range.start.checked_sub(*offset)?).ok().filter(|it| *it < rest.len())?;
        let wanted = usize::try_from(range.end - range.start).unwrap_or(usize::MAX);
        let end = skipped.saturating_add(wanted).min(rest.len());
        *offset += end as u64;
        Some(rest.split_to(end).slice(skipped..))
    }

    fn clamp(&self, range: Range<u64>) -> Range<u64> {
        let end = range.end.min(self.stat().length);
        range.start.min(end)..end
    }
}

impl fmt::Debug for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Object").field(self.stat()).finish()
    }
}
