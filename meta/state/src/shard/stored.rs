//! Encodes a shard as a snapshot, and decodes one, for Raft and for backups.
//!
//! Each state version appends fields (`snapshot.rs`). Indexes are not stored, so decoding rebuilds them.

use super::{
    Shard, ValueKey,
    durable::{Durable, History},
    eviction::cold::Cold,
    memory::{occupancy::Occupancy, unused::Unused, warm::Warm},
    metadata::Charges,
    objects::{self, Objects},
    purge::Purges,
    tier::Tier,
    writes::receipts::StoredReceipts,
};
use crate::{
    StateVersion,
    snapshot::{self, Machine, SnapshotError, StateHash},
};
use quarry_wire::ids::Ordinal;
use serde::Serialize;
use std::io;

impl Shard {
    /// Canonical bytes of the whole state.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        snapshot::encode(Machine::Shard, self)
    }

    /// Streams the bytes of [`Shard::encode`] to `out`.
    ///
    /// # Errors
    /// Fails if writing to `out` fails.
    pub fn encode_to(&self, out: impl io::Write) -> io::Result<()> {
        snapshot::encode_to(Machine::Shard, self, out)
    }

    /// SHA-256 over [`Shard::encode`]: equal on all replicas that applied the same entries.
    #[must_use]
    pub fn hash(&self) -> StateHash {
        snapshot::hash(Machine::Shard, self)
    }

    /// Decodes and validates the output of [`Shard::encode`].
    ///
    /// # Errors
    /// [`SnapshotError`].
    pub fn decode(bytes: &[u8]) -> Result<Self, SnapshotError> {
        Self::decode_from(bytes)
    }

    /// Like [`Shard::decode`], but reads `input` to its end.
    ///
    /// # Errors
    /// [`SnapshotError`].
    pub fn decode_from(input: impl io::Read) -> Result<Self, SnapshotError> {
        let mut state: Self = snapshot::decode_from(Machine::Shard, input)?;
        state.values.link(|at| {
            let slab = state.slabs.get(&at.grant())?;
            Some(ValueKey::new(slab.grant.namespace, slab.records.get(&at.slot)?.key.clone()))
        })?;
        state.memory.index = state.memory.index_of_state();
        state.occupancy = Occupancy::of(state.slabs.values());
        state.find_short_slabs();
        state.deadlines = state.deadlines_of_state();
        state.used = state.used_of_state();
        state.unused = Unused::of(state.slabs.values());
        state.writers = state.writers_of_state();
        state.pins = state.pins.recounted(|slab| state.occupied(slab));
        state.memory.warm = Warm::of(state.slabs.values());
        state.count_unuploaded();
        state.count_slabs();
        state.check()?;
        Ok(state)
    }
}

impl snapshot::Stored for Shard {
    type Durable = Durable;
    type Objects = Objects;
    type Version9 = (Durable, Objects, Cold, History, Purges, objects::StoredExtras);
    type Version10 = (objects::StoredDigests, objects::StoredReplaced, Tier);
    type Version11 = (objects::StoredKeeps, Vec<Ordinal>);
    type Version12 = (StoredReceipts, Charges);
    type Version13 = ();
    type Version14 = ();

    fn extensions(&self) -> (Option<&Durable>, Option<&Objects>) {
        let durable = if self.durable.enabled { Some(&self.durable) } else { None };
        let objects = if self.objects.enabled { Some(&self.objects) } else { None };
        (durable, objects)
    }

    fn extended(self, durable: Durable, objects: Option<Objects>) -> Self {
        Self { durable, objects: objects.unwrap_or_default(), ..self }
    }

    fn extension_9(&self) -> Option<impl Serialize> {
        if !self.has_entered(StateVersion::V9) {
            return None;
        }
        Some((&self.durable, &self.objects, &self.cold, &self.history, &self.purges, self.objects.stored_extras()))
    }

    fn extended_9(self, (durable, objects, cold, history, purges, extras): Self::Version9) -> Self {
        Self { durable, objects: objects.with_extras(extras), cold, history, purges, ..self }
    }

    fn extension_10(&self) -> Option<impl Serialize> {
        if !self.has_version_10 {
            return None;
        }
        Some((self.objects.stored_digests(), self.objects.stored_replaced(), &self.tier))
    }

    fn extended_10(self, (digests, replaced, tier): Self::Version10) -> Self {
        Self {
            objects: self.objects.with_digests(digests).with_replaced(replaced),
            tier: tier.indexed(),
            has_version_10: true,
            ..self
        }
    }

    fn extension_11(&self) -> Option<Self::Version11> {
        if !self.has_version_11 {
            return None;
        }
        Some((self.objects.stored_keeps(), self.overwritten_slabs()))
    }

    fn extended_11(mut self, (keeps, overwritten): Self::Version11) -> Self {
        for slab in overwritten {
            self.mark_overwritten(slab);
        }
        Self { objects: self.objects.with_keeps(keeps), has_version_11: true, ..self }
    }

    fn extension_12(&self) -> Option<Self::Version12> {
        if !self.has_version_12 {
            return None;
        }
        Some((self.stored_receipts(), self.charges.clone()))
    }

    fn extended_12(mut self, (receipts, charges): Self::Version12) -> Self {
        self.restore_receipts(receipts);
        Self { charges: charges.recounted(), has_version_12: true, ..self }
    }

    fn extension_13(&self) -> Option<impl Serialize> {
        self.has_version_13.then_some(())
    }

    fn extended_13(self, (): ()) -> Self {
        Self { has_version_13: true, ..self }
    }

    fn extension_14(&self) -> Option<()> {
        self.has_version_14.then_some(())
    }

    fn extended_14(self, (): ()) -> Self {
        Self { has_version_14: true, ..self }
    }
}
