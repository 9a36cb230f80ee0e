//! Grants: time-limited permission to write the slots of a slab.
//!
//! The leader proposes holders and offsets, this module validates them, and the data node enforces the fence. Keeps
//! *Fresh space*: a granted slot belongs to exactly one grant and was free space in a lent extent of a live region.
//!
//! ```text
//! Open            ── seal ──────────────────────────────────> Sealed
//! Open, Sealed    ── TTL elapses ───────────────────────────> Expired (granted slots are quarantined)
//! Open, Sealed    ── no granted slot below the fill level ───> Closed (the tail is freed)
//! Expired, Closed ── outcome retention ends ────────────────> Forgotten
//! Forgotten       ── last copy released ────────────────────> the slab is removed
//! ```
//! Move and load grants, whose writers are the holders themselves, have the same lifecycle.

use super::{receipts::Receipts, records::Records};
use crate::{
    cow_arc::CowArc,
    directory::Policy,
    requests::RequestRefusal,
    shard::{
        BatchRef, GrantRefusal, GrantRequest, MoveRequest, Proposed, RequestOutcome, SealRefusal, Shard, ValueRef,
        durable::Terms, memory::quarantine::Deadline, metadata::SlabCounts,
    },
};
use quarry_wire::{
    frame::header_bytes,
    grant::{Class, Grant, GrantHolder, Purpose},
    ids::{ExtentId, GrantId, NamespaceId, NodeId, Ordinal, SlotIndex, WriterId},
    limits::{EXTENT_BYTES, FRAME_ALIGN, GRANT_TTL_MAX, SLOTS_PER_SLAB_MAX},
    units::{LogTime, Offset, SlotCount, millis},
};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

/// One slot at one holder.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(in crate::shard) enum Slot {
    /// Reserved for the writer until the grant ends.
    Granted,
    /// A copy of a key's current version; leaf of a signed batch.
    Committed { batch: BatchRef, leaf: u32 },
    /// Released: quarantined, free, or reused by another slab.
    Gone,
    /// A copy of a superseded version, retained by a pin; leaf of a signed batch.
    Pinned { batch: BatchRef, leaf: u32 },
}

impl Slot {
    /// Whether the slot holds a readable frame, current or pinned.
    pub(in crate::shard) const fn is_copy(self) -> bool {
        matches!(self, Self::Committed { .. } | Self::Pinned { .. })
    }
}

/// The slots of one holder, in order.
pub(in crate::shard) type Row = CowArc<Vec<Slot>>;

/// A grant's lifecycle phase.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(in crate::shard) enum Phase {
    Open,
    Sealed,
    Closed { at: LogTime },
    Expired { at: LogTime },
    Forgotten,
}

impl Phase {
    /// Whether the grant can still have granted slots.
    pub(in crate::shard) const fn is_live(self) -> bool {
        matches!(self, Self::Open | Self::Sealed)
    }
}

/// A grant with its slot states and commit outcomes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(in crate::shard) struct Slab {
    pub(in crate::shard) grant: Grant,
    pub(in crate::shard) expires_at: LogTime,
    pub(in crate::shard) phase: Phase,
    /// Slots at or above this level accept no frame. Equals the slot count until the grant is sealed.
    pub(in crate::shard) fill: SlotCount,
    /// One row per holder, in the grant's order. The rows are empty once the slab has `receipts`.
    pub(in crate::shard) slots: Vec<Row>,
    /// Commit outcomes. A forgotten grant keeps only those of slots that hold copies.
    pub(in crate::shard) records: CowArc<Records>,
    /// Whether a disk has overwritten one of its values. Snapshots store this separately, and only from version 11.
    #[serde(skip)]
    pub(in crate::shard) is_overwritten: bool,
    /// What replaces the records once no copy is left. Snapshots store this separately, and only from version 12.
    #[serde(skip)]
    pub(in crate::shard) receipts: Option<Arc<Receipts>>,
    #[serde(skip)]
    pub(in crate::shard) counts: SlabCounts,
}

impl Slab {
    pub(in crate::shard) fn slot(&self, holder: usize, slot: SlotIndex) -> Option<Slot> {
        self.slots.get(holder)?.get(slot.0 as usize).copied()
    }
    pub(in crate::shard) fn extent(holder: &GrantHolder) -> ExtentId {
        ExtentId { region: holder.region, index: holder.extent }
    }
    fn has(&self, wanted: impl Fn(Slot) -> bool, below: SlotCount) -> bool {
        self.slots.iter().any(|slots| slots.iter().take(below.0 as usize).any(|slot| wanted(*slot)))
    }
    /// The number of holders at which this slot holds a current copy.
    pub(in crate::shard) fn copies(&self, slot: SlotIndex) -> usize {
        let committed = |holder: &usize| matches!(self.slot(*holder, slot), Some(Slot::Committed { .. }));
        (0..self.slots.len()).filter(committed).count()
    }
    /// Whether any slot holds a current or pinned copy.
    pub(in crate::shard) fn has_copies(&self) -> bool {
        self.has(Slot::is_copy, self.grant.slots)
    }
    pub(in crate::shard) const fn view(&self) -> GrantView<'_> {
        GrantView {
            grant: &self.grant,
            expires_at: self.expires_at,
            fill: self.fill,
            phase: match self.phase {
                Phase::Open => GrantPhase::Open,
                Phase::Sealed => GrantPhase::Sealed,
                Phase::Closed { .. } => GrantPhase::Closed,
                Phase::Expired { .. } => GrantPhase::Expired,
                Phase::Forgotten => GrantPhase::Forgotten,
            },
        }
    }
}

/// The current state of a grant.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct GrantView<'a> {
    /// The grant as issued.
    pub grant: &'a Grant,
    /// The end of the TTL, even if the grant closed earlier.
    pub expires_at: LogTime,
    /// Slots at or above this level accept no frame.
    pub fill: SlotCount,
    /// The lifecycle phase.
    pub phase: GrantPhase,
}

/// A grant's lifecycle phase.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum GrantPhase {
    /// The writer may use any slot.
    Open,
    /// The writer may use only slots below the fill level.
    Sealed,
    /// Every slot below the fill level is committed or released.
    Closed,
    /// The TTL has elapsed.
    Expired,
    /// The outcomes were dropped, but some slots still hold copies.
    Forgotten,
}

/// How a slot's memory is released.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::shard) enum SlotRelease {
    /// Quarantine it until this time, because it may still be accessed.
    Quarantine(LogTime),
    /// Free it immediately, because no reader can access it.
    Free,
    /// Do nothing, because the caller frees the whole extent.
    Void,
}

/// Smallest slot: a header with the shortest key.
pub(in crate::shard) const SLOT_BYTES_MIN: u32 = 128;
const _: () = assert!(header_bytes(1) == SLOT_BYTES_MIN as usize);

impl Shard {
    pub(in crate::shard) fn grant_slab(
        &mut self,
        meta: NodeId,
        requested: &GrantRequest,
        holders: &[Proposed],
        terms: Terms,
    ) -> Result<Grant, GrantRefusal> {
        match self.requests.lookup(self.now, self.settings.outcome_kept, requested.request)? {
            Some(RequestOutcome::Grant(grant)) => return Ok(grant),
            Some(RequestOutcome::Delete(_) | RequestOutcome::Pin(_) | RequestOutcome::Renew(_)) => {
                return Err(RequestRefusal::Taken.into());
            }
            None => {}
        }
        self.admit_request(requested, terms, holders.len())?;
        let chosen = self.admit_places(slab_bytes(requested), holders)?;
        let policy = terms.applied_to(self.namespaces[&requested.namespace].policy);
        let grant = self.allocate_grant(Grant {
            id: self.next_grant(),
            meta,
            purpose: Purpose::Write,
            writer: requested.writer,
            namespace: requested.namespace,
            class: policy.slab_class(),
            least: policy.least,
            slot_size: requested.slot_size,
            slots: requested.slots,
            ttl: requested.ttl,
            holders: chosen,
        });
        if self.is_durable(grant.namespace) {
            self.open_write(&grant, terms);
        }
        self.record_outcome(grant.namespace, requested.request, &RequestOutcome::Grant(grant.clone()));
        Ok(grant)
    }

    /// Validates that each proposed location is usable and has `bytes` free, and returns the holders.
    pub(in crate::shard) fn admit_places(
        &self,
        bytes: u64,
        holders: &[Proposed],
    ) -> Result<Vec<GrantHolder>, GrantRefusal> {
        let mut nodes = BTreeSet::new();
        let mut chosen = Vec::with_capacity(holders.len());
        for Proposed { extent, base } in holders.iter().copied() {
            if !nodes.insert(extent.region.node) {
                return Err(GrantRefusal::SameNode { node: extent.region.node });
            }
            let held = self.memory.extents.get(&extent).ok_or(GrantRefusal::NotLent { extent })?;
            let region = self.memory.regions.get(&extent.region).filter(|region| region.up);
            let region = region.ok_or(GrantRefusal::RegionDown { region: extent.region })?;
            if !held.is_inside(base.0, bytes) || !base.0.is_multiple_of(FRAME_ALIGN as u64) {
                return Err(GrantRefusal::OutsideExtent { extent, base, bytes });
            }
            if !held.free.contains(base.0, bytes) {
                return Err(GrantRefusal::NotFree { extent, base });
            }
            let incarnation = region.incarnation;
            let lend = held.lend;
            chosen.push(GrantHolder { region: extent.region, incarnation, extent: extent.index, lend, base });
        }
        Ok(chosen)
    }

    /// The ID of the next grant.
    pub(in crate::shard) const fn next_grant(&self) -> GrantId {
        let number = self.sequence_last + 1;
        GrantId { shard: self.id, sequence: Ordinal { generation: self.generation, number } }
    }

    /// Allocates the grant's ranges, which must be free, and registers the grant.
    pub(in crate::shard) fn allocate_grant(&mut self, grant: Grant) -> Grant {
        self.sequence_last = grant.id.sequence.number;
        for holder in &grant.holders {
            self.memory.take_free(Slab::extent(holder), holder.base.0, grant.slab_bytes());
        }
        if grant.writer != WriterId::HOLDERS {
            self.memory.clear_wants(&grant);
        }
        self.register_grant(grant.clone());
        grant
    }

    fn register_grant(&mut self, grant: Grant) {
        let id = grant.id.sequence;
        let expires_at = self.now.after(grant.ttl);
        *self.used.entry(grant.namespace).or_default() += grant.slab_bytes() * grant.holders.len() as u64;
        for holder in &grant.holders {
            self.unused.add(holder.region.node, grant.namespace, grant.slab_bytes());
        }
        self.writers.insert((grant.writer, id));
        self.deadlines.insert((expires_at, Deadline::Expire(id)));
        let row = Row::new(vec![Slot::Granted; grant.slots.0 as usize]);
        let slots = vec![row; grant.holders.len()];
        let fill = grant.slots;
        let records = CowArc::new(Records::default());
        let slab = Slab {
            grant,
            expires_at,
            phase: Phase::Open,
            fill,
            slots,
            records,
            is_overwritten: false,
            receipts: None,
            counts: SlabCounts::default(),
        };
        self.slab_ledger.add(slab.grant.namespace, slab.usage());
        self.occupancy.add(&slab);
        self.slabs.insert(id, CowArc::new(slab));
    }

    /// Validates the slab parameters and returns the namespace's policy.
    pub(in crate::shard) fn admit_slab(&self, requested: MoveRequest) -> Result<Policy, GrantRefusal> {
        let Some(namespace) = self.namespace(requested.namespace) else {
            return Err(GrantRefusal::UnknownNamespace { namespace: requested.namespace, position: self.feed });
        };
        let size = requested.slot_size.0;
        if size < SLOT_BYTES_MIN || u64::from(size) > EXTENT_BYTES || !(size as usize).is_multiple_of(FRAME_ALIGN) {
            return Err(GrantRefusal::SlotSize {
                least: SLOT_BYTES_MIN,
                most: EXTENT_BYTES,
                found: requested.slot_size,
            });
        }
        if requested.slots.0 == 0 || requested.slots.0 > SLOTS_PER_SLAB_MAX {
            return Err(GrantRefusal::Slots { most: SLOTS_PER_SLAB_MAX, found: requested.slots });
        }
        if millis(requested.ttl) == 0
            || requested.ttl > GRANT_TTL_MAX
            || !requested.ttl.subsec_nanos().is_multiple_of(1_000_000)
        {
            return Err(GrantRefusal::Ttl { most: GRANT_TTL_MAX, found: requested.ttl });
        }
        Ok(namespace.policy)
    }

    /// Runs the checks that do not depend on slab locations. The planner calls this too.
    pub(in crate::shard) fn admit_request(
        &self,
        requested: &GrantRequest,
        terms: Terms,
        holders: usize,
    ) -> Result<(), GrantRefusal> {
        let GrantRequest { namespace, slot_size, slots, ttl, .. } = *requested;
        let policy = terms.applied_to(self.admit_slab(MoveRequest { namespace, slot_size, slots, ttl })?);
        let least = policy.least.max(1);
        let most = policy.copies;
        if holders < usize::from(least) || holders > usize::from(most) {
            let found = u32::try_from(holders).unwrap_or(u32::MAX);
            return Err(GrantRefusal::Holders { least, most, found });
        }
        self.admit_quota(requested.namespace, slab_bytes(requested) * holders as u64, 0)
    }

    /// Checks that `requested` more bytes fit in the namespace's quota share, counting `planned` as used.
    pub(in crate::shard) fn admit_quota(
        &self,
        namespace: NamespaceId,
        requested: u64,
        planned: u64,
    ) -> Result<(), GrantRefusal> {
        let Some((limit, _)) = self.quota_of(namespace) else { return Ok(()) };
        let used = self.quota_used(namespace).saturating_add(planned);
        if used.saturating_add(requested) > limit {
            let is_cache =
                self.namespaces.get(&namespace).is_some_and(|known| known.policy.slab_class() == Class::Cache);
            // Eviction frees the quota of a cache. Any other namespace regains only the unused slots of its grants, its
            // tombstones and the pages of uploaded objects.
            let kept = if self.is_memory(namespace) {
                self.quota_used(namespace).saturating_sub(self.unused.of_namespace(namespace))
            } else {
                self.durable.catalog.stored_bytes(namespace) - self.reclaimable_bytes(namespace)
            };
            return Err(GrantRefusal::Quota {
                limit,
                used,
                asked: requested,
                comes_back: (is_cache || self.is_durable(namespace)) && kept.saturating_add(requested) <= limit,
            });
        }
        Ok(())
    }

    /// Bytes counted against the quota: memory for a cache; journal space, open grants and tombstones otherwise.
    pub(in crate::shard) fn quota_used(&self, namespace: NamespaceId) -> u64 {
        if self.is_durable(namespace) {
            self.durable.catalog.stored_bytes(namespace)
                + self.unused.of_namespace(namespace)
                + self.tombstone_bytes(namespace)
        } else {
            self.used.get(&namespace).copied().unwrap_or(0)
        }
    }

    /// The namespace's quota share in this shard and its copy count; `None` if it has no quota.
    pub(in crate::shard) fn quota_of(&self, namespace: NamespaceId) -> Option<(u64, u8)> {
        let policy = self.namespace(namespace)?.policy;
        Some((policy.quota_bytes?.div_ceil(u64::from(self.settings.shards)), policy.copies))
    }

    pub(in crate::shard) fn seal(&mut self, grant: GrantId, fill: SlotCount) -> Result<SlotCount, SealRefusal> {
        let id = grant.sequence;
        let occupied = self.occupied(id);
        let known = self.slabs.get_mut(&id).filter(|slab| slab.grant.id == grant && slab.phase != Phase::Forgotten);
        let slab = known.ok_or(SealRefusal::UnknownGrant { grant })?;
        if fill > slab.grant.slots {
            return Err(SealRefusal::BeyondSlab { slots: slab.grant.slots, found: fill });
        }
        if slab.phase == Phase::Open {
            slab.phase = Phase::Sealed;
            slab.fill = fill;
            self.record_shrunk(id, occupied);
            self.close_if_done(id);
        }
        Ok(self.slabs[&id].fill)
    }

    /// Closes the grant once no slot below its fill level is granted. The unwritten tail is freed immediately.
    pub(in crate::shard) fn close_if_done(&mut self, id: Ordinal) {
        self.free_settled_slabs(id);
        let Some(slab) = self.slabs.get(&id).filter(|slab| slab.phase.is_live()) else { return };
        if slab.has(|slot| slot == Slot::Granted, slab.fill) {
            return;
        }
        self.end(id, Phase::Closed { at: self.now }, SlotRelease::Free);
    }

    /// Expires the grant. Uncommitted slots are quarantined, because they were writable until now.
    pub(in crate::shard) fn expire(&mut self, id: Ordinal) {
        self.end(
            id,
            Phase::Expired { at: self.now },
            SlotRelease::Quarantine(self.horizon.max(self.now).after(self.settings.quarantine)),
        );
    }

    fn end(&mut self, id: Ordinal, phase: Phase, granted: SlotRelease) {
        let slab = self.slabs.get_mut(&id).expect("the ending grant has a slab");
        self.slab_ledger.change(slab, |slab| slab.phase = phase);
        slab.records.shrink();
        self.memory.warm.ended(slab, self.now);
        let expires_at = slab.expires_at;
        let writer = slab.grant.writer;
        let holders = slab.grant.holders.len();
        self.deadlines.remove(&(expires_at, Deadline::Expire(id)));
        self.deadlines.insert((self.now.after(self.settings.outcome_kept), Deadline::Forget(id)));
        self.writers.remove(&(writer, id));
        self.durable.writes.remove(&id);
        for holder in 0..holders {
            self.release_granted(id, holder, granted);
        }
        self.note_short_values(id);
        self.drop_if_empty(id);
    }

    /// Releases the slots that are still granted at one holder.
    pub(in crate::shard) fn release_granted(&mut self, id: Ordinal, holder: usize, to: SlotRelease) {
        let granted_at = |slot: &u32| self.slabs[&id].slot(holder, SlotIndex(*slot)) == Some(Slot::Granted);
        let slots: Vec<u32> = (0..self.slabs[&id].grant.slots.0).filter(granted_at).collect();
        // Release adjacent slots together, so that an unused slab becomes one span.
        for run in slots.chunk_by(|one, next| one + 1 == *next) {
            self.release_run(id, holder, run, to);
        }
    }

    /// Releases a run of adjacent live slots at one holder. The caller updates keys, records and the grant's phase.
    pub(in crate::shard) fn release_run(&mut self, id: Ordinal, holder: usize, run: &[u32], to: SlotRelease) {
        let mut leaves = Vec::new();
        self.replace_slots(id, holder, run, Slot::Gone, |was| {
            if let Slot::Committed { batch, .. } | Slot::Pinned { batch, .. } = was {
                leaves.push(batch);
            }
        });
        let slab = &self.slabs[&id];
        let at = slab.grant.holders[holder];
        let Offset(start) = slab.grant.offset(&at, SlotIndex(run[0])).expect("the slab has this slot");
        let bytes = u64::from(slab.grant.slot_size.0) * run.len() as u64;
        let namespace = slab.grant.namespace;
        for same in leaves.chunk_by(PartialEq::eq) {
            self.release_leaves(namespace, same[0], same.len());
        }
        self.release_quota(namespace, bytes);
        self.put(Slab::extent(&at), start, bytes, to);
    }

    /// Quarantines or frees a released range.
    fn put(&mut self, extent: ExtentId, start: u64, bytes: u64, to: SlotRelease) {
        match to {
            SlotRelease::Quarantine(until) => self.quarantine_range(extent, start, bytes, until),
            SlotRelease::Free => self.memory.put_free(extent, start, bytes),
            SlotRelease::Void => {}
        }
    }

    /// Drops the grant's outcomes. The slab remains while it holds a copy.
    pub(in crate::shard) fn forget(&mut self, id: Ordinal) {
        let slab = self.slabs.get_mut(&id).expect("a Forget deadline refers to an existing slab");
        let slots = slab.slots.clone();
        let copied =
            |slot: SlotIndex| slots.iter().any(|at| at.get(slot.0 as usize).is_some_and(|state| state.is_copy()));
        self.slab_ledger.change(slab, |slab| {
            slab.phase = Phase::Forgotten;
            slab.records.retain(copied);
            slab.counts.drop_records_without_copy();
        });
        self.drop_if_empty(id);
    }

    /// Removes a slab without a copy if it is forgotten, and shrinks it to receipts if its grant has only ended.
    pub(in crate::shard) fn drop_if_empty(&mut self, id: Ordinal) {
        let Some(slab) = self.slabs.get(&id) else { return };
        if slab.phase.is_live() || slab.counts.has_values() {
            return;
        }
        if slab.phase == Phase::Forgotten {
            self.slab_ledger.subtract(slab.grant.namespace, slab.usage());
            let occupied = self.occupied(id);
            self.occupancy.remove(&self.slabs.remove(&id).expect("it was just looked up"));
            self.losses.forget(id);
            self.record_shrunk(id, occupied);
            self.cold.unpinned.remove(&id);
        } else {
            self.shrink_to_receipts(id);
        }
    }

    /// Releases one slot at one holder. The caller updates keys, records and the grant's phase.
    pub(in crate::shard) fn release_slot(&mut self, id: Ordinal, holder: usize, slot: SlotIndex, to: SlotRelease) {
        if self.slabs[&id].slot(holder, slot).is_some_and(|state| state != Slot::Gone) {
            self.release_run(id, holder, &[slot.0], to);
        }
    }

    fn release_quota(&mut self, namespace: NamespaceId, bytes: u64) {
        let used = self.used.get_mut(&namespace).expect("the namespace's usage includes these bytes");
        *used -= bytes;
        if *used == 0 {
            self.used.remove(&namespace);
        }
    }

    /// Quarantines this slot at every holder, because readers may still access it. A pinned copy stays until its last
    /// pin ends.
    pub(in crate::shard) fn quarantine_slot(&mut self, id: Ordinal, slot: SlotIndex) {
        let Some(slab) = self.slabs.get(&id) else { return };
        let until = self.quarantine_until(slab);
        let is_pinned = self.pins.holds(ValueRef::new(id, slot));
        for holder in 0..slab.grant.holders.len() {
            if !(is_pinned && self.retain_pinned(id, holder, slot)) {
                self.release_slot(id, holder, slot, SlotRelease::Quarantine(until));
            }
        }
    }

    /// Marks a superseded copy as pinned. Returns false if the slot holds no copy.
    fn retain_pinned(&mut self, id: Ordinal, holder: usize, slot: SlotIndex) -> bool {
        let Some(state) = self.slabs[&id].slot(holder, slot) else { return false };
        if let Slot::Committed { batch, leaf } = state {
            self.replace_slots(id, holder, &[slot.0], Slot::Pinned { batch, leaf }, drop);
        }
        state.is_copy()
    }

    /// The grant with this ID, while its outcomes are retained.
    #[must_use]
    pub fn grant(&self, grant: GrantId) -> Option<GrantView<'_>> {
        let slab = self.slabs.get(&grant.sequence)?;
        if slab.grant.id == grant && slab.phase != Phase::Forgotten { Some(slab.view()) } else { None }
    }

    /// The granted, committed and pinned bytes of each namespace that has any, all copies counted.
    pub fn used_bytes(&self) -> impl Iterator<Item = (NamespaceId, u64)> {
        self.used.iter().map(|(namespace, bytes)| (*namespace, *bytes))
    }

    /// Recomputes the granted, committed and pinned bytes per namespace.
    pub(in crate::shard) fn used_of_state(&self) -> BTreeMap<NamespaceId, u64> {
        let mut used = BTreeMap::new();
        for slab in self.slabs.values() {
            let live = slab.slots.iter().flatten().filter(|slot| **slot != Slot::Gone).count() as u64;
            if live > 0 {
                *used.entry(slab.grant.namespace).or_default() += live * u64::from(slab.grant.slot_size.0);
            }
        }
        used
    }
}

pub(in crate::shard) fn slab_bytes(requested: &GrantRequest) -> u64 {
    u64::from(requested.slots.0) * u64::from(requested.slot_size.0)
}

// The wire format carries a grant's TTL in milliseconds.
const _: () = assert!(GRANT_TTL_MAX.as_millis() <= u32::MAX as u128 && Duration::from_millis(1).as_millis() == 1);
