//! Receipts: what a slab keeps of its commits after its last copy has gone. State version 12 adds them.
//!
//! A retried commit must get its first outcome until the grant is forgotten (*Idempotent commits*). A busy cache evicts
//! its slabs long before that. A receipt answers the retry in 16 bytes, whatever the length of the key.
//!
//! A writer never uses a version twice, so slot and version identify a commit. A checksum covers the rest of the frame.

use super::{
    grants::{Row, Slab},
    records::Records,
};
use crate::{
    Feature,
    cow_arc::CowArc,
    shard::{CommitEntry, CommitOutcome, CommitRefusal, Shard, metadata::SlabCounts},
};
use quarry_wire::{
    ids::{Ordinal, WriterId},
    key::Key,
    page::Content,
    version::{HybridClock, Version},
};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The receipts of one slab.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Receipts {
    /// Sorted by slot.
    slots: Box<[Receipt]>,
    /// Most slabs have only one.
    runs: Box<[Run]>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Receipt {
    clock: HybridClock,
    checksum: u32,
    slot: u16,
    /// An index into [`Receipts::runs`].
    run: u16,
}

// The formula in docs/operate/sizing.md depends on this size.
const _: () = assert!(size_of::<Receipt>() == 16);

/// What consecutive receipts have in common.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Run {
    writer: WriterId,
    outcome: CommitOutcome,
}

/// The receipts in a snapshot, by slab.
pub(in crate::shard) type StoredReceipts = Vec<(Ordinal, Arc<Receipts>)>;

impl Receipts {
    fn of(records: &Records) -> Self {
        let mut slots = Vec::with_capacity(records.len());
        let mut runs = Vec::with_capacity(1);
        for (slot, record) in records.iter() {
            let run = Run { writer: record.version.writer, outcome: record.outcome() };
            if runs.last() != Some(&run) {
                runs.push(run);
            }
            slots.push(Receipt {
                clock: record.version.clock,
                checksum: checksum(&record.key, record.content()),
                slot: u16::try_from(slot.0).expect("SLOTS_PER_SLAB_MAX fits in 16 bits"),
                run: u16::try_from(runs.len() - 1).expect("a slot begins at most one run"),
            });
        }
        Self { slots: slots.into(), runs: runs.into() }
    }

    pub(in crate::shard) fn bytes(&self) -> usize {
        size_of_val(&*self.slots) + size_of_val(&*self.runs)
    }
}

fn checksum(key: &Key, content: Content) -> u32 {
    let mut buffer = [0; 32];
    let content = postcard::to_slice(&content, &mut buffer).expect("three numbers fit the buffer");
    crc32c::crc32c_append(crc32c::crc32c(key.as_bytes()), content)
}

impl Slab {
    /// The outcome of `entry`, if its slot has a receipt.
    pub(in crate::shard) fn receipted_outcome(&self, entry: &CommitEntry) -> Option<CommitOutcome> {
        let Receipts { slots, runs } = self.receipts.as_deref()?;
        let receipt = slots[slots.binary_search_by_key(&entry.slot.0, |receipt| receipt.slot.into()).ok()?];
        let run = runs.get(usize::from(receipt.run))?;
        let version = Version { clock: receipt.clock, writer: run.writer };
        if version == entry.version && receipt.checksum == checksum(&entry.key, entry.content()) {
            Some(run.outcome)
        } else {
            Some(Err(CommitRefusal::SlotTaken { slot: entry.slot, version }))
        }
    }
}

impl Shard {
    /// Replaces the records and rows of a slab whose slots are all gone. A late commit of an unused slot still gets a
    /// record, for its refusal.
    pub(super) fn shrink_to_receipts(&mut self, id: Ordinal) {
        if !self.supports(Feature::Receipts) || self.slabs[&id].receipts.is_some() {
            return;
        }
        let slab = self.slabs.get_mut(&id).expect("it was just looked up");
        self.slab_ledger.change(slab, |slab| {
            slab.receipts = Some(Arc::new(Receipts::of(&slab.records)));
            slab.records = CowArc::new(Records::default());
            slab.slots.fill(Row::new(Vec::new()));
            slab.counts = SlabCounts::default();
        });
    }

    pub(in crate::shard) fn stored_receipts(&self) -> StoredReceipts {
        self.slabs.iter().filter_map(|(id, slab)| Some((*id, slab.receipts.clone()?))).collect()
    }

    pub(in crate::shard) fn restore_receipts(&mut self, stored: StoredReceipts) {
        for (id, receipts) in stored {
            if let Some(slab) = self.slabs.get_mut(&id) {
                slab.receipts = Some(receipts);
            }
        }
    }
}
