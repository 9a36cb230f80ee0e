//! Commits: which slot is a key's current version.
//!
//! The leader has verified the holders' signatures. Apply rebuilds each holder's leaves from the entries and the grant,
//! and stores them with the signature while any copy refers to them, so that every resolve carries a proof.
//!
//! - *No partial copies*: a slot becomes readable only with a leaf of a signed batch. The holder must still be in the
//!   incarnation that signed, and the slot must still be granted there.
//! - *Idempotent commits*: the recorded outcome of a (grant, slot) takes precedence over all other checks.
//!
//! A commit under a durable write grant also lists the holders' pages (`durable/writes.rs`).

use super::{
    grants::{Phase, Slab, Slot},
    records::Record,
};
use crate::{
    cow_arc::CowArc,
    shard::{
        Attested, CommitEntry, CommitOutcome, CommitRefusal, Committed, Covers, Mode, Publish, Shard, ValueKey,
        ValueRef,
    },
};
use quarry_wire::{
    attestation::{Attestation, AttestationBatch, Placement},
    frame::header_bytes,
    grant::{Class, Grant, GrantHolder, Purpose},
    ids::{CertificateSerial, Generation, GrantId, NamespaceId, NodeId, Ordinal, SlotIndex},
    limits::COMMIT_ENTRIES_MAX,
    merkle::{self, Hash},
    signed::Signature,
};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, sync::Arc};

/// Identifies a signed batch within its shard. Equal on all replicas and never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct BatchRef(pub u64);

/// A holder's signature and the Merkle tree that it covers.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(in crate::shard) struct Batch {
    pub(in crate::shard) node: NodeId,
    pub(in crate::shard) generation: Generation,
    pub(in crate::shard) serial: CertificateSerial,
    pub(in crate::shard) signature: Signature,
    pub(in crate::shard) root: Hash,
    pub(in crate::shard) leaves: Arc<[Hash]>,
    /// Reference count of copies. The batch is removed at zero.
    pub(in crate::shard) live: u32,
}

/// The attestation of `holder` for `entry`; `None` if the slot is out of range.
pub(in crate::shard) fn attestation(grant: &Grant, holder: &GrantHolder, entry: &CommitEntry) -> Option<Attestation> {
    Some(Attestation {
        namespace: grant.namespace,
        key: entry.key.clone(),
        kind: entry.kind,
        version: entry.version,
        payload_bytes: entry.payload_bytes,
        payload_crc: entry.payload_crc,
        grant: grant.id,
        lend: holder.lend,
        slot: entry.slot,
        region: holder.region,
        incarnation: holder.incarnation,
        placement: Placement::Resident(grant.offset(holder, entry.slot)?),
    })
}

/// The Merkle leaves of `holder` for the covered `entries`, each with its entry index. Returns `None` if `covers` is
/// empty, too long or not strictly ascending, or if an index or slot is out of range.
#[must_use]
pub fn leaves(
    grant: &Grant,
    holder: &GrantHolder,
    entries: &[CommitEntry],
    covers: &Covers,
) -> Option<Vec<(usize, Hash)>> {
    let indexes: Vec<usize> = match covers {
        Covers::All => (0..entries.len()).collect(),
        Covers::Only(indexes) => indexes.iter().map(|index| *index as usize).collect(),
    };
    if indexes.is_empty() || indexes.len() > COMMIT_ENTRIES_MAX || !indexes.is_sorted_by(|one, next| one < next) {
        return None;
    }
    let leaf = |index: usize| Some((index, attestation(grant, holder, entries.get(index)?)?.leaf()));
    indexes.into_iter().map(leaf).collect()
}

/// A holder's batch, accepted for the duration of one Publish.
struct AttestedBatch {
    holder: usize,
    batch: BatchRef,
    /// Leaf of each entry.
    leaf_of: Vec<Option<u32>>,
}

impl Shard {
    /// The statement that `attested` must sign, which the leader verifies before proposing. Returns `None` if the grant
    /// is unknown, the node is not its holder, or the coverage is invalid.
    #[must_use]
    pub fn attested_batch(
        &self,
        grant: GrantId,
        entries: &[CommitEntry],
        attested: &Attested,
    ) -> Option<AttestationBatch> {
        let view = self.grant(grant)?;
        let holder = view.grant.holder(attested.node)?;
        let leaves = leaves(view.grant, holder, entries, &attested.covers)?;
        let hashes: Vec<Hash> = leaves.into_iter().map(|(_, hash)| hash).collect();
        Some(AttestationBatch::of(attested.node, &hashes))
    }

    pub(in crate::shard) fn publish(&mut self, publish: &Publish) -> Vec<CommitOutcome> {
        let id = publish.grant.sequence;
        let has_outcomes = |slab: &&CowArc<Slab>| slab.grant.id == publish.grant && slab.phase != Phase::Forgotten;
        if self.slabs.get(&id).filter(has_outcomes).is_none() {
            let unknown = CommitRefusal::UnknownGrant { grant: publish.grant };
            return vec![Err(unknown); publish.entries.len()];
        }
        let namespace = self.slabs[&id].grant.namespace;
        self.values.prefetch(namespace, publish.entries.iter().map(|entry| &entry.key));
        let accepted = self.accept_batches(id, publish);
        let mut outcomes = Vec::with_capacity(publish.entries.len());
        for (index, entry) in publish.entries.iter().enumerate() {
            outcomes.push(self.commit(id, index, entry, &accepted));
        }
        for signed in accepted {
            self.release_leaves(namespace, signed.batch, 1);
        }
        self.close_if_done(id);
        outcomes
    }

    /// Accepts at most one batch per holder that is still in its granted incarnation. Each one holds a reference to
    /// its batch until the Publish ends, because a later entry may replace an earlier entry's commit.
    fn accept_batches(&mut self, id: Ordinal, publish: &Publish) -> Vec<AttestedBatch> {
        let mut accepted = Vec::new();
        let mut nodes = BTreeSet::new();
        for attested in &publish.attested {
            let grant = &self.slabs[&id].grant;
            let place = grant.holders.iter().position(|holder| holder.region.node == attested.node);
            let Some(holder) = place.filter(|place| self.memory.is_present(&grant.holders[*place])) else { continue };
            let made = leaves(grant, &grant.holders[holder], &publish.entries, &attested.covers);
            let Some(made) = made else { continue };
            if !nodes.insert(attested.node) {
                continue;
            }
            let mut leaf_of = vec![None; publish.entries.len()];
            for (leaf, (entry, _)) in (0..).zip(&made) {
                leaf_of[*entry] = Some(leaf);
            }
            let leaves: Arc<[Hash]> = made.into_iter().map(|(_, hash)| hash).collect();
            self.batch_last += 1;
            let batch = BatchRef(self.batch_last);
            let Attested { node, generation, serial, signature, .. } = attested;
            let root = merkle::root(&leaves);
            let node = *node;
            let generation = *generation;
            let serial = *serial;
            let signature = *signature;
            let made = Batch { node, generation, serial, signature, root, leaves, live: 1 };
            self.slab_ledger.add(grant.namespace, made.usage());
            self.batches.insert(batch, CowArc::new(made));
            accepted.push(AttestedBatch { holder, batch, leaf_of });
        }
        accepted
    }

    /// Applies the entry at `index` of a publish to the slab `id`. A repeated entry gets its first outcome, and may add
    /// the copies of holders that confirmed late.
    fn commit(&mut self, id: Ordinal, index: usize, entry: &CommitEntry, accepted: &[AttestedBatch]) -> CommitOutcome {
        let slab = &self.slabs[&id];
        if entry.slot.0 >= slab.grant.slots.0 {
            return Err(CommitRefusal::NoSuchSlot { slot: entry.slot, slots: slab.grant.slots });
        }
        if let Some(outcome) = slab.receipted_outcome(entry) {
            return outcome;
        }
        if let Some(record) = slab.records.get(&entry.slot) {
            if !record.is_same_frame(entry) {
                return Err(CommitRefusal::SlotTaken { slot: entry.slot, version: record.version });
            }
            let outcome = record.outcome();
            self.join(id, index, entry, accepted);
            return outcome;
        }
        let valid_copies = self.valid_copies(id, index, entry, accepted);
        let outcome = self.validate_commit(id, entry, valid_copies.len());
        let slab = self.slabs.get_mut(&id).expect("the entry was looked up above");
        self.slab_ledger.change(slab, |slab| slab.insert_record(Record::of(entry, outcome)));
        let value = ValueKey::new(slab.grant.namespace, entry.key.clone());
        let holders = slab.slots.len();
        let purpose = slab.grant.purpose;
        if outcome == Ok(Committed::Applied) {
            if purpose == Purpose::Write {
                self.supersede_on_disk(&value, entry);
            }
            self.commit_pages(id, entry, valid_copies.iter().map(|(holder, ..)| *holder));
            if !self.is_bulk(id) {
                if let Some(old) = self.values.insert(value, ValueRef::new(id, entry.slot)) {
                    self.retire(old);
                }
                self.make_copies(id, entry.slot, &valid_copies);
            }
        } else if self.is_bulk(id) {
            self.settle_bulk_slot(id, entry.slot, 0..holders);
        } else {
            // The slot has been written, so this grant never reuses it for another frame.
            self.quarantine_slot(id, entry.slot);
        }
        outcome
    }

    /// The holders that attested this entry and at which the slot is still granted. Each is given by its index in the
    /// grant, its signed batch and the entry's leaf there.
    fn valid_copies(
        &self,
        id: Ordinal,
        index: usize,
        entry: &CommitEntry,
        accepted: &[AttestedBatch],
    ) -> Vec<(usize, BatchRef, u32)> {
        let granted = |signed: &&AttestedBatch| {
            self.awaits_attestation(id, signed.holder, entry.slot) && !self.has_forget_order(id, signed.holder, entry)
        };
        let leaf = |signed: &AttestedBatch| signed.leaf_of[index].map(|leaf| (signed.holder, signed.batch, leaf));
        accepted.iter().filter(granted).filter_map(leaf).collect()
    }

    fn validate_commit(&self, id: Ordinal, entry: &CommitEntry, valid_copies: usize) -> CommitOutcome {
        let slab = &self.slabs[&id];
        let grant = &slab.grant;
        if matches!(slab.phase, Phase::Expired { .. }) {
            return Err(CommitRefusal::GrantExpired { expired_at: slab.expires_at, at: self.now });
        }
        if entry.slot.0 >= slab.fill.0 {
            return Err(CommitRefusal::Sealed { fill: slab.fill });
        }
        let shard = entry.key.shard(grant.namespace, self.settings.shards);
        if shard != self.id {
            return Err(CommitRefusal::WrongShard { expected: shard, found: self.id });
        }
        let limit = u64::from(grant.slot_size.0);
        let found = entry.payload_bytes.saturating_add(header_bytes(entry.key.as_bytes().len()) as u64);
        if found > limit {
            return Err(CommitRefusal::TooLarge { limit, found });
        }
        match (grant.purpose, entry.mode) {
            (Purpose::Move, Mode::Move { from }) => {
                return self.validate_move(grant.namespace, entry, from, valid_copies);
            }
            (Purpose::Move, _) | (_, Mode::Move { .. }) => return Err(CommitRefusal::Purpose),
            (Purpose::Load, _) if grant.class == Class::Cache => {
                return self.validate_disk_load(grant.namespace, entry, valid_copies);
            }
            (Purpose::Load, _) => return self.validate_load(grant.namespace, entry, valid_copies),
            (Purpose::Write | Purpose::Repair, _) => {}
        }
        let current = self.version(grant.namespace, &entry.key);
        if current == Some(entry.version) {
            return Ok(Committed::AlreadyCurrent);
        }
        self.admit_page(grant, entry)?;
        let needed = grant.least.max(1);
        if valid_copies < usize::from(needed) {
            let attested = u8::try_from(valid_copies).unwrap_or(u8::MAX);
            return Err(CommitRefusal::NotEnoughHolders { needed, attested });
        }
        match (entry.mode, current) {
            (Mode::Create, Some(current)) => Err(CommitRefusal::Exists { current }),
            (Mode::Compare { expected }, current) if expected != current => {
                Err(CommitRefusal::CompareFailed { current })
            }
            (_, Some(current)) if current > entry.version => Err(CommitRefusal::StaleVersion { current }),
            (Mode::Create | Mode::Replace | Mode::Compare { .. } | Mode::Move { .. }, _) => Ok(Committed::Applied),
        }
    }

    /// Adds late copies to a committed value if it is still current and the slot is still granted at their holders. The
    /// two checks are deliberately redundant: replacing or deleting a value quarantines its slot at every holder.
    fn join(&mut self, id: Ordinal, index: usize, entry: &CommitEntry, accepted: &[AttestedBatch]) {
        let namespace = self.slabs[&id].grant.namespace;
        let here = ValueRef::new(id, entry.slot);
        let valid_copies = self.valid_copies(id, index, entry, accepted);
        self.join_pages(id, entry, valid_copies.iter().map(|(holder, ..)| *holder));
        if self.values.get(&ValueKey::new(namespace, entry.key.clone())) == Some(&here) {
            self.make_copies(id, entry.slot, &valid_copies);
        }
    }

    fn make_copies(&mut self, id: Ordinal, slot: SlotIndex, valid_copies: &[(usize, BatchRef, u32)]) {
        for (holder, batch, leaf) in valid_copies.iter().copied() {
            let check = |was| assert!(was == Slot::Granted, "only a granted slot takes a value");
            self.replace_slots(id, holder, &[slot.0], Slot::Committed { batch, leaf }, check);
            self.batches.get_mut(&batch).expect("the Publish holds a reference to its batch").live += 1;
        }
    }

    /// Releases the slot of a value that is no longer current.
    pub(in crate::shard) fn retire(&mut self, old: ValueRef) {
        self.quarantine_slot(old.grant(), old.slot);
        self.settle(old.grant());
    }

    /// Closes the grant or removes the slab if releasing slots has made that possible.
    pub(in crate::shard) fn settle(&mut self, id: Ordinal) {
        self.close_if_done(id);
        self.drop_if_empty(id);
    }

    /// Drops `count` references to `batch`, and removes the batch with the last one.
    pub(in crate::shard) fn release_leaves(&mut self, namespace: NamespaceId, batch: BatchRef, count: usize) {
        let held = self.batches.get_mut(&batch).expect("a committed slot or a Publish keeps its batch");
        held.live -= u32::try_from(count).expect("a batch has few leaves");
        if held.live == 0 {
            self.slab_ledger.subtract(namespace, held.usage());
            self.batches.remove(&batch);
        }
    }
}
