//! Lets stores succeed on links that carry less than a window per budget (decision 0086).
//!
//! Full slices would all time out there, after they have used the links. Once writes have timed out, store jobs therefore
//! take turns, and write slices that fit their budget. A job keeps its turn, because parts are useless without their head.

use super::{
    BlockError,
    guard::SLICE_KIB,
    window::{FAST_DIVISOR, QUEUE_BUDGETS},
};
use parking_lot::Mutex;
use std::time::Duration;
use tokio::{
    sync::{Mutex as AsyncMutex, MutexGuard},
    time::{Instant, timeout},
};

/// The first slice after a timeout. It doubles while slices are quick.
const SLICE_KIB_MIN: usize = 256;
/// A slice should take this share of its budget.
const TARGET_PERCENT: u32 = 40;
/// The congestion is over when no slice has been slow for this many budgets.
const CALM_BUDGETS: u32 = 10;

pub(super) struct Congestion {
    budget: Duration,
    limit: Mutex<Option<Limit>>,
    turn: AsyncMutex<()>,
}

#[derive(Clone, Copy)]
struct Limit {
    slice_kib: usize,
    slow_at: Instant,
}

impl Congestion {
    pub(super) fn new(budget: Duration) -> Self {
        Self { budget, limit: Mutex::default(), turn: AsyncMutex::default() }
    }

    /// The size of the next slice, if the links are congested.
    pub(super) fn slice_kib(&self) -> Option<usize> {
        let mut limit = self.limit.lock();
        limit.take_if(|it| it.slice_kib >= SLICE_KIB || it.slow_at.elapsed() > CALM_BUDGETS * self.budget);
        limit.map(|it| it.slice_kib)
    }

    /// Waits for a job's turn. Returns `None` if jobs need not take turns.
    pub(super) async fn turn(&self) -> Result<Option<MutexGuard<'_, ()>>, BlockError> {
        if self.slice_kib().is_none() {
            return Ok(None);
        }
        let turn = timeout(QUEUE_BUDGETS * self.budget, self.turn.lock()).await;
        let turn = turn.map_err(|_| BlockError::Queued { what: "transfers" })?;
        Ok(self.slice_kib().map(|_| turn))
    }

    /// Records a slice whose writes have failed. Only a late failure can be congestion.
    pub(super) fn record_failure(&self, took: Duration) {
        if took >= self.budget * 3 / 4 {
            *self.limit.lock() = Some(Limit { slice_kib: SLICE_KIB_MIN, slow_at: Instant::now() });
        }
    }

    pub(super) fn record_success(&self, kib: usize, took: Duration) {
        let mut limit = self.limit.lock();
        let Some(limit) = &mut *limit else { return };
        let target = self.budget * TARGET_PERCENT / 100;
        let fitting = usize::try_from(kib as u128 * target.as_nanos() / took.as_nanos().max(1)).unwrap_or(usize::MAX);
        // A quick slice never lowers the size: its time may be all latency.
        let least = if took > target { SLICE_KIB_MIN } else { limit.slice_kib };
        limit.slice_kib = fitting.clamp(least, 2 * limit.slice_kib).min(SLICE_KIB);
        if took >= self.budget / FAST_DIVISOR {
            limit.slow_at = Instant::now();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUDGET: Duration = Duration::from_secs(1);

    /// The size after ten slices on a link of `kib_per_ms`.
    fn settle(congestion: &Congestion, kib_per_ms: usize) -> Option<usize> {
        for _ in 0..10 {
            let kib = congestion.slice_kib()?;
            congestion.record_success(kib, Duration::from_millis((kib / kib_per_ms) as u64));
        }
        congestion.slice_kib()
    }

    #[tokio::test(start_paused = true)]
    async fn slices_follow_the_link_after_a_timeout_until_it_is_fast_again() {
        let congestion = Congestion::new(BUDGET);
        congestion.record_failure(BUDGET / 10);
        assert_eq!(congestion.slice_kib(), None);
        congestion.record_failure(BUDGET);
        assert_eq!([8, 2, 128].map(|rate| settle(&congestion, rate)), [Some(3200), Some(800), None]);
    }

    #[tokio::test(start_paused = true)]
    async fn jobs_take_turns_only_during_congestion() {
        let congestion = Congestion::new(BUDGET);
        congestion.record_failure(BUDGET);
        let _first = congestion.turn().await.unwrap().unwrap();
        assert!(matches!(congestion.turn().await, Err(BlockError::Queued { .. })));
        tokio::time::sleep(BUDGET).await;
        assert!(congestion.turn().await.unwrap().is_none());
    }
}
