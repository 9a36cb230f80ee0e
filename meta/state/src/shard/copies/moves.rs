//! Moves values to another slab: on the same nodes to free contiguous memory, or on others in a drain.
//!
//! Under a move grant each holder writes its own memory. A commit ([`Mode::Move`]) names its source slot. It applies
//! only if that slot still holds the key's current frame, the value is not pinned (readers hold its address), and the
//! move loses no copy. From state version 10 on, a pinned value may leave a draining node: its pins keep the old slots,
//! as after a replace.
//!
//! The version is unchanged, so conditional writes do not notice a move. The source slots are quarantined (*Leases
//! hold*) and keep their recorded outcomes (*Idempotent commits*).
//!
//! The leader plans moves outside apply, with [`Shard::plan_move`] and [`Shard::sparse_extent`].

use crate::{
    Feature,
    ids::extents_of,
    shard::{
        CommitEntry, CommitOutcome, CommitRefusal, Committed, GrantRefusal, Mode, MoveRequest, Proposed, Resolved,
        ResolvedCopy, Shard, ShardCommand, SlotRef, ValueKey, ValueRef,
        eviction::view::SlabView,
        memory::index::NodeSpace,
        writes::grants::{Slab, Slot},
    },
};
use quarry_wire::{
    grant::{Grant, Purpose},
    ids::{ExtentId, GrantId, NamespaceId, NodeId, SlotIndex, WriterId},
    key::Key,
    limits::{COMMAND_BYTES_MAX, COPIES_MAX, GRANT_TTL_MAX, SLOTS_PER_SLAB_MAX},
    units::{LogTime, SlotSize},
};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum bytes that a holder copies under one move grant, unless a single slot is larger.
const MOVE_BYTES_MAX: u64 = 8 << 20;
/// Size budget for a move grant's entries, which must fit in one command with the holders' signatures.
const MOVE_ENTRIES_BYTES: usize = COMMAND_BYTES_MAX * 3 / 4;
/// Encoded size of an entry, excluding its key.
const MOVE_ENTRY_BYTES: usize = 112;
/// One round of compaction considers this many extents per node, and examines the slabs of this many in all.
const SPARSE_CHOICES: usize = 64;

/// A value and its slot.
pub(in crate::shard) type Movable = (SlotRef, Resolved);

/// A move grant to propose, and the entries to publish under it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PlannedMove {
    /// The `GrantMove` command.
    pub command: ShardCommand,
    /// One entry per target slot, in slot order.
    pub entries: Vec<CommitEntry>,
    /// The source copies of each entry. All entries are on the same nodes.
    pub from: Vec<Vec<ResolvedCopy>>,
}

/// Demand and constraints for choosing an extent to compact.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CompactionRequest {
    /// Slot size in bytes of a recent allocation failure.
    pub wanted: Option<u64>,
    /// Nodes on which other shards need an extent.
    pub reclaim_nodes: BTreeSet<NodeId>,
    /// Unresponsive nodes.
    pub avoid: BTreeSet<NodeId>,
    /// Extents whose compaction recently failed.
    pub stuck: BTreeSet<ExtentId>,
    /// Extents that must not receive values.
    pub draining_extents: BTreeSet<ExtentId>,
}

/// An extent with few live bytes, and the values to move out of it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Sparse {
    /// The extent.
    pub extent: ExtentId,
    /// Its live bytes.
    pub live_bytes: u64,
    /// The values that have a copy in it.
    pub values: Vec<SlotRef>,
}

impl Shard {
    /// Grants a slab that its holders write themselves.
    pub(in crate::shard) fn grant_to_holders(
        &mut self,
        meta: NodeId,
        purpose: Purpose,
        requested: MoveRequest,
        holders: &[Proposed],
    ) -> Result<Grant, GrantRefusal> {
        let policy = self.admit_slab(requested)?;
        // A durable put can ask for more copies than its namespace has.
        let most = if self.is_durable(requested.namespace) { COPIES_MAX } else { policy.copies.into() };
        if holders.is_empty() || holders.len() > most {
            let found = u32::try_from(holders.len()).unwrap_or(u32::MAX);
            return Err(GrantRefusal::Holders { least: 1, most: policy.copies, found });
        }
        // These grants add no value, so they are exempt from the quota.
        let MoveRequest { namespace, slot_size, slots, ttl } = requested;
        let chosen = self.admit_places(u64::from(slots.0) * u64::from(slot_size.0), holders)?;
        Ok(self.allocate_grant(Grant {
            id: self.next_grant(),
            meta,
            purpose,
            writer: WriterId::HOLDERS,
            namespace,
            class: policy.slab_class(),
            least: 1,
            slot_size,
            slots,
            ttl,
            holders: chosen,
        }))
    }

    /// Decides the commit of a moved value, for which `valid_copies` holders have signed.
    pub(in crate::shard) fn validate_move(
        &self,
        namespace: NamespaceId,
        entry: &CommitEntry,
        from: SlotRef,
        valid_copies: usize,
    ) -> CommitOutcome {
        let Some((slab, value)) = self.current_at(namespace, &entry.key, from) else {
            return Err(CommitRefusal::NotCurrent { current: self.version(namespace, &entry.key) });
        };
        if !slab.records.get(&from.slot).is_some_and(|record| record.is_same_frame(entry)) {
            return Err(CommitRefusal::NotCurrent { current: self.version(namespace, &entry.key) });
        }
        if self.is_immovable(slab, value) {
            return Err(CommitRefusal::Pinned);
        }
        let needed = slab.copies(from.slot).max(1);
        if valid_copies < needed {
            let count = |number: usize| u8::try_from(number).unwrap_or(u8::MAX);
            return Err(CommitRefusal::NotEnoughHolders { needed: count(needed), attested: count(valid_copies) });
        }
        Ok(Committed::Applied)
    }

    /// Whether a pin forbids moving `value`. Moving it would free nothing, but a drain must move it all the same: the
    /// pins on a hot value overlap, and would never let it leave.
    pub(in crate::shard) fn is_immovable(&self, slab: &Slab, value: ValueRef) -> bool {
        let is_draining = || slab.grant.holders.iter().any(|holder| self.is_drained(holder.region.node));
        self.pins.holds(value) && !(self.supports(Feature::PinnedMoves) && is_draining())
    }

    /// The slab of the key's current value, if that value is stored at `from`.
    fn current_at(&self, namespace: NamespaceId, key: &Key, from: SlotRef) -> Option<(&Slab, ValueRef)> {
        let value = ValueRef::new(from.grant.sequence, from.slot);
        let slab = self.slabs.get(&value.grant()).filter(|slab| slab.grant.id == from.grant)?;
        (self.values.get(&ValueKey::new(namespace, key.clone())) == Some(&value)).then_some((slab, value))
    }

    /// The slot of the current value of `key`.
    #[must_use]
    pub fn place_of(&self, namespace: NamespaceId, key: &Key) -> Option<SlotRef> {
        let value = self.values.get(&ValueKey::new(namespace, key.clone()))?;
        Some(SlotRef { grant: self.slabs.get(&value.grant())?.grant.id, slot: value.slot })
    }

    /// The slots of a slab that hold current values.
    #[must_use]
    pub fn places_in(&self, grant: GrantId) -> Vec<SlotRef> {
        let known = self.slabs.get(&grant.sequence).filter(|slab| slab.grant.id == grant);
        known.into_iter().flat_map(|slab| slab.values()).map(|(slot, _)| SlotRef { grant, slot }).collect()
    }

    /// The value at `place`, if it is current and no pin forbids its move.
    pub(in crate::shard) fn movable(&self, place: SlotRef) -> Option<Resolved> {
        let value = ValueRef::new(place.grant.sequence, place.slot);
        let found = self.resolved(value)?;
        let (slab, value) = self.current_at(found.namespace, &found.key, place)?;
        (!self.is_immovable(slab, value) && !found.copies.is_empty()).then_some(found)
    }

    /// Plans one move grant for as many `values` as share a namespace, slot size and set of nodes.
    ///
    /// Targets are extents outside `excluded`, fullest first, so empty extents stay empty. Values on unresponsive
    /// nodes in `avoid` are skipped. Returns `None` if no value is current, unpinned and fits elsewhere.
    #[must_use]
    pub fn plan_move(
        &self,
        meta: NodeId,
        at: LogTime,
        values: &[SlotRef],
        excluded: &BTreeSet<ExtentId>,
        avoid: &BTreeSet<NodeId>,
    ) -> Option<PlannedMove> {
        let mut groups: BTreeMap<(NamespaceId, SlotSize, Vec<NodeId>), Vec<Movable>> = BTreeMap::new();
        for place in values.iter().copied() {
            let Some(mut found) = self.movable(place) else { continue };
            found.copies.sort_by_key(|copy| copy.region.node);
            let nodes: Vec<NodeId> = found.copies.iter().map(|copy| copy.region.node).collect();
            if !nodes.iter().any(|node| avoid.contains(node)) {
                let size = found.copies[0].slot_size;
                groups.entry((found.namespace, size, nodes)).or_default().push((place, found));
            }
        }
        groups.into_iter().find_map(|((namespace, slot_size, nodes), mut group)| {
            group.truncate(most_slots(slot_size, group.iter().map(|(_, found)| &found.key)));
            let (slots, holders) = self.placer().move_places(at, slot_size, group.len(), &nodes, excluded)?;
            group.truncate(slots.0 as usize);
            let requested = MoveRequest { namespace, slot_size, slots, ttl: GRANT_TTL_MAX };
            let command = ShardCommand::GrantMove { meta, asked: requested, holders };
            let (entries, from) = (0..).map(SlotIndex).zip(group).map(|(slot, it)| move_entry(slot, it)).unzip();
            Some(PlannedMove { command, entries, from })
        })
    }

    /// Chooses the next extent to compact.
    ///
    /// A node without a reclaimable extent needs compaction if its free space adds up to two extents, another shard
    /// needs an extent there, or fragmentation made an allocation fail. The chosen extent has the fewest live bytes
    /// among those with no open grant or pinned value whose contents fit in the node's other extents. On a large node,
    /// only some extents compete.
    #[must_use]
    pub fn sparse_extent(&self, request: &CompactionRequest) -> Option<Sparse> {
        sparse_extent(&self.slab_view(), self.live_slabs(), request)
    }
}

/// Implements [`Shard::sparse_extent`]. `live_slabs` are those whose grants are open or sealed.
fn sparse_extent<'a>(
    view: &SlabView<'_>,
    live_slabs: impl Iterator<Item = &'a Slab>,
    request: &CompactionRequest,
) -> Option<Sparse> {
    let CompactionRequest { wanted, reclaim_nodes, avoid, stuck, draining_extents } = request;
    let mut candidates: BTreeSet<(u64, ExtentId)> = BTreeSet::new();
    for (node, space) in view.memory.index.nodes().filter(|(node, _)| !avoid.contains(node)) {
        if !needs_extent(space, *wanted, reclaim_nodes.contains(&node)) {
            continue;
        }
        let excluded_free: u64 = view.memory.indexed_among(node, draining_extents).map(|held| held.free.total()).sum();
        // The extents with the longest free ranges are likely the emptiest. The lowest-numbered ones compete too,
        // which on a small node are all.
        let emptiest = space.longest_ranges().take(SPARSE_CHOICES / 2).map(|range| range.at.extent);
        let first = view.memory.extents.range(extents_of(node)).take(SPARSE_CHOICES / 2).map(|(extent, _)| *extent);
        for extent in emptiest.chain(first).filter(|extent| view.memory.is_up(*extent) && !stuck.contains(extent)) {
            let held = &view.memory.extents[&extent];
            let own_free = if draining_extents.contains(&extent) { 0 } else { held.free.total() };
            let live = held.live_bytes();
            if live > 0 && space.totals.free - excluded_free - own_free >= live {
                candidates.insert((live, extent));
            }
        }
    }
    let written: BTreeSet<ExtentId> = live_slabs.flat_map(|slab| slab.grant.holders.iter().map(Slab::extent)).collect();
    let mut movable = candidates.into_iter().filter(|(_, extent)| !written.contains(extent)).take(SPARSE_CHOICES);
    movable.find_map(|(live_bytes, extent)| Some(Sparse { extent, live_bytes, values: movable_in(view, extent)? }))
}

/// The values with a copy in `extent`, or `None` if a slab there has a pinned value.
fn movable_in(view: &SlabView<'_>, extent: ExtentId) -> Option<Vec<SlotRef>> {
    let mut values = Vec::new();
    for slab in view.occupancy.slabs_in(extent.region).map(|id| &view.slabs[&id]) {
        let Some(holder) = slab.grant.holders.iter().position(|it| Slab::extent(it) == extent) else { continue };
        if view.pins.holds_slab(slab.grant.id.sequence) {
            return None;
        }
        let copies = (0..).map(SlotIndex).zip(&slab.slots[holder]);
        let current = copies.filter(|(_, slot)| matches!(slot, Slot::Committed { .. }));
        values.extend(current.map(|(slot, _)| SlotRef { grant: slab.grant.id, slot }));
    }
    Some(values)
}

/// Whether compaction should empty an extent of this node. It need not if one is *reclaimable*: without live bytes.
fn needs_extent(space: &NodeSpace, wanted: Option<u64>, is_requested: bool) -> bool {
    let free = space.totals.free;
    let is_too_fragmented_for = |bytes: u64| free >= bytes && space.largest_range() < bytes;
    space.reclaimable.is_empty()
        && (is_requested || free >= 2 * space.largest_extent() || wanted.is_some_and(is_too_fragmented_for))
}

/// How many values with these keys fit in one move or load grant.
pub(in crate::shard) fn most_slots<'a>(slot_size: SlotSize, keys: impl Iterator<Item = &'a Key>) -> usize {
    most_slots_in(MOVE_BYTES_MAX, slot_size, keys)
}

/// Like [`most_slots`], for a slab of up to `bytes`.
pub(in crate::shard) fn most_slots_in<'a>(
    bytes: u64,
    slot_size: SlotSize,
    keys: impl Iterator<Item = &'a Key>,
) -> usize {
    let by_bytes = (bytes / u64::from(slot_size.0)).clamp(1, u64::from(SLOTS_PER_SLAB_MAX));
    let mut room = MOVE_ENTRIES_BYTES;
    let mut slots = 0;
    for key in keys.take(usize::try_from(by_bytes).unwrap_or(usize::MAX)) {
        let entry_bytes = MOVE_ENTRY_BYTES + key.as_bytes().len();
        if entry_bytes > room {
            break;
        }
        room -= entry_bytes;
        slots += 1;
    }
    slots
}

pub(in crate::shard) fn move_entry(slot: SlotIndex, (from, found): Movable) -> (CommitEntry, Vec<ResolvedCopy>) {
    let Resolved { key, version, kind, payload_bytes, payload_crc, copies, .. } = found;
    (CommitEntry { slot, key, version, kind, payload_bytes, payload_crc, mode: Mode::Move { from } }, copies)
}
