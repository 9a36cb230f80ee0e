//! Input to a shard's eviction task: reported shortages and the last use of each slab.

use crate::recent::RecentLeases;
use parking_lot::{Mutex, RwLock};
use quarry_meta_state::shard::Shortage;
use quarry_wire::{ids::Ordinal, units::LogTime};
use std::{
    collections::{BTreeSet, HashMap},
    mem,
    sync::atomic::{AtomicU64, Ordering},
};
use tokio::sync::Notify;

/// Lock stripes of [`LastUse`], to reduce contention.
const STRIPES: usize = 16;

/// The leader's eviction state for one shard.
#[derive(Default)]
pub(crate) struct Eviction {
    pub(crate) uses: LastUse,
    shortages: Mutex<Shortages>,
    wake: Notify,
}

impl Eviction {
    /// Waits for the next report of a shortage.
    pub(crate) async fn reported(&self) {
        self.wake.notified().await;
    }

    /// Removes and returns the shortages reported so far.
    pub(crate) fn take_shortages(&self) -> Shortages {
        mem::take(&mut *self.shortages.lock())
    }

    /// Reports a failed allocation and wakes the eviction task.
    pub(crate) fn report_memory_shortage(&self, shortage: Shortage) {
        self.shortages.lock().memory.insert(shortage);
        self.wake.notify_one();
    }

    /// Reports an exhausted quota that eviction can free, and wakes the eviction task.
    pub(crate) fn report_quota_shortage(&self, shortage: Shortage) {
        self.shortages.lock().quota.insert(shortage);
        self.wake.notify_one();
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

/// The time of the last lease on each slab.
#[derive(Default)]
pub(crate) struct LastUse {
    /// Recent leases of individual values.
    pub(crate) values: RecentLeases,
    stripes: [RwLock<HashMap<Ordinal, AtomicU64>>; STRIPES],
}

impl LastUse {
    fn stripe(&self, slab: Ordinal) -> &RwLock<HashMap<Ordinal, AtomicU64>> {
        &self.stripes[usize::try_from(slab.number % STRIPES as u64).expect("the index is below STRIPES")]
    }

    /// Records a lease on this slab. Called once per slab and reply; usually costs a read lock and one atomic update.
    pub(crate) fn touch(&self, slab: Ordinal, at: LogTime) {
        let stripe = self.stripe(slab);
        if let Some(last) = stripe.read().get(&slab) {
            last.fetch_max(at.0, Ordering::Relaxed);
            return;
        }
        stripe.write().entry(slab).or_default().fetch_max(at.0, Ordering::Relaxed);
    }

    /// The time of the last lease, or zero if there was none.
    pub(crate) fn last(&self, slab: Ordinal) -> LogTime {
        self.stripe(slab).read().get(&slab).map_or(LogTime(0), |last| LogTime(last.load(Ordering::Relaxed)))
    }

    pub(crate) fn retain(&self, exists: impl Fn(Ordinal) -> bool) {
        for stripe in &self.stripes {
            stripe.write().retain(|slab, _| exists(*slab));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_wire::ids::Generation;

    fn slab(number: u64) -> Ordinal {
        Ordinal { generation: Generation(1), number }
    }

    #[test]
    fn the_last_use_of_a_slab_never_goes_back() {
        let uses = LastUse::default();
        assert_eq!(uses.last(slab(5)), LogTime(0));
        for at in [7, 3, 9, 8] {
            uses.touch(slab(5), LogTime(at));
            uses.touch(slab(5 + STRIPES as u64), LogTime(1));
        }
        assert_eq!((uses.last(slab(5)), uses.last(slab(5 + STRIPES as u64))), (LogTime(9), LogTime(1)));
        uses.retain(|kept| kept != slab(5));
        assert_eq!((uses.last(slab(5)), uses.last(slab(5 + STRIPES as u64))), (LogTime(0), LogTime(1)));
    }
}
