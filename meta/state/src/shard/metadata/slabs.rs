//! The metadata of slabs. Each slab counts its records, so that a change costs the same in a slab of any size.
//!
//! The record of a value that has gone counts as an outcome until its grant is forgotten. An open grant reserves room for
//! its unused slots, because their commits cannot be refused.

use super::{Ledger, Usage, sizes};
use crate::shard::{
    Shard,
    writes::{
        commits::Batch,
        grants::{Phase, Slab, Slot},
        records::Record,
    },
};
use quarry_wire::ids::SlotIndex;
use std::{collections::BTreeSet, mem};

/// Totals of a slab's records. Snapshots omit them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(in crate::shard) struct SlabCounts {
    /// The bytes of all records.
    record_bytes: u64,
    /// The slots that have a current or pinned copy, and the bytes of their records.
    values: u64,
    value_bytes: u64,
}

impl SlabCounts {
    pub(super) fn of(slab: &Slab) -> Self {
        let mut counts = Self::default();
        for (slot, record) in slab.records.iter() {
            counts.record_bytes += sizes::record(record);
            if slab.has_copy_in(slot) {
                counts.values += 1;
                counts.value_bytes += sizes::record(record);
            }
        }
        counts
    }

    pub(in crate::shard) const fn has_values(self) -> bool {
        self.values > 0
    }

    pub(in crate::shard) const fn drop_records_without_copy(&mut self) {
        self.record_bytes = self.value_bytes;
    }
}

impl Slab {
    /// Adds the first record of a slot.
    pub(in crate::shard) fn insert_record(&mut self, record: Record) {
        self.counts.record_bytes += sizes::record(&record);
        self.records.insert(record);
    }

    /// Sets a slot at one holder, and returns its former state.
    pub(in crate::shard) fn replace_slot(&mut self, holder: usize, slot: SlotIndex, new: Slot) -> Slot {
        let had_copy = self.has_copy_in(slot);
        let old = mem::replace(&mut self.slots[holder][slot.0 as usize], new);
        if !had_copy && new.is_copy() {
            self.counts.values += 1;
            self.counts.value_bytes += sizes::record(&self.records[&slot]);
        } else if had_copy && !self.has_copy_in(slot) {
            self.counts.values -= 1;
            self.counts.value_bytes -= sizes::record(&self.records[&slot]);
        }
        old
    }

    fn has_copy_in(&self, slot: SlotIndex) -> bool {
        self.slots.iter().any(|row| row.get(slot.0 as usize).is_some_and(|state| state.is_copy()))
    }

    /// The slab's metadata, without its batches.
    pub(in crate::shard) fn usage(&self) -> Usage {
        let SlabCounts { record_bytes, values, value_bytes } = self.counts;
        let holders = self.slots.len() as u64;
        let slots = match &self.receipts {
            Some(receipts) => receipts.bytes() as u64,
            None => holders * u64::from(self.grant.slots.0) * sizes::SLOT,
        };
        let needed = sizes::SLAB + holders * sizes::HOLDER + slots + value_bytes + values * sizes::INDEX_ENTRY;
        let gone = record_bytes - value_bytes;
        match self.phase {
            Phase::Open | Phase::Sealed => Usage::cached(needed + self.reserved_bytes()) + Usage::outcomes(gone),
            Phase::Closed { .. } | Phase::Expired { .. } if values == 0 => Usage::outcomes(needed + gone),
            Phase::Closed { .. } | Phase::Expired { .. } => Usage::cached(needed) + Usage::outcomes(gone),
            // These records stay for as long as the slab does.
            Phase::Forgotten => Usage::cached(needed + gone),
        }
    }

    fn reserved_bytes(&self) -> u64 {
        let unused = u64::from(self.grant.slots.0).saturating_sub(self.records.len() as u64);
        let copies = u8::try_from(self.slots.len()).unwrap_or(u8::MAX);
        unused * sizes::reserved_slot(self.grant.class, self.grant.slot_size, copies)
    }
}

impl Batch {
    pub(in crate::shard) fn usage(&self) -> Usage {
        Usage::cached(sizes::BATCH + sizes::LEAF * self.leaves.len() as u64)
    }
}

impl Ledger {
    /// Changes a slab that this ledger counts.
    pub(in crate::shard) fn change(&mut self, slab: &mut Slab, change: impl FnOnce(&mut Slab)) {
        let before = slab.usage();
        change(slab);
        self.replace(slab.grant.namespace, before, slab.usage());
    }
}

impl Shard {
    /// Rebuilds the counts and the ledger of the slabs, which a snapshot omits.
    pub(in crate::shard) fn count_slabs(&mut self) {
        for id in Vec::from_iter(self.slabs.keys().copied()) {
            let slab = self.slabs.get_mut(&id).expect("it was just listed");
            slab.counts = SlabCounts::of(slab);
        }
        self.slab_ledger = self.slab_ledger_of_state();
    }

    pub(super) fn slab_ledger_of_state(&self) -> Ledger {
        let mut ledger = Ledger::default();
        for slab in self.slabs.values() {
            // All leaves of a batch belong to one slab.
            let mut batches = BTreeSet::new();
            for slot in slab.slots.iter().flatten() {
                if let Slot::Committed { batch, .. } | Slot::Pinned { batch, .. } = slot {
                    batches.insert(*batch);
                }
            }
            let signed: Usage = batches.iter().filter_map(|id| self.batches.get(id)).map(|batch| batch.usage()).sum();
            ledger.add(slab.grant.namespace, slab.usage() + signed);
        }
        ledger
    }
}
