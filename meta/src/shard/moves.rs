//! The state of the moves in one shard: a lock that admits one move at a time, and the failed allocations that grants
//! report to compaction.

use quarry_wire::units::SlotSize;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::{
    sync::{Mutex, MutexGuard},
    time::{Instant, timeout_at},
};

#[derive(Default)]
pub(crate) struct MoveState {
    /// Held while a move is in progress.
    job: Mutex<()>,
    /// The largest slot size that could not be allocated since the last compaction round.
    shortage: AtomicU64,
}

impl MoveState {
    /// Waits until no other move is in progress. Returns `None` at the deadline.
    pub(crate) async fn lock_until(&self, deadline: Instant) -> Option<MutexGuard<'_, ()>> {
        timeout_at(deadline, self.job.lock()).await.ok()
    }

    /// Records that a slot of this size could not be allocated.
    pub(crate) fn report_shortage(&self, slot_size: SlotSize) {
        self.shortage.fetch_max(slot_size.0.into(), Ordering::Relaxed);
    }

    /// Returns and resets the largest slot size that could not be allocated.
    pub(crate) fn take_shortage(&self) -> Option<u64> {
        match self.shortage.swap(0, Ordering::Relaxed) {
            0 => None,
            bytes => Some(bytes),
        }
    }
}
