//! Reads a range of an object in order, with several pages in flight.
//!
//! Each page is read by a task of its own, so that its deadline does not depend on the pace of the consumer.

use super::{page_reader::PageReader, plan::ReadPlan, tally::Tally};
use crate::{limits::TimeLimit, objects::error::ObjectError, read::PageBytes, session::calls::Scope};
use bytes::Bytes;
use futures::{FutureExt as _, Stream};
use std::{
    collections::VecDeque,
    ops::Range,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::task::AbortOnDropHandle;

/// The pages that a stream may always have in flight.
pub(super) const AHEAD_MIN: usize = 2;
/// The most pages in flight. Each beyond `AHEAD_MIN` needs a permit, which all reads of the client share.
pub(super) const AHEAD_MAX: usize = 8;

/// The bytes of a range of an object, in chunks of at most one page; see [`Object::stream`](crate::Object::stream).
///
/// The stream ends after an error. A stream of the whole object verifies the object's checksum before the last chunk.
/// Shorter reads of one [`Object`](crate::Object) verify it once they have covered every page. For an object that is
/// read from the origin, recent reads through the same [`Objects`](crate::Objects) count too.
#[derive(Debug)]
#[must_use = "streams do nothing unless polled"]
pub struct ObjectStream {
    reader: Arc<PageReader>,
    /// The pages that are not started yet.
    plan: ReadPlan,
    ahead: VecDeque<PageTask>,
    /// The pages that a stream of the whole object has returned. Other streams share the reader's tally.
    tally: Option<Tally>,
    /// The bytes that follow the range in its last page, as far as they were read.
    pub(crate) surplus: Bytes,
}

#[derive(Debug)]
struct PageTask {
    number: u32,
    wanted: Range<u64>,
    task: AbortOnDropHandle<Result<PageBytes, ObjectError>>,
    permit: Option<OwnedSemaphorePermit>,
}

impl ObjectStream {
    pub(crate) fn new(reader: Arc<PageReader>, plan: ReadPlan) -> Self {
        let reads_all_pages = plan.pages == (0..reader.layout.pages());
        let tally = if reads_all_pages { Some(Tally::default()) } else { None };
        Self { reader, plan, ahead: VecDeque::new(), tally, surplus: Bytes::new() }
    }

    fn read_ahead(&mut self, limit: TimeLimit) {
        let shared = &self.reader.objects.shared;
        while self.ahead.len() < AHEAD_MAX && !self.plan.pages.is_empty() {
            let is_free = self.ahead.iter().filter(|page| page.permit.is_none()).count() < AHEAD_MIN;
            let permit = if is_free { None } else { shared.objects.try_read_ahead() };
            if !is_free && permit.is_none() {
                return;
            }
            let page = self.plan.next().expect("a page is left");
            let reader = Arc::clone(&self.reader);
            let number = page.number;
            let wanted = page.wanted.clone();
            let task =
                shared.runtime.spawn(Scope::current().run(async move { reader.read(&page, &mut None, limit).await }));
            self.ahead.push_back(PageTask { number, wanted, task: AbortOnDropHandle::new(task), permit });
        }
    }

    fn poll_chunk(&mut self, context: &mut Context<'_>) -> Poll<Result<Bytes, ObjectError>> {
        let limit = self.reader.objects.limit()?;
        self.read_ahead(limit);
        let first = self.ahead.front_mut().expect("a page is in flight");
        let page = crate::objects::task_output(ready!(first.task.poll_unpin(context)))??;
        let number = first.number;
        let wanted = page.indices(&first.wanted);
        self.ahead.pop_front();
        self.read_ahead(limit);
        self.reader.verify(self.tally.as_mut(), number, page.page_crc)?;
        self.surplus = page.bytes.slice(wanted.end..);
        Poll::Ready(Ok(page.bytes.slice(wanted)))
    }
}

impl Stream for ObjectStream {
    type Item = Result<Bytes, ObjectError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.plan.pages.is_empty() && self.ahead.is_empty() {
            return Poll::Ready(None);
        }
        let result = ready!(self.poll_chunk(context));
        if result.is_err() {
            self.plan.pages = 0..0;
            self.ahead.clear();
        }
        Poll::Ready(Some(result))
    }
}
