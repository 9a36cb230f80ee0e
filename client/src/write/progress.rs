//! The progress of a slab pool, which keeps the puts that wait for it from timing out (decision 0086).

use crate::limits::deadline::Deadline;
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

    /// Whether a put has advanced since the last one was stored.
    pub(crate) fn has_unstored_work(&self) -> bool {
        let worked_at = *self.worked_at.lock();
        worked_at > *self.stored_at.lock()
    }

    pub(crate) fn last(&self) -> Option<Instant> {
        let worked_at = *self.worked_at.lock();
        worked_at.max(*self.stored_at.lock())
    }

    /// The last progress that counts for the page with `deadline`. Pages that all fail must not keep each other waiting
    /// with their attempts.
    pub(crate) fn last_for(&self, deadline: &Deadline) -> Option<Instant> {
        if deadline.has_failed() { *self.stored_at.lock() } else { self.last() }
    }
}
