//! Reads a range of an object in order, with several pages in flight.
//!
//! Each page is read by a task of its own, so that its deadline does not depend on the pace of the consumer.

use super::{page_reader::PageReader, tally::Tally};
use crate::{
    checksum,
    objects::{error::ObjectError, limit::Limit},
    read::Access,
    session::calls::Scope,
};
use bytes::Bytes;
use futures::{FutureExt as _, Stream};
use quarry_wire::object::Checksum;
use std::{
    collections::VecDeque,
    ops::Range,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::task::AbortOnDropHandle;

/// Pages in flight that every stream gets, and that it gets at most if the client's budget allows.
const AHEAD_MIN: usize = 2;
const AHEAD_MAX: usize = 8;
/// A read of more pages than this is a scan.
const SCAN_PAGES: usize = 8;

/// The bytes of a range of an object, in chunks of at most one page; see [`Object::stream`](crate::Object::stream).
///
/// The stream ends after an error. A stream of the whole object verifies the object's checksum before the last chunk.
/// Shorter reads of one [`Object`](crate::Object) verify it once they have covered every page.
#[derive(Debug)]
#[must_use = "streams do nothing unless polled"]
pub struct ObjectStream {
    reader: Arc<PageReader>,
    range: Range<u64>,
    access: Access,
    /// The pages that are not started yet.
    pages: Range<u32>,
    ahead: VecDeque<PageTask>,
    /// The pages that a stream of the whole object has returned. Other streams share the reader's tally.
    tally: Option<Tally>,
    /// The bytes that follow the range in its last page.
    pub(crate) surplus: Bytes,
}

#[derive(Debug)]
struct PageTask {
    number: u32,
    task: AbortOnDropHandle<Result<(Bytes, u32), ObjectError>>,
    permit: Option<OwnedSemaphorePermit>,
}

impl ObjectStream {
    /// A stream of `range`, which lies within the object. `access` applies unless the read is a scan.
    pub(crate) fn new(reader: Arc<PageReader>, range: Range<u64>, access: Access) -> Self {
        let pages = reader.layout.pages_of(range.clone());
        let access = if pages.len() > SCAN_PAGES { Access::Scan } else { access };
        let tally = (pages == (0..reader.layout.pages())).then(Tally::default);
        Self { reader, range, access, pages, ahead: VecDeque::new(), tally, surplus: Bytes::new() }
    }

    fn read_ahead(&mut self, limit: Limit) {
        let shared = &self.reader.objects.shared;
        while self.ahead.len() < AHEAD_MAX && !self.pages.is_empty() {
            let is_free = self.ahead.iter().filter(|page| page.permit.is_none()).count() < AHEAD_MIN;
            let permit = if is_free { None } else { shared.objects.try_read_ahead() };
            if !is_free && permit.is_none() {
                return;
            }
            let number = self.pages.next().expect("a page is left");
            let reader = Arc::clone(&self.reader);
            let access = self.access;
            let task = shared.runtime.spawn(Scope::current().run(async move {
                let bytes = reader.read(number, access, limit).await?;
                let crc = if reader.stat.checksum.is_some() { checksum::of(&bytes) } else { 0 };
                Ok((bytes, crc))
            }));
            self.ahead.push_back(PageTask { number, task: AbortOnDropHandle::new(task), permit });
        }
    }

    fn poll_chunk(&mut self, context: &mut Context<'_>) -> Poll<Result<Bytes, ObjectError>> {
        let limit = self.reader.objects.limit()?;
        self.read_ahead(limit);
        let first = self.ahead.front_mut().expect("a page is in flight");
        let (number, (page, crc)) = (first.number, crate::objects::joined(ready!(first.task.poll_unpin(context)))??);
        self.ahead.pop_front();
        self.read_ahead(limit);
        self.verify(number, crc)?;
        let held = self.reader.layout.page(number);
        let index = |offset: u64| {
            usize::try_from(offset.clamp(held.start, held.end) - held.start).expect("a page fits in memory")
        };
        self.surplus = page.slice(index(self.range.end)..);
        Poll::Ready(Ok(page.slice(index(self.range.start)..index(self.range.end))))
    }

    fn verify(&mut self, number: u32, crc: u32) -> Result<(), ObjectError> {
        let Some(expected) = self.reader.stat.checksum else { return Ok(()) };
        let found = match &mut self.tally {
            Some(tally) => tally.add(self.reader.layout, number, crc),
            None => self.reader.tally.lock().add(self.reader.layout, number, crc),
        };
        match found {
            Some(Checksum(found)) if found != expected => {
                let what = format!("its bytes have the checksum {found:08x}, not {expected:08x}");
                Err(ObjectError::Corrupt { key: self.reader.stat.key.clone(), what })
            }
            _ => Ok(()),
        }
    }
}

impl Stream for ObjectStream {
    type Item = Result<Bytes, ObjectError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.pages.is_empty() && self.ahead.is_empty() {
            return Poll::Ready(None);
        }
        let result = ready!(self.poll_chunk(context));
        if result.is_err() {
            self.pages = 0..0;
            self.ahead.clear();
        }
        Poll::Ready(Some(result))
    }
}
