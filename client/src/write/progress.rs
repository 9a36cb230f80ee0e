//! The deadline of a page, and the progress that moves it (decision 0086).
//!
//! A page's timeout limits time without progress. A wait behind other pages is therefore credited up to their last
//! progress. The page's own failed attempts are not, so it ends in time even if all other pages succeed.

use crate::limits::TimeLimit;
use parking_lot::Mutex;
use tokio::time::Instant;

/// When the puts of a slab pool, or the pages that they wait for in their shard, last advanced.
#[derive(Debug, Default)]
pub(crate) struct PoolProgress {
    stored_at: Mutex<Option<Instant>>,
    worked_at: Mutex<Option<Instant>>,
}

impl PoolProgress {
    pub(crate) fn record_stored(&self, at: Instant) {
        let mut last = self.stored_at.lock();
        *last = last.max(Some(at));
    }

    /// Records a completed write or a syncing holder. That attempt may still fail.
    pub(crate) fn record_work(&self, at: Instant) {
        *self.worked_at.lock() = Some(at);
    }

    pub(crate) fn last(&self) -> Option<Instant> {
        let worked_at = *self.worked_at.lock();
        worked_at.max(*self.stored_at.lock())
    }
}

/// The time that is left for one page, over all its attempts.
#[derive(Debug)]
pub(crate) struct PageClock {
    pub(crate) deadline: Instant,
    /// Whether an attempt has failed.
    pub(crate) is_retry: bool,
    limit: TimeLimit,
    has_restarted_once: bool,
}

/// The beginning of a wait.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WaitStart {
    at: Instant,
    deadline: Instant,
}

impl PageClock {
    pub(crate) fn new(limit: TimeLimit) -> Self {
        Self { deadline: limit.step(), is_retry: false, limit, has_restarted_once: false }
    }

    /// The end of the whole put, which nothing moves.
    pub(crate) fn end(&self) -> Instant {
        self.limit.end()
    }

    /// Counts the timeout from `at`, unless it ends later already.
    pub(crate) fn restart_at(&mut self, at: Instant) {
        self.deadline = self.deadline.max(self.limit.step_from(at));
    }

    /// Starts the timeout anew after an attempt that advanced and still failed. Repeating that is no progress.
    pub(crate) fn restart_once(&mut self) {
        if !std::mem::replace(&mut self.has_restarted_once, true) {
            self.restart_at(Instant::now());
        }
    }

    pub(crate) fn begin_wait(&self) -> WaitStart {
        WaitStart { at: Instant::now(), deadline: self.deadline }
    }

    /// Gives back the time from the beginning of `wait` to the last progress.
    pub(crate) fn credit(&mut self, wait: WaitStart, progress: &PoolProgress) {
        // Pages that all fail must not keep each other waiting with their attempts.
        let last = if self.is_retry { *progress.stored_at.lock() } else { progress.last() };
        if let Some(at) = last {
            self.deadline = self.limit.extend(wait.deadline, at.saturating_duration_since(wait.at));
        }
    }
}
