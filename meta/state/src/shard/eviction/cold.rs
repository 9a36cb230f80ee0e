//! An evicted slab serves its quarantine while it is cold. This needs state version 9.
//!
//! The quarantine of a victim counts from its own last lease, so a slab that was last read long ago is free at once.
//! Only the leader knows the leases, and its command names their end. Pins are replicated, so this module remembers
//! when they ended and apply enforces their quarantine itself (*Leases hold*).

use crate::{
    Feature,
    invariant::{Invariant, Violation},
    ordered::Map,
    shard::{EvictRefusal, Evicted, Shard, writes::grants::SlotRelease},
};
use quarry_wire::{
    ids::{GrantId, Ordinal},
    units::LogTime,
};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A shard counts as evicting for this long after an eviction.
const EVICTING_FOR: Duration = Duration::from_secs(10);

/// A slab to evict.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ColdVictim {
    /// The slab's grant.
    pub grant: GrantId,
    /// No lease on the slab ends after this time. `None` if it was never leased.
    pub leased_until: Option<LogTime>,
}

/// The part of a shard's state that the eviction of cold slabs needs.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Cold {
    /// When the shard entered version 9. Earlier pins have no record in `unpinned`.
    pub(in crate::shard) since: Option<LogTime>,
    /// When the last pin on each slab ended. Invariant: every key is a slab.
    pub(in crate::shard) unpinned: Map<Ordinal, LogTime>,
    /// The number of [`crate::shard::Version9Command::Evict`] commands.
    pub(in crate::shard) evictions: u64,
    evicted_at: Option<LogTime>,
}

impl Shard {
    /// Whether the shard has just evicted values.
    #[must_use]
    pub fn is_evicting(&self) -> bool {
        self.cold.evicted_at.is_some_and(|at| self.now < at.after(EVICTING_FOR))
    }

    pub(in crate::shard) fn evict_cold(&mut self, victims: &[ColdVictim]) -> Vec<Result<Evicted, EvictRefusal>> {
        self.cold.evictions += 1;
        self.cold.evicted_at = Some(self.now);
        let mut outcomes = Vec::with_capacity(victims.len());
        for victim in victims {
            let until = self.slab_view().free_at(victim.grant.sequence, victim.leased_until);
            let release = if until > self.now { SlotRelease::Quarantine(until) } else { SlotRelease::Free };
            outcomes.push(self.evict_slab(victim.grant, release));
        }
        outcomes
    }

    /// Records that a pin on `slab` ends now.
    pub(in crate::shard) fn record_unpinned(&mut self, slab: Ordinal) {
        if self.supports(Feature::ColdEviction) && self.slabs.contains_key(&slab) {
            self.cold.unpinned.insert(slab, self.now);
        }
    }

    /// *Nothing leaks*: `unpinned` has no entry for a slab that no longer exists.
    pub(in crate::shard) fn check_cold(&self) -> Result<(), Violation> {
        let stray = self.cold.unpinned.keys().find(|slab| !self.slabs.contains_key(slab));
        Violation::unless(stray.is_none(), Invariant::NothingLeaks, || format!("{stray:?} has a pin's end and no slab"))
    }
}
