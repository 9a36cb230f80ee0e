//! State of the moves in one shard.

use quarry_wire::units::SlotSize;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::Mutex;

/// What a leader knows about moves in one shard.
#[derive(Default)]
pub(crate) struct Moving {
    /// Held by the one move that is under way.
    pub(crate) turn: Mutex<()>,
    /// The largest slot that somebody found no place for since that was last looked at.
    wanted: AtomicU64,
}

impl Moving {
    /// Somebody found no place for a slot of this size.
    pub(crate) fn wants(&self, slot_size: SlotSize) {
        self.wanted.fetch_max(slot_size.0.into(), Ordering::Relaxed);
    }

    /// Returns and resets the largest slot size that could not be allocated; 0 if there was none.
    pub(crate) fn take_wanted(&self) -> u64 {
        self.wanted.swap(0, Ordering::Relaxed)
    }
}
