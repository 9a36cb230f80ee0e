//! State of the moves in one shard.

use quarry_wire::units::SlotSize;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::Mutex;

#[derive(Default)]
pub(crate) struct MoveState {
    /// Held while a move is in progress.
    pub(crate) job: Mutex<()>,
    /// The largest slot size that could not be allocated since the last compaction round.
    shortage: AtomicU64,
}

impl MoveState {
    /// Records that a slot of this size could not be allocated.
    pub(crate) fn report_shortage(&self, slot_size: SlotSize) {
        self.shortage.fetch_max(slot_size.0.into(), Ordering::Relaxed);
    }

    /// Returns and resets the largest slot size that could not be allocated; 0 if there was none.
    pub(crate) fn take_shortage(&self) -> u64 {
        self.shortage.swap(0, Ordering::Relaxed)
    }
}
