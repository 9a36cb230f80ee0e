//! Eviction of whole slabs. An evicted durable value stays in its journals.
//!
//! The leader proposes victims ([`Shard::cold_victims`]) and apply validates each one: it must have an ended
//! grant, no pinned value and at least one copy. Its values are removed immediately and its slots are quarantined
//! past the lease horizon, or past the slab's own leases (`cold.rs`), which keeps *Leases hold*.
//! Adjacent slots form one span, so the freed ranges are large (*Fresh space*). Outcomes are retained
//! as for replaced values, so a retried commit gets its original outcome (*Idempotent commits*).

use crate::shard::{
    EvictRefusal, Evicted, Shard, ValueKey,
    writes::grants::{Slab, Slot, SlotRelease},
};
use quarry_wire::ids::{GrantId, SlotIndex};

impl Shard {
    pub(in crate::shard) fn evict(&mut self, victims: &[GrantId]) -> Vec<Result<Evicted, EvictRefusal>> {
        let release = SlotRelease::Quarantine(self.now.max(self.horizon).after(self.settings.quarantine));
        let mut outcomes = Vec::with_capacity(victims.len());
        for victim in victims {
            outcomes.push(self.evict_slab(*victim, release));
        }
        outcomes
    }

    pub(in crate::shard) fn evict_slab(
        &mut self,
        grant: GrantId,
        release: SlotRelease,
    ) -> Result<Evicted, EvictRefusal> {
        let known = self.slabs.get(&grant.sequence).filter(|slab| slab.grant.id == grant);
        let slab = known.ok_or(EvictRefusal::UnknownSlab { grant })?;
        if !self.slab_view().has_evictable_class(slab) {
            return Err(EvictRefusal::NotCache { grant, class: slab.grant.class });
        }
        if slab.phase.is_live() {
            return Err(EvictRefusal::StillGranted { grant });
        }
        if self.pins.holds_slab(grant.sequence) {
            return Err(EvictRefusal::Pinned { grant });
        }
        if !slab.has_copies() {
            return Err(EvictRefusal::Empty { grant });
        }
        let values: Vec<_> =
            slab.values().map(|(_, record)| ValueKey::new(slab.grant.namespace, record.key.clone())).collect();
        let runs: Vec<_> = (0..slab.slots.len()).map(|holder| (holder, slab.runs_of_copies(holder))).collect();
        let mut evicted = Evicted { values: u32::try_from(values.len()).unwrap_or(u32::MAX), bytes: 0 };
        self.values.prefetch(slab.grant.namespace, values.iter().map(|value| &value.key));
        for value in values {
            let gone = self.values.remove(&value);
            assert!(gone.is_some_and(|at| at.grant() == grant.sequence), "a committed slot is its key's current value");
        }
        for (holder, runs) in runs {
            for run in runs {
                let slot_size = u64::from(self.slabs[&grant.sequence].grant.slot_size.0);
                evicted.bytes += slot_size * run.len() as u64;
                self.release_run(grant.sequence, holder, &run, release);
            }
        }
        self.drop_if_empty(grant.sequence);
        Ok(evicted)
    }
}

impl Slab {
    /// The current values in this slab, in slot order.
    pub(in crate::shard) fn values(&self) -> impl Iterator<Item = (SlotIndex, &crate::shard::writes::records::Record)> {
        let committed = |slot: SlotIndex| {
            self.slots.iter().any(|slots| matches!(slots.get(slot.0 as usize), Some(Slot::Committed { .. })))
        };
        self.records.iter().filter(move |(slot, _)| committed(*slot))
    }

    /// The runs of adjacent slots that hold copies at `holder`.
    pub(in crate::shard) fn runs_of_copies(&self, holder: usize) -> Vec<Vec<u32>> {
        let copies: Vec<u32> =
            (0..).zip(&self.slots[holder]).filter(|(_, slot)| slot.is_copy()).map(|(slot, _)| slot).collect();
        copies.chunk_by(|one, next| one + 1 == *next).map(<[u32]>::to_vec).collect()
    }
}
