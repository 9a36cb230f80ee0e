//! Counts the quarantined memory of a namespace of the class `memory` against its quota, while caches would pay for it.
//!
//! A delete frees the quota at once, but the memory only after its quarantine. A fast writer could thus evict many times
//! its quota. The shard does not record whose memory is in quarantine, so the leader derives that from its grants and the
//! namespace's usage. A new leader starts without any.

use parking_lot::Mutex;
use quarry_meta_state::{Shard, shard::Watermarks};
use quarry_wire::{
    grant::{Class, Grant},
    ids::NamespaceId,
    limits::QUARANTINE,
    units::LogTime,
};
use std::{collections::BTreeMap, time::Duration};

/// A namespace may exceed its quota by 1/N of the shard's memory, so that a small one never waits.
const ALLOWANCE_DIVISOR: u64 = 64;
/// A grant counts as used before it is recorded here, but not for longer than this.
const GRANT_TIME_MAX: Duration = Duration::from_secs(1);

/// The namespaces of the class `memory` that have asked this leader for slabs.
#[derive(Default)]
pub(crate) struct Turnover(Mutex<BTreeMap<NamespaceId, Ledger>>);

#[derive(Debug)]
struct Ledger {
    /// What the namespace would use if it had released nothing since the last look.
    booked: u64,
    looked_at: LogTime,
    /// The released bytes, by the end of their quarantine.
    quarantined: BTreeMap<LogTime, u64>,
}

impl Turnover {
    pub(crate) fn record_grant(&self, grant: &Grant) {
        if let Some(ledger) = self.0.lock().get_mut(&grant.namespace) {
            ledger.booked += grant.slab_bytes() * grant.holders.len() as u64;
        }
    }

    /// Whether a grant must wait for the namespace's own quarantine. `can_borrow` says that nodes have unlent extents.
    pub(crate) fn must_wait(&self, state: &Shard, namespace: NamespaceId, can_borrow: bool, now: LogTime) -> bool {
        if !state.is_memory(namespace) {
            return false;
        }
        let Some((used, limit)) = state.quota_usage(namespace) else { return false };
        let own = {
            let mut ledgers = self.0.lock();
            ledgers.retain(|known, _| state.is_memory(*known));
            let ledger = ledgers.entry(namespace).or_insert_with(|| Ledger::new(used, now));
            ledger.look(used, now, state.horizon().max(now).after(QUARANTINE))
        };
        if used + own <= limit || can_borrow {
            return false;
        }

        let (mut lent, mut free, mut quarantined) = (0, 0, 0);
        for room in state.room().values() {
            (lent, free, quarantined) = (lent + room.lent, free + room.free, quarantined + room.quarantined);
        }
        let is_cache = |id| state.namespace(id).is_some_and(|it| it.policy.slab_class() == Class::Cache);
        // Up to the high watermark, eviction replaces the free memory that a grant takes.
        let is_full = free < lent / 1000 * u64::from(Watermarks::default().high);
        is_full
            && used + own.min(quarantined) > limit + lent / ALLOWANCE_DIVISOR
            && state.used_bytes().any(|(id, _)| is_cache(id) && !state.is_memory(id))
    }
}

impl Ledger {
    const fn new(used: u64, now: LogTime) -> Self {
        Self { booked: used, looked_at: now, quarantined: BTreeMap::new() }
    }

    /// Returns the bytes in quarantine. Those released since the last look stay there up to `until`.
    fn look(&mut self, used: u64, now: LogTime, until: LogTime) -> u64 {
        if used < self.booked {
            *self.quarantined.entry(until).or_default() += self.booked - used;
        }
        // A repair also adds to the usage.
        if used < self.booked || now >= self.looked_at.after(GRANT_TIME_MAX) {
            self.booked = used;
        }
        self.looked_at = now;
        self.quarantined.retain(|until, _| now < *until);
        self.quarantined.values().sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_granted_and_is_no_longer_used_counts_until_its_quarantine_ends() {
        let mut ledger = Ledger::new(100, LogTime(0));
        assert_eq!(ledger.look(130, LogTime(10), LogTime(7_000)), 0, "a grant is under way");
        ledger.booked += 30;
        assert_eq!(ledger.look(90, LogTime(20), LogTime(7_000)), 40);
        assert_eq!(ledger.look(80, LogTime(30), LogTime(9_000)), 50);
        assert_eq!(ledger.look(200, LogTime(7_000), LogTime(9_000)), 10);
        assert_eq!(ledger.look(195, LogTime(9_000), LogTime(11_000)), 5);
    }
}
