//! State version 9: an evicted slab serves its quarantine while it is cold.
//!
//! The quarantine of a victim counts from its own last lease, so a slab that was last read long ago is free at once.
//! Only the leader knows the leases, and its command names their end. Pins are replicated, so this module remembers
//! when they ended and apply enforces their quarantine itself (*Leases hold*).
//!
//! [`ColdCommand`] also has two commands that merely arrived with the same version: `Seal` and `MovePages`.

use crate::{
    Feature,
    invariant::{Invariant, Violation},
    ordered::Map,
    shard::{
        EvictRefusal, Evicted, SealRefusal, Shard, ShardOutcome,
        durable::{DurableOutcome, MovedPages},
        writes::grants::SlotRelease,
    },
};
use quarry_wire::{
    grant::Class,
    ids::{GrantId, Ordinal, SlotIndex},
    units::{LogTime, SlotCount},
};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A shard counts as evicting for this long after an eviction.
const EVICTING_FOR: Duration = Duration::from_secs(10);

/// A command of state version 9. Any of them raises the shard to that version.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ColdCommand {
    /// Only raises the version.
    Enable,
    /// Like [`crate::shard::ShardCommand::Evict`], with a quarantine per slab.
    ///
    /// The leader must propose it in the term in which it read the lease ends, and lease no victim meanwhile.
    Evict {
        /// The slabs, each evicted or refused on its own.
        victims: Vec<ColdVictim>,
    },
    /// Like [`crate::shard::ShardCommand::Seal`], and gives up slots below the fill level, so that the grant can close.
    Seal {
        /// The grant.
        grant: GrantId,
        /// The fill level.
        fill: SlotCount,
        /// The slots that the writer will never commit. Ignored for a durable grant.
        abandoned: Vec<SlotIndex>,
    },
    /// Lists offered pages in place of copies on other nodes.
    MovePages(MovedPages),
}

/// A slab to evict.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ColdVictim {
    /// The slab's grant.
    pub grant: GrantId,
    /// No lease on the slab ends after this time. `None` if it was never leased.
    pub leased_until: Option<LogTime>,
}

/// The part of a shard's state that version 9 adds.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Cold {
    /// When the shard entered version 9. Earlier pins have no record in `unpinned`.
    pub(in crate::shard) since: Option<LogTime>,
    /// When the last pin on each slab ended. Invariant: every key is a slab.
    pub(in crate::shard) unpinned: Map<Ordinal, LogTime>,
    /// The number of [`ColdCommand::Evict`] commands.
    pub(in crate::shard) evictions: u64,
    evicted_at: Option<LogTime>,
}

impl Shard {
    pub(in crate::shard) fn apply_cold(&mut self, command: ColdCommand) -> ShardOutcome {
        self.enter_version_9();
        match command {
            ColdCommand::Enable => ShardOutcome::Enabled,
            ColdCommand::Evict { victims } => ShardOutcome::Evict(self.evict_cold(&victims)),
            ColdCommand::Seal { grant, fill, abandoned } => ShardOutcome::Seal(self.abandon(grant, fill, &abandoned)),
            ColdCommand::MovePages(moved) => {
                self.move_pages(&moved);
                ShardOutcome::Durable(DurableOutcome::Done)
            }
        }
    }

    /// Whether the shard has just evicted values.
    #[must_use]
    pub fn is_evicting(&self) -> bool {
        self.cold.evicted_at.is_some_and(|at| self.now < at.after(EVICTING_FOR))
    }

    fn evict_cold(&mut self, victims: &[ColdVictim]) -> Vec<Result<Evicted, EvictRefusal>> {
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

    /// Seals a grant, and releases those of `slots` that have no commit.
    fn abandon(&mut self, grant: GrantId, fill: SlotCount, slots: &[SlotIndex]) -> Result<SlotCount, SealRefusal> {
        let fill = self.seal(grant, fill)?;
        let id = grant.sequence;
        if self.slabs[&id].grant.class != Class::Cache {
            return Ok(fill);
        }
        // As at an expiry, these slots were never readable but may have a write in flight.
        let release = SlotRelease::Quarantine(self.now.after(self.settings.quarantine));
        for slot in slots.iter().filter(|slot| slot.0 < fill.0) {
            if self.slabs[&id].records.get(slot).is_none() {
                for holder in 0..self.slabs[&id].grant.holders.len() {
                    self.release_slot(id, holder, *slot, release);
                }
            }
        }
        self.close_if_done(id);
        Ok(fill)
    }

    /// *Nothing leaks*: `unpinned` has no entry for a slab that no longer exists.
    pub(in crate::shard) fn check_cold(&self) -> Result<(), Violation> {
        let stray = self.cold.unpinned.keys().find(|slab| !self.slabs.contains_key(slab));
        Violation::unless(stray.is_none(), Invariant::NothingLeaks, || format!("{stray:?} has a pin's end and no slab"))
    }
}
