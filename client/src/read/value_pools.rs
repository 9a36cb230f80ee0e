//! Memory for the values that gets return: registered pools for large values, and one pool for copies of medium ones.
//!
//! Fresh memory costs a page fault per page, so a batch that outgrows the first pool adds more and later batches reuse
//! them. Callers may keep values indefinitely, so a read never waits for these pools.

use crate::{endpoints::Endpoints, session::Session};
use bytes::Bytes;
use parking_lot::Mutex;
use quarry_fabric::{Pool, Span};
use std::{
    mem,
    sync::{Arc, OnceLock},
    time::Duration,
};
use tokio::time::timeout;

const EXTRA_POOLS_MAX: usize = 3;
/// Smaller values are copied to the heap. This bounds the number of free ranges that a pool searches.
const POOLED_COPY_BYTES_MIN: usize = 16 << 10;
const COPY_POOL_BYTES: usize = 32 << 20;
/// An extra pool is freed once it is empty and has not been used for one whole period.
const IDLE_PERIOD: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct ValuePools {
    session: Arc<Session>,
    endpoints: Arc<Endpoints>,
    first: Arc<Pool>,
    /// A task frees these for as long as there are any.
    extra: Mutex<Vec<Extra>>,
    /// Mapped on first use. `None` if that failed.
    copies: OnceLock<Option<Arc<Pool>>>,
}

#[derive(Debug)]
struct Extra {
    pool: Arc<Pool>,
    was_used: bool,
}

impl Extra {
    /// Starts the next period, and returns whether the pool can be freed.
    fn end_period(&mut self) -> bool {
        !mem::take(&mut self.was_used) && self.pool.free_bytes() == self.pool.capacity()
    }
}

impl ValuePools {
    pub(crate) fn new(session: Arc<Session>, endpoints: Arc<Endpoints>, first: Arc<Pool>) -> Arc<Self> {
        Arc::new(Self { session, endpoints, first, extra: Mutex::default(), copies: OnceLock::new() })
    }

    /// Returns `None` if all pools are full.
    pub(crate) fn try_take(self: &Arc<Self>, bytes: usize) -> Option<Span> {
        self.first.try_take(bytes).or_else(|| self.take_extra(bytes))
    }

    /// Copies a value out of the read window, into the copy pool if it has room. The heap is slower, because glibc
    /// returns a dropped batch to the kernel and the next batch faults every page in again.
    pub(crate) fn copy_of(&self, payload: &[u8]) -> Bytes {
        let Some(mut span) = self.try_take_for_copy(payload.len()) else { return Bytes::copy_from_slice(payload) };
        span.bytes().copy_from_slice(payload);
        span.into_bytes()
    }

    /// Memory of the copy pool, which no operation on the fabric may use.
    pub(crate) fn try_take_for_copy(&self, bytes: usize) -> Option<Span> {
        if bytes < POOLED_COPY_BYTES_MIN {
            return None;
        }
        self.copies.get_or_init(|| Pool::inherited(COPY_POOL_BYTES).ok()).as_ref()?.try_take(bytes)
    }

    fn take_extra(self: &Arc<Self>, bytes: usize) -> Option<Span> {
        let mut extra = self.extra.lock();
        for candidate in extra.iter_mut() {
            if let Some(span) = candidate.pool.try_take(bytes) {
                candidate.was_used = true;
                return Some(span);
            }
        }
        if extra.len() == EXTRA_POOLS_MAX {
            return None;
        }
        let pool = Pool::new(self.first.capacity()).ok()?;
        self.endpoints.keep_pool(&pool);
        if extra.is_empty() {
            self.session.tasks.spawn(Arc::clone(self).free_idle_pools());
        }
        extra.push(Extra { pool: Arc::clone(&pool), was_used: true });
        pool.try_take(bytes)
    }

    async fn free_idle_pools(self: Arc<Self>) {
        while timeout(IDLE_PERIOD, self.session.closing()).await.is_err() {
            let mut extra = self.extra.lock();
            extra.extract_if(.., Extra::end_period).for_each(|it| self.endpoints.forget_pool(&it.pool));
            if extra.is_empty() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_extra_pool_is_freed_only_when_it_is_empty_and_was_unused_for_a_whole_period() {
        let mut extra = Extra { pool: Pool::new(1 << 20).unwrap(), was_used: true };
        assert_eq!([extra.end_period(), extra.end_period()], [false, true]);
        let value = extra.pool.try_take(4096).unwrap();
        assert!(!extra.end_period());
        drop(value);
        assert!(extra.end_period());
    }
}
