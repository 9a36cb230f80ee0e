//! Input to a shard's eviction task: reported shortages and the last use of each slab.

use crate::recent::Recent;
use parking_lot::{Mutex, RwLock};
use quarry_meta_state::shard::Lack;
use quarry_wire::{ids::Ordinal, units::LogTime};
use std::{
    collections::{BTreeSet, HashMap},
    mem,
    sync::atomic::{AtomicU64, Ordering},
};
use tokio::sync::Notify;

/// Parts of the memory of uses, so that callers seldom meet.
const PARTS: usize = 16;

/// What a leader knows about eviction in one shard.
#[derive(Default)]
pub(crate) struct Eviction {
    pub(crate) uses: LastUse,
    lacks: Mutex<Shortages>,
    wake: Notify,
}

impl Eviction {
    /// Waits for the next report of a shortage.
    pub(crate) async fn reported(&self) {
        self.wake.notified().await;
    }

    /// Removes and returns the shortages reported so far.
    pub(crate) fn take_shortages(&self) -> Shortages {
        mem::take(&mut *self.lacks.lock())
    }

    /// Somebody found no place for this.
    pub(crate) fn report_memory_shortage(&self, lack: Lack) {
        self.lacks.lock().memory.insert(lack);
        self.wake.notify_one();
    }

    /// Somebody found the quota used up for this, and values of the namespace can make room in it.
    pub(crate) fn report_quota_shortage(&self, lack: Lack) {
        self.lacks.lock().quota.insert(lack);
        self.wake.notify_one();
    }
}

/// Who found no room since the last look.
#[derive(Default)]
pub(crate) struct Shortages {
    /// No place for a slot.
    pub(crate) memory: BTreeSet<Lack>,
    /// Not enough left of a quota.
    pub(crate) quota: BTreeSet<Lack>,
}

/// When a descriptor of a slab was last given with a lease, by slab.
#[derive(Default)]
pub(crate) struct LastUse {
    /// Which values were leased lately.
    pub(crate) values: Recent,
    parts: [RwLock<HashMap<Ordinal, AtomicU64>>; PARTS],
}

impl LastUse {
    fn part(&self, slab: Ordinal) -> &RwLock<HashMap<Ordinal, AtomicU64>> {
        &self.parts[usize::try_from(slab.number % PARTS as u64).expect("less than the parts")]
    }

    /// A descriptor of this slab is given with a lease at `at`. Called once per slab and reply: one lock that nobody waits for, one store.
    pub(crate) fn touch(&self, slab: Ordinal, at: LogTime) {
        let part = self.part(slab);
        if let Some(last) = part.read().get(&slab) {
            last.fetch_max(at.0, Ordering::Relaxed);
            return;
        }
        part.write().entry(slab).or_default().fetch_max(at.0, Ordering::Relaxed);
    }

    /// When it was last touched; the beginning of time if it was not.
    pub(crate) fn last(&self, slab: Ordinal) -> LogTime {
        self.part(slab).read().get(&slab).map_or(LogTime(0), |last| LogTime(last.load(Ordering::Relaxed)))
    }

    pub(crate) fn keep(&self, is_there: impl Fn(Ordinal) -> bool) {
        for part in &self.parts {
            part.write().retain(|slab, _| is_there(*slab));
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
            uses.touch(slab(5 + PARTS as u64), LogTime(1));
        }
        assert_eq!((uses.last(slab(5)), uses.last(slab(5 + PARTS as u64))), (LogTime(9), LogTime(1)));
        uses.keep(|kept| kept != slab(5));
        assert_eq!((uses.last(slab(5)), uses.last(slab(5 + PARTS as u64))), (LogTime(0), LogTime(1)));
    }
}
