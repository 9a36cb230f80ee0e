//! Bounds the memory that requests buffer together.
//!
//! A large transfer holds its buffers for as long as its client takes. So small requests also have a reserve of their own.
//! Requests wait in order for as long as the holders of their pool advance: a client has only a few retries for a refusal.

use crate::rules::errors::refuse;
use quarry_client::Progress;
use s3s::S3Result;
use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};

/// The most that one request buffers: some pages, or a page and a signed chunk.
const REQUEST_BYTES_MAX: u64 = 16 << 20;
/// The largest body of a small request.
pub(crate) const SMALL_BYTES_MAX: u64 = 1 << 20;
/// The reserve is this fraction of the shared buffers, and comes on top of them.
const RESERVE_DIVISOR: u64 = 8;
const UNIT_BYTES: u64 = 64 << 10;
/// A request is refused after one such period in which no holder advances. Twice this is shorter than the read
/// timeouts of common clients, so that they see the refusal.
const STALL_MAX: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
pub(crate) struct Budget {
    shared: Arc<Pool>,
    shared_bytes: u64,
    reserve: Arc<Pool>,
}

/// Buffers, and the progress of the requests that hold them.
#[derive(Debug)]
struct Pool {
    free: Arc<Semaphore>,
    stored: Progress,
    /// Counts sent pages and ended reservations.
    steps: AtomicU64,
}

/// The buffers of one request, until this is dropped.
#[derive(Debug)]
pub(crate) struct Reservation {
    pool: Arc<Pool>,
    _permit: OwnedSemaphorePermit,
}

impl Budget {
    pub(crate) fn new(bytes: u64) -> Self {
        Self {
            shared: Pool::new(bytes),
            shared_bytes: bytes.max(REQUEST_BYTES_MAX),
            reserve: Pool::new(bytes / RESERVE_DIVISOR),
        }
    }

    /// Reserves the buffers of a request that moves `bytes`. A request holds one reservation, so none waits in a cycle.
    pub(crate) async fn reserve(&self, bytes: u64) -> S3Result<Reservation> {
        self.reserve_whole(bytes.min(REQUEST_BYTES_MAX)).await
    }

    /// Reserves twice the `length` of a put or part, or the most that a request buffers if the length is unknown.
    pub(crate) async fn reserve_for_put(&self, length: Option<u64>) -> S3Result<Reservation> {
        self.reserve(length.map_or(REQUEST_BYTES_MAX, |length| 2 * length)).await
    }

    /// Like [`reserve`](Self::reserve), for a request that keeps all its bytes in memory.
    pub(crate) async fn reserve_whole(&self, bytes: u64) -> S3Result<Reservation> {
        // A put reserves twice its length.
        self.take(bytes.min(self.shared_bytes), bytes <= 2 * SMALL_BYTES_MAX).await
    }

    /// Like [`reserve`](Self::reserve), for buffers that do not wait for the client.
    pub(crate) async fn reserve_briefly(&self, bytes: u64) -> S3Result<Reservation> {
        self.take(bytes.min(REQUEST_BYTES_MAX), true).await
    }

    async fn take(&self, bytes: u64, is_small: bool) -> S3Result<Reservation> {
        let either = async {
            tokio::select! {
                biased;
                reservation = self.shared.take(bytes) => reservation,
                reservation = self.reserve.take(bytes), if is_small => reservation,
            }
        };
        let mut either = pin!(either);

        // The traffic of the reserve frees nothing for a large request.
        let progress = || self.shared.progress() + if is_small { self.reserve.progress() } else { 0 };
        loop {
            let before = progress();
            if let Ok(reservation) = timeout(STALL_MAX, &mut either).await {
                return Ok(reservation);
            }
            if progress() == before {
                return Err(refuse(503, "SlowDown", "the gateway's buffers are held by stalled transfers: try again"));
            }
        }
    }
}

impl Pool {
    fn new(bytes: u64) -> Arc<Self> {
        let free = Arc::new(Semaphore::new(units(bytes.max(REQUEST_BYTES_MAX)) as usize));
        Arc::new(Self { free, stored: Progress::new(), steps: AtomicU64::new(0) })
    }

    async fn take(self: &Arc<Self>, bytes: u64) -> Reservation {
        let permit = Arc::clone(&self.free).acquire_many_owned(units(bytes)).await;
        Reservation { pool: Arc::clone(self), _permit: permit.expect("the semaphore is never closed") }
    }

    /// Grows whenever a holder advances.
    fn progress(&self) -> u64 {
        self.stored.bytes() + self.steps.load(Ordering::Relaxed)
    }
}

impl Reservation {
    /// Where a put counts its stored bytes.
    pub(crate) fn progress(&self) -> Progress {
        self.pool.stored.clone()
    }

    /// Records that a get has passed on a page.
    pub(crate) fn record_sent_page(&self) {
        self.pool.steps.fetch_add(1, Ordering::Relaxed);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.pool.steps.fetch_add(1, Ordering::Relaxed);
    }
}

fn units(bytes: u64) -> u32 {
    u32::try_from(bytes.div_ceil(UNIT_BYTES)).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use tokio::time::sleep;

    #[tokio::test(start_paused = true)]
    async fn a_request_waits_for_buffers_only_while_transfers_advance() {
        let budget = Budget::new(REQUEST_BYTES_MAX);
        let held = budget.reserve(u64::MAX).await.unwrap();
        assert!(budget.reserve(u64::MAX).await.is_err());

        let transfer = async {
            for _ in 0..20 {
                sleep(STALL_MAX / 2).await;
                held.record_sent_page();
            }
            drop(held);
        };
        assert!(tokio::join!(budget.reserve(u64::MAX), transfer).0.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_stall_is_reported_although_small_requests_flow() {
        let budget = Budget::new(REQUEST_BYTES_MAX);
        let _paused_download = budget.reserve(u64::MAX).await.unwrap();
        let small_gets = async {
            for _ in 0..15 {
                budget.reserve_briefly(SMALL_BYTES_MAX).await.unwrap().record_sent_page();
                sleep(STALL_MAX / 10).await;
            }
        };
        tokio::select! {
            large = budget.reserve(u64::MAX) => assert!(large.is_err()),
            () = small_gets => panic!("the large request still waits"),
        }
    }

    #[tokio::test]
    async fn small_requests_pass_large_ones_that_hold_or_await_all_shared_buffers() {
        let budget = Budget::new(REQUEST_BYTES_MAX);
        let held = budget.reserve(u64::MAX).await.unwrap();
        let mut waiting = pin!(budget.reserve(3 * SMALL_BYTES_MAX));
        assert!(waiting.as_mut().now_or_never().is_none());
        assert!(budget.reserve(2 * SMALL_BYTES_MAX).now_or_never().is_some());
        assert!(budget.reserve_briefly(u64::MAX).now_or_never().is_some());
        drop(held);
        assert!(waiting.await.is_ok());
    }
}
