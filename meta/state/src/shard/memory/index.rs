//! The index of the shard's extents: totals per region and node, and each node's free ranges by length.
//!
//! It lets planners work on a node without visiting its extents (decision 0073). All changes of extents and regions go
//! through this module. Snapshots omit the index, and `check` compares it with a rebuilt one.

use super::{
    holdings::Memory,
    space::{Extent, QuarantinedRange},
};
use crate::{
    cow_arc::CowArc,
    directory::RegionState,
    ids::{extents_in, extents_of, regions_of},
    ordered::{Map, Set},
    shard::Proposed,
};
use quarry_wire::{
    ids::{ExtentId, NodeId, RegionId},
    limits::extent_bytes,
    units::Offset,
};
use std::collections::BTreeMap;

/// A free range. Shorter ones sort first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(in crate::shard) struct FreeRange {
    pub(in crate::shard) bytes: u64,
    pub(in crate::shard) at: Proposed,
}

impl FreeRange {
    pub(in crate::shard) const fn new(extent: ExtentId, (start, bytes): (u64, u64)) -> Self {
        Self { bytes, at: Proposed { extent, base: Offset(start) } }
    }
}

/// Sums over some extents.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(in crate::shard) struct Totals {
    pub(in crate::shard) extents: u32,
    pub(in crate::shard) lent: u64,
    pub(in crate::shard) free: u64,
    pub(in crate::shard) quarantined: u64,
}

impl Totals {
    fn of(held: &Extent) -> Self {
        Self { extents: 1, lent: held.bytes, free: held.free.total(), quarantined: held.quarantined_bytes() }
    }

    const fn replace(&mut self, old: Self, new: Self) {
        self.extents = self.extents + new.extents - old.extents;
        self.lent = self.lent + new.lent - old.lent;
        self.free = self.free + new.free - old.free;
        self.quarantined = self.quarantined + new.quarantined - old.quarantined;
    }
}

/// The regions of one node that are up, and the shard's extents in them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(in crate::shard) struct NodeSpace {
    /// The bytes of the regions, lent or not.
    pub(in crate::shard) capacity: u64,
    /// The size of the largest extent of the regions, lent or not.
    pub(in crate::shard) extent_bytes_max: u64,
    pub(in crate::shard) totals: Totals,
    /// The number of extents of each size.
    sizes: BTreeMap<u64, u32>,
    ranges: Set<FreeRange>,
    /// The extents that have ranges in quarantine, with the bytes of those.
    pub(in crate::shard) quarantined: Map<ExtentId, u64>,
    /// The extents without live bytes, by size.
    pub(in crate::shard) reclaimable: Set<(u64, ExtentId)>,
}

impl NodeSpace {
    /// The size of the largest extent that the shard holds.
    pub(in crate::shard) fn largest_extent(&self) -> u64 {
        self.sizes.last_key_value().map_or(0, |(bytes, _)| *bytes)
    }

    pub(in crate::shard) fn largest_range(&self) -> u64 {
        self.ranges.last().map_or(0, |range| range.bytes)
    }

    /// The free ranges, longest first.
    pub(in crate::shard) fn longest_ranges(&self) -> impl Iterator<Item = FreeRange> {
        self.ranges.descending().copied()
    }

    /// The free ranges of at least `bytes`, shortest first.
    pub(in crate::shard) fn ranges_for(&self, bytes: u64) -> impl Iterator<Item = FreeRange> {
        self.ranges_from(FreeRange::new(*extents_of(NodeId(0)).start(), (0, bytes)))
    }

    pub(in crate::shard) fn ranges_from(&self, first: FreeRange) -> impl Iterator<Item = FreeRange> {
        self.ranges.range(first..).copied()
    }

    /// The free bytes that whole slots can use. The count may stop once it has reached `enough`.
    pub(in crate::shard) fn slot_bytes(&self, slot: u64, enough: u64) -> u64 {
        // Each range wastes less than one slot. This lower bound often saves the visit of all ranges.
        let mut usable = self.totals.free.saturating_sub((slot - 1).saturating_mul(self.ranges.len() as u64));
        if usable < enough {
            usable = self.ranges_for(slot).map(|range| range.bytes / slot * slot).sum();
        }
        usable
    }

    fn add(&mut self, id: ExtentId, held: &Extent) {
        let totals = Totals::of(held);
        self.totals.replace(Totals::default(), totals);
        *self.sizes.entry(held.bytes).or_default() += 1;
        self.ranges.extend(held.free.iter().map(|range| FreeRange::new(id, range)));
        if totals.quarantined > 0 {
            self.quarantined.insert(id, totals.quarantined);
        }
        if totals.free + totals.quarantined == held.bytes {
            self.reclaimable.insert((held.bytes, id));
        }
    }

    fn remove(&mut self, id: ExtentId, held: &Extent) {
        self.totals.replace(Totals::of(held), Totals::default());
        let count = self.sizes.get_mut(&held.bytes).expect("the index has every extent of a region that is up");
        *count -= 1;
        if *count == 0 {
            self.sizes.remove(&held.bytes);
        }
        held.free.iter().for_each(|range| self.ranges.remove(&FreeRange::new(id, range)));
        self.quarantined.remove(&id);
        self.reclaimable.remove(&(held.bytes, id));
    }
}

/// A change within one extent.
#[derive(Default)]
struct Change {
    /// The `(start, bytes)` of the free ranges that ended, and of those that began. Empty ones do not count.
    ended: [(u64, u64); 2],
    begun: [(u64, u64); 2],
    quarantined: u64,
    released: u64,
}

/// See the [module](self).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(in crate::shard) struct SpaceIndex {
    /// The regions in which the shard holds an extent, up or down.
    pub(in crate::shard) regions: Map<RegionId, Totals>,
    /// The nodes that have a region that is up.
    nodes: BTreeMap<NodeId, CowArc<NodeSpace>>,
}

impl SpaceIndex {
    pub(in crate::shard) fn node(&self, node: NodeId) -> Option<&NodeSpace> {
        self.nodes.get(&node).map(|space| &**space)
    }

    pub(in crate::shard) fn nodes(&self) -> impl Iterator<Item = (NodeId, &NodeSpace)> {
        self.nodes.iter().map(|(node, space)| (*node, &**space))
    }

    fn node_mut(&mut self, region: RegionId) -> &mut NodeSpace {
        self.nodes.get_mut(&region.node).expect("the index has the node of every region that is up")
    }

    fn count(&mut self, region: RegionId, old: Totals, new: Totals) {
        let totals = self.regions.or_default(region);
        totals.replace(old, new);
        if totals.extents == 0 {
            self.regions.remove(&region);
        }
    }
}

impl Memory {
    /// Records a region's state. The caller discards the contents of an incarnation that has ended.
    pub(in crate::shard) fn set_region(&mut self, state: RegionState) {
        let region = state.region;
        let node = state.region.node;
        let was_up = self.regions.insert(region, state).is_some_and(|old| old.up);
        if !was_up && !state.up {
            return;
        }
        let space = &mut **self.index.nodes.entry(node).or_insert_with(|| CowArc::new(NodeSpace::default()));
        if was_up != state.up {
            for (id, held) in self.extents.range(extents_in(region)) {
                if state.up { space.add(*id, held) } else { space.remove(*id, held) }
            }
        }
        let lengths = || self.regions.range(regions_of(node)).filter(|(_, it)| it.up).map(|(_, it)| it.bytes);
        space.capacity = lengths().sum();
        match lengths().map(extent_bytes).max() {
            Some(bytes) => space.extent_bytes_max = bytes,
            None => drop(self.index.nodes.remove(&node)),
        }
    }

    pub(in crate::shard) fn insert_extent(&mut self, id: ExtentId, held: Extent) {
        self.index_extent(id, &held);
        assert!(self.extents.insert(id, held).is_none(), "an extent is held under one lending");
    }

    fn index_extent(&mut self, id: ExtentId, held: &Extent) {
        self.index.count(id.region, Totals::default(), Totals::of(held));
        if self.is_up(id) {
            self.index.node_mut(id.region).add(id, held);
        }
    }

    pub(in crate::shard) fn remove_extent(&mut self, id: ExtentId) -> Option<Extent> {
        let held = self.extents.remove(&id)?;
        self.index.count(id.region, Totals::of(&held), Totals::default());
        if self.is_up(id) {
            self.index.node_mut(id.region).remove(id, &held);
        }
        Some(held)
    }

    /// Allocates a range.
    ///
    /// # Panics
    /// If it is not free, which would violate *Fresh space*.
    pub(in crate::shard) fn take_free(&mut self, id: ExtentId, start: u64, bytes: u64) {
        let free = &mut self.extents.get_mut(&id).expect("the grant's locations were validated").free;
        let run = free.run(start).unwrap_or_default();
        assert!(free.take(start, bytes), "Fresh space: the grant's locations were validated as free");
        self.index_change(id, &Change { ended: [run, (0, 0)], begun: beside(run, start, bytes), ..Change::default() });
    }

    /// Frees a range that was live.
    pub(in crate::shard) fn put_free(&mut self, id: ExtentId, start: u64, bytes: u64) {
        let change = self.free_range(id, start, bytes);
        self.index_change(id, &change);
    }

    /// Frees the quarantined range at `start`.
    pub(in crate::shard) fn release_quarantined(&mut self, id: ExtentId, start: u64) {
        let held = self.extents.get_mut(&id).expect("an extent with quarantined memory is not dropped");
        let range = held.quarantined.remove(&start).expect("a Free deadline refers to a quarantined range");
        let change = Change { released: range.bytes, ..self.free_range(id, start, range.bytes) };
        self.index_change(id, &change);
    }

    /// Records `range`, which has `new_bytes` that were live. It replaces the quarantined ranges that it has absorbed.
    pub(in crate::shard) fn put_quarantined(
        &mut self,
        id: ExtentId,
        start: u64,
        range: QuarantinedRange,
        new_bytes: u64,
    ) {
        let held = self.extents.get_mut(&id).expect("the shard holds the extent of a live slot");
        let absorbed = held.quarantined.at_or_after(&(start + 1)).map(|(at, _)| *at);
        if let Some(at) = absorbed.filter(|at| *at < start + range.bytes) {
            held.quarantined.remove(&at);
        }
        held.quarantined.insert(start, range);
        self.index_change(id, &Change { quarantined: new_bytes, ..Change::default() });
    }

    fn free_range(&mut self, id: ExtentId, start: u64, bytes: u64) -> Change {
        let free = &mut self.extents.get_mut(&id).expect("the shard holds the extent of a live slot").free;
        free.put(start, bytes);
        let run = free.run(start).expect("the range was just added");
        Change { ended: beside(run, start, bytes), begun: [run, (0, 0)], ..Change::default() }
    }

    fn index_change(&mut self, id: ExtentId, change: &Change) {
        let sum = |ranges: [(u64, u64); 2]| ranges[0].1 + ranges[1].1;
        let old = Totals { free: sum(change.ended), quarantined: change.released, ..Totals::default() };
        let new = Totals { free: sum(change.begun), quarantined: change.quarantined, ..Totals::default() };
        self.index.count(id.region, old, new);
        if !self.is_up(id) {
            return;
        }
        let held = &self.extents[&id];
        let space = self.index.node_mut(id.region);
        space.totals.replace(old, new);
        let ranges =
            |ranges: [(u64, u64); 2]| ranges.into_iter().filter(|it| it.1 > 0).map(|it| FreeRange::new(id, it));
        ranges(change.ended).for_each(|range| space.ranges.remove(&range));
        space.ranges.extend(ranges(change.begun));
        let quarantined = space.quarantined.get(&id).copied().unwrap_or(0) + new.quarantined - old.quarantined;
        if quarantined > 0 {
            space.quarantined.insert(id, quarantined);
        } else if old.quarantined > 0 {
            space.quarantined.remove(&id);
        }
        // An extent is reclaimable while all of it is free or quarantined. The second test is whether it was before.
        let unused = held.free.total() + quarantined;
        if unused == held.bytes {
            space.reclaimable.insert((held.bytes, id));
        } else if unused + old.free + old.quarantined == held.bytes + new.free + new.quarantined {
            space.reclaimable.remove(&(held.bytes, id));
        }
    }

    /// Recomputes the index from the regions and extents.
    pub(in crate::shard) fn index_of_state(&self) -> SpaceIndex {
        let mut rebuilt = Self::default();
        self.regions.values().for_each(|region| rebuilt.set_region(*region));
        self.extents.iter().for_each(|(id, held)| rebuilt.index_extent(*id, held));
        rebuilt.index
    }
}

/// The parts of `run` before and after the range at `start`.
const fn beside((from, length): (u64, u64), start: u64, bytes: u64) -> [(u64, u64); 2] {
    [(from, start - from), (start + bytes, from + length - start - bytes)]
}
