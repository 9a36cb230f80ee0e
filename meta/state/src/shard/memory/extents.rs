//! Applies the directory's feed and tracks the shard's extents. [`crate::lending`] plans lendings and returns.
//!
//! - *Epochs are monotonic*: a lend number must exceed every earlier one for its extent, and a region's incarnation
//!   never decreases.
//! - *Nothing leaks*: only an entirely free extent is returned, and it stays in [`Shard::returned`] until the feed
//!   confirms the return.

use super::{quarantine::Deadline, space::Extent};
use crate::{
    directory::{FeedChange, FeedSlice, Labels, RegionState, Standing},
    ids::{extents_in, extents_of, regions_of},
    lending::{NodeMemory, ShardMemory},
    shard::{
        DropRefusal, FeedRefusal, Shard, ValueKey,
        tier::Tier,
        writes::grants::{Row, Slab, Slot, SlotRelease},
    },
};
use quarry_wire::{
    grant::Class,
    ids::{ExtentId, FeedNumber, Generation, LendNumber, NodeId, Ordinal, RegionId, SlotIndex, WriterId},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// A slice of the feed ends once it has discarded this many slots, so that its entry is applied in milliseconds.
const VOIDED_SLOTS_MAX: u64 = 4096;

impl Shard {
    /// The start of `slice` that this shard should apply with one entry. A node's death discards all its regions, which
    /// would block every other call for too long.
    #[must_use]
    pub fn first_part(&self, mut slice: FeedSlice) -> FeedSlice {
        let mut slots = 0;
        for (index, entry) in slice.entries.iter().enumerate() {
            if let FeedChange::Region(state) = &entry.change {
                slots += self.occupancy.slots_in(state.region);
            }
            if slots >= VOIDED_SLOTS_MAX && index + 1 < slice.entries.len() {
                slice.to = entry.number;
                slice.entries.truncate(index + 1);
                break;
            }
        }
        slice
    }

    pub(in crate::shard) fn apply_feed(&mut self, slice: FeedSlice) -> Result<FeedNumber, FeedRefusal> {
        if slice.from > self.feed {
            return Err(FeedRefusal::Gap { position: self.feed, found: slice.from });
        }
        let mut last = slice.from;
        for number in slice.entries.iter().map(|entry| entry.number) {
            if number <= last || number > slice.to {
                return Err(FeedRefusal::OutOfOrder { found: number });
            }
            last = number;
        }
        for entry in slice.entries {
            if entry.number > self.feed {
                self.feed = entry.number;
                // Changes from an older generation describe memory that is no longer valid.
                if entry.number.0.generation >= self.generation {
                    self.follow(entry.number.0.generation, entry.change);
                }
            }
        }
        self.feed = self.feed.max(slice.to);
        Ok(self.feed)
    }

    fn follow(&mut self, generation: Generation, change: FeedChange) {
        match change {
            FeedChange::NewGeneration => self.begin_generation(generation),
            FeedChange::Namespace(namespace) => {
                let copies = namespace.policy.copies;
                self.follow_removal(namespace.id, None);
                // A new position tells the data nodes the name.
                if namespace.policy.slab_class() == Class::Durable && !self.namespaces.contains_key(&namespace.id) {
                    // Data nodes receive the names of namespaces with each new history position, so this makes one.
                    self.history.record_change();
                }
                // If the namespace wants more copies than before, its values need replenishing.
                if self.namespaces.insert(namespace.id, namespace).is_some_and(|old| old.policy.copies < copies) {
                    self.find_short_slabs();
                    self.losses.record();
                }
            }
            FeedChange::Region(region) => self.follow_region(region),
            FeedChange::Lent { extent, shard, lend, region_bytes } => {
                self.memory.follow_return(extent, lend);
                let seen = self.memory.lends_seen.get(&extent).copied().unwrap_or_default();
                if shard != self.id || lend <= seen {
                    return;
                }
                self.memory.lends_seen.insert(extent, lend);
                if self.memory.extents.contains_key(&extent) {
                    self.void(&BTreeSet::from([extent]));
                    self.memory.remove_extent(extent);
                }
                if let Some(held) = Extent::new(lend, extent.index, region_bytes) {
                    let node = extent.region.node;
                    if self.memory.wants.get(&node).is_some_and(|wanted| *wanted <= held.bytes) {
                        self.memory.wants.remove(&node);
                    }
                    self.memory.insert_extent(extent, held);
                }
            }
            FeedChange::Unlent { extent, lend } => self.memory.follow_return(extent, lend),
            FeedChange::Standing { node, standing, labels } => {
                if labels == Labels::default() {
                    self.memory.labels.remove(&node);
                } else {
                    self.memory.labels.insert(node, labels);
                }
                self.follow_journal_standing(node, standing);
                match standing {
                    Standing::Serving => self.memory.drained.remove(&node),
                    Standing::Draining | Standing::Stopping | Standing::Decommissioned => {
                        self.memory.drained.insert(node)
                    }
                };
            }
            FeedChange::Retired(node) => self.follow_retirement(node),
            FeedChange::Removal(namespace, phase) => {
                let id = namespace.id;
                self.namespaces.insert(id, namespace);
                self.follow_removal(id, Some(phase));
            }
        }
    }

    fn follow_region(&mut self, state: RegionState) {
        let held = self.memory.regions.get(&state.region);
        if held.is_some_and(|held| state.incarnation < held.incarnation) {
            return;
        }
        let same_incarnation = held.is_some_and(|held| held.incarnation == state.incarnation);
        self.memory.set_region(state);
        if !same_incarnation {
            self.doubt_journal(state.region.node);
            let own = self.memory.extents.range(extents_in(state.region)).map(|(extent, _)| *extent).collect();
            self.void(&own);
        }
    }

    /// Invalidates a retired node's memory, because the feed may have skipped its death. Keeps the lend numbers and
    /// incarnations seen so far.
    fn follow_retirement(&mut self, node: NodeId) {
        self.discard(&self.memory.extents.range(extents_of(node)).map(|(extent, _)| *extent).collect());
        self.memory.returned.retain(|extent, _| extent.region.node != node);
        for region in Vec::from_iter(self.memory.regions.range(regions_of(node)).map(|(_, region)| *region)) {
            // A zero length stops the planner from waiting for this memory.
            self.memory.set_region(RegionState { up: false, bytes: 0, ..region });
        }
        self.abandon_journal(node);
        self.memory.drained.remove(&node);
        self.memory.labels.remove(&node);
        self.memory.wants.remove(&node);
    }

    /// Invalidates all extents, slots, grants and copies in memory and in the disk tier. Keeps durable values and request outcomes.
    fn begin_generation(&mut self, generation: Generation) {
        self.generation = generation;
        self.drop_pins();
        self.tier = Tier::default();
        self.discard(&self.memory.extents.keys().copied().collect());
        self.memory.returned.clear();
        self.memory.wants.clear();
        for region in Vec::from_iter(self.memory.regions.values().copied()) {
            self.memory.set_region(RegionState { up: false, ..region });
        }
        self.begin_object_generation();
        self.history.begin_generation();
    }

    /// Gives up `extents` with their contents.
    fn discard(&mut self, extents: &BTreeSet<ExtentId>) {
        self.void(extents);
        for extent in extents {
            self.memory.remove_extent(*extent);
        }
    }

    /// Discards the contents of `extents`: frees their slots immediately and removes keys that have no other copy.
    fn void(&mut self, extents: &BTreeSet<ExtentId>) {
        let mut touched = BTreeSet::new();
        let mut leaving: Vec<(Ordinal, usize)> = Vec::new();
        let regions: BTreeSet<RegionId> = extents.iter().map(|extent| extent.region).collect();
        for id in &BTreeSet::from_iter(regions.into_iter().flat_map(|region| self.occupancy.slabs_in(region))) {
            let slab = &self.slabs[id];
            for (holder, at) in slab.grant.holders.iter().enumerate() {
                // An extent has one lending at a time, so its live slots need no lend number check.
                if extents.contains(&Slab::extent(at)) && slab.slots[holder].iter().any(|slot| *slot != Slot::Gone) {
                    leaving.push((*id, holder));
                }
            }
        }
        for (id, holder) in leaving {
            touched.insert(id);
            for slot in (0..self.slabs[&id].grant.slots.0).map(SlotIndex) {
                let was = self.slabs[&id].slot(holder, slot);
                self.release_slot(id, holder, slot, SlotRelease::Void);
                if matches!(was, Some(Slot::Committed { .. })) {
                    self.drop_value_without_copy(id, slot);
                }
            }
        }
        for extent in extents {
            if let Some(mut held) = self.memory.remove_extent(*extent) {
                for (start, range) in &held.quarantined {
                    self.deadlines.remove(&(range.until, Deadline::Free(*extent, *start)));
                }
                held.void();
                self.memory.insert_extent(*extent, held);
                // Lanes do not outlive their region's incarnation.
                self.memory.warm.forget(*extent);
            }
        }
        for id in touched {
            self.settle(id);
            self.note_short_values(id);
        }
    }

    pub(in crate::shard) fn drop_value_without_copy(&mut self, id: Ordinal, slot: SlotIndex) {
        let slab = &self.slabs[&id];
        let committed = |at: &Row| matches!(at.get(slot.0 as usize), Some(Slot::Committed { .. }));
        if slab.slots.iter().any(committed) {
            return;
        }
        if let Some(record) = slab.records.get(&slot) {
            self.values.remove(&ValueKey::new(slab.grant.namespace, record.key.clone()));
            // Holders at which the slot is still granted must not add a copy later.
            self.quarantine_slot(id, slot);
        }
    }

    pub(in crate::shard) fn drop_extent(&mut self, extent: ExtentId, lend: LendNumber) -> Result<(), DropRefusal> {
        let held = self.memory.extents.get(&extent).filter(|held| held.lend == lend);
        let Some(held) = held else {
            if self.memory.returned.get(&extent) == Some(&lend) {
                return Ok(());
            }
            let held = self.memory.extents.get(&extent).map(|held| held.lend);
            return Err(DropRefusal::NotHeld { extent, held, found: lend });
        };
        if !held.is_all_free() {
            return Err(DropRefusal::InUse { extent, free: held.free.total(), bytes: held.bytes });
        }
        self.memory.remove_extent(extent);
        self.memory.warm.forget(extent);
        self.memory.returned.insert(extent, lend);
        Ok(())
    }

    /// Returns that the feed has not confirmed yet. The leader keeps resending them to the directory.
    pub fn returned(&self) -> impl Iterator<Item = (ExtentId, LendNumber)> {
        self.memory.returned.iter().map(|(extent, lend)| (*extent, *lend))
    }

    /// The lend number of `extent`, if this shard holds it.
    #[must_use]
    pub fn held(&self, extent: ExtentId) -> Option<LendNumber> {
        self.memory.extents.get(&extent).map(|held| held.lend)
    }

    /// The bytes of `extent`, if it is held.
    #[must_use]
    pub fn bytes_of(&self, extent: ExtentId) -> Option<u64> {
        self.memory.extents.get(&extent).map(|held| held.bytes)
    }

    /// The entirely free extents, which can be dropped. Visits all extents.
    pub fn idle_extents(&self) -> impl Iterator<Item = (ExtentId, LendNumber)> {
        self.memory.extents.iter().filter(|(_, held)| held.is_all_free()).map(|(extent, held)| (*extent, held.lend))
    }

    /// The allocatable extents of `node` that are entirely free or quarantined and have at least `least` bytes, in the
    /// reverse of the order in which the planner uses them.
    pub fn reclaimable_on(&self, node: NodeId, least: u64) -> impl Iterator<Item = ExtentId> {
        let all = self.memory.open_space(node).into_iter().flat_map(|space| space.reclaimable.descending());
        all.take_while(move |(bytes, _)| *bytes >= least).map(|(_, extent)| *extent)
    }

    /// The lend number of `extent`, if it is held and entirely free, and so can be dropped.
    #[must_use]
    pub fn idle(&self, extent: ExtentId) -> Option<LendNumber> {
        self.memory.extents.get(&extent).filter(|held| held.is_all_free()).map(|held| held.lend)
    }

    /// The highest lend number ever seen for `extent`.
    #[must_use]
    pub fn seen(&self, extent: ExtentId) -> Option<LendNumber> {
        self.memory.lends_seen.get(&extent).copied()
    }

    /// The entirely free extents of down regions or drained nodes. They are unusable and should be returned.
    pub fn dead_extents(&self) -> impl Iterator<Item = (ExtentId, LendNumber)> {
        let closed = self
            .memory
            .index
            .regions
            .iter()
            .filter(|(region, totals)| totals.free > 0 && !self.memory.is_open(**region));
        let extents = closed.flat_map(|(region, _)| self.memory.extents.range(extents_in(*region)));
        extents.filter(|(_, held)| held.is_all_free()).map(|(extent, held)| (*extent, held.lend))
    }

    /// Whether an allocation failure of at least `bytes` is recorded for `node`.
    #[must_use]
    pub fn wants(&self, node: NodeId, bytes: u64) -> bool {
        self.memory.wants.get(&node).is_some_and(|wanted| *wanted >= bytes)
    }

    /// This shard's memory and demand on every node.
    #[must_use]
    pub fn memory(&self) -> ShardMemory {
        let mut nodes: BTreeMap<NodeId, NodeMemory> = BTreeMap::new();
        for (node, space) in self.memory.open_nodes().filter(|(_, space)| space.totals.extents > 0) {
            let held = NodeMemory {
                extents: space.totals.extents,
                bytes: space.totals.lent,
                largest: space.largest_extent(),
                room: space.totals.free + space.totals.quarantined,
                reclaimable: u32::try_from(space.reclaimable.len()).unwrap_or(u32::MAX),
                reclaimable_largest: space.reclaimable.last().map_or(0, |(bytes, _)| *bytes),
                wanted: None,
            };
            nodes.insert(node, held);
        }
        for (node, bytes) in &self.memory.wants {
            // Ignore demand that fits by now: its writer may have allocated elsewhere or left.
            if !self.has_place_on(*node, *bytes, &BTreeSet::new()) {
                nodes.entry(*node).or_default().wanted = Some(*bytes);
            }
        }
        let has_grants = !self.writers.is_empty();
        let is_written = self.is_written();
        let is_evicting = self.is_evicting();
        ShardMemory {
            shard: self.id,
            generation: self.generation,
            nodes: Arc::new(nodes),
            has_grants,
            is_written,
            is_evicting,
        }
    }

    /// Whether any writer has an open grant.
    #[must_use]
    pub fn is_written(&self) -> bool {
        self.writers.range(..).any(|(writer, _)| *writer != WriterId::HOLDERS)
    }
}
