//! Input to a shard's eviction task: reported shortages, the rate of grants and the recently leased values.
//!
//! The handlers of grants and reads, and the load tasks, report here. The task in `space/eviction.rs` takes the reports
//! at the start of each round. A *shortage* is a slot that could not be granted, for lack of memory or quota.

use crate::shard::{pin_limit::PinLimit, recent::RecentLeases};
use parking_lot::Mutex;
use quarry_meta_state::shard::{Pace, Shortage};
use quarry_wire::{grant::Grant, limits::LEASE_MAX, units::LogTime};
use std::{
    collections::BTreeSet,
    mem,
    sync::atomic::{AtomicU64, Ordering},
};
use tokio::{sync::Notify, time::Instant};

/// The time constant of the rate of grants.
const RATE_WINDOW_MS: u64 = 500;

/// The leader's eviction state for one shard.
#[derive(Default)]
pub(crate) struct Eviction {
    pub(crate) leased_values: RecentLeases,
    pub(crate) pin_limit: PinLimit,
    shortages: Mutex<Shortages>,
    granted: Mutex<Rate>,
    /// The most bytes that one put or load has lacked since the last round.
    unmet: AtomicU64,
    /// When a writer last timed out waiting for eviction.
    writer_waited: Mutex<Option<Instant>>,
    wake: Notify,
}

impl Eviction {
    /// Waits for the next report of a shortage, or another reason for a round.
    pub(crate) async fn reported(&self) {
        self.wake.notified().await;
    }

    /// Wakes the eviction task.
    pub(crate) fn request_round(&self) {
        self.wake.notify_one();
    }

    /// Removes and returns the shortages reported so far.
    pub(crate) fn take_shortages(&self) -> Shortages {
        mem::take(&mut *self.shortages.lock())
    }

    /// Reports a failed allocation and wakes the eviction task.
    pub(crate) fn report_memory_shortage(&self, shortage: Shortage) {
        self.shortages.lock().memory.insert(shortage);
        self.pin_limit.record_shortage(shortage.namespace);
        self.request_round();
    }

    /// Reports an exhausted quota that eviction can free, and wakes the eviction task.
    pub(crate) fn report_quota_shortage(&self, shortage: Shortage) {
        self.shortages.lock().quota.insert(shortage);
        self.request_round();
    }

    /// Adds a grant to the rate.
    pub(crate) fn record_grant(&self, grant: &Grant) {
        self.granted.lock().add(grant.slab_bytes() * grant.holders.len() as u64, Instant::now());
    }

    /// Records that a put needs `bytes` more than it was granted, so that one round frees them all.
    pub(crate) fn report_unmet(&self, bytes: u64) {
        self.unmet.fetch_max(bytes, Ordering::Relaxed);
        self.request_round();
    }

    /// Like [`Self::pace`], for the round that serves the unmet needs.
    pub(crate) fn take_pace(&self, now: LogTime) -> Pace {
        Pace { unmet_bytes: self.unmet.swap(0, Ordering::Relaxed), ..self.pace(now) }
    }

    /// The load on the shard, at the leader's log time `now`.
    pub(crate) fn pace(&self, now: LogTime) -> Pace {
        Pace { now, bytes_per_second: self.granted.lock().per_second(Instant::now()), unmet_bytes: 0 }
    }

    /// Records that eviction did not free a writer's memory in time.
    pub(crate) fn record_wait(&self) {
        *self.writer_waited.lock() = Some(Instant::now());
    }

    /// Whether writers wait for memory, in which case the leader gives short leases. It stays true for the length of a
    /// full lease after a wait, because the earlier leases take that long to end.
    pub(crate) fn writers_wait(&self) -> bool {
        self.writer_waited.lock().is_some_and(|at| at.elapsed() < LEASE_MAX)
    }
}

/// The shortages reported since the last eviction round.
#[derive(Default)]
pub(crate) struct Shortages {
    /// Grants that found no free memory.
    pub(crate) memory: BTreeSet<Shortage>,
    /// Grants that exceeded their namespace's quota.
    pub(crate) quota: BTreeSet<Shortage>,
}

/// Granted bytes per second.
pub(super) type Rate = quarry_sharing::Rate<RATE_WINDOW_MS>;

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn writers_count_as_waiting_for_one_lease() {
        let eviction = Eviction::default();
        assert!(!eviction.writers_wait());
        eviction.record_wait();
        assert!(eviction.writers_wait());
        tokio::time::advance(LEASE_MAX).await;
        assert!(!eviction.writers_wait());
    }
}
