//! Finds free memory on one node, at a cost that does not depend on the node's size.
//!
//! `draining` names extents that the shard is emptying to return them, and not draining nodes.

use super::{
    holdings::Memory,
    index::{FreeRange, NodeSpace},
    space::Extent,
};
use crate::{
    ids::extents_of,
    shard::{Proposed, Shard},
};
use quarry_wire::{
    ids::{ExtentId, NodeId},
    units::LogTime,
};
use std::collections::BTreeSet;

/// The free ranges of one node, as one planner sees them.
pub(in crate::shard) struct Vacancy<'a, F> {
    pub(in crate::shard) space: &'a NodeSpace,
    /// Whether the index's ranges of this extent may be used.
    pub(in crate::shard) is_usable: F,
    /// The ranges that planned grants have left of their extents. The index does not know those grants yet, so
    /// `is_usable` rejects their extents.
    pub(in crate::shard) others: Vec<FreeRange>,
}

impl<F: Fn(ExtentId) -> bool> Vacancy<'_, F> {
    /// Up to `count` of the shortest ranges for `bytes`, and all of the others that fit.
    pub(super) fn shortest(&self, bytes: u64, count: usize) -> impl Iterator<Item = FreeRange> {
        let indexed = self.space.ranges_for(bytes).filter(|range| (self.is_usable)(range.at.extent)).take(count);
        indexed.chain(self.others.iter().copied().filter(move |range| range.bytes >= bytes))
    }

    /// The shortest range that `bytes` fit into.
    pub(in crate::shard) fn best_fit(&self, bytes: u64) -> Option<Proposed> {
        self.shortest(bytes, 1).min().map(|range| range.at)
    }

    /// The length of the longest range.
    pub(in crate::shard) fn longest(&self) -> u64 {
        let indexed = self.space.longest_ranges().find(|range| (self.is_usable)(range.at.extent));
        self.others.iter().chain(&indexed).map(|range| range.bytes).max().unwrap_or(0)
    }
}

impl Memory {
    /// The space of `node`, if new slabs may be allocated there.
    pub(in crate::shard) fn open_space(&self, node: NodeId) -> Option<&NodeSpace> {
        if self.drained.contains(&node) { None } else { self.index.node(node) }
    }

    /// The nodes on which new slabs may be allocated.
    pub(in crate::shard) fn open_nodes(&self) -> impl Iterator<Item = (NodeId, &NodeSpace)> {
        self.index.nodes().filter(|(node, _)| !self.drained.contains(node))
    }

    /// The free bytes of `node` outside `draining` that whole slots can use. The count may stop at `enough`.
    pub(in crate::shard) fn slot_bytes_now(
        &self,
        node: NodeId,
        slot: u64,
        draining: &BTreeSet<ExtentId>,
        enough: u64,
    ) -> u64 {
        let excluded: u64 = self.indexed_among(node, draining).map(|held| held.free.slot_bytes(slot)).sum();
        self.index.node(node).map_or(0, |space| space.slot_bytes(slot, enough.saturating_add(excluded)) - excluded)
    }

    /// What [`Self::slot_bytes_now`] gains from the quarantines that end by `time`.
    pub(in crate::shard) fn slot_bytes_gained(
        &self,
        node: NodeId,
        slot: u64,
        draining: &BTreeSet<ExtentId>,
        time: LogTime,
    ) -> u64 {
        let gain = |held: &Extent| held.free_by(time).slot_bytes(slot) - held.free.slot_bytes(slot);
        let is_released = |held: &&Extent| held.quarantined.values().any(|range| range.until <= time);
        self.quarantined_on(node, draining).filter(is_released).map(gain).sum()
    }

    /// The extents of `node` outside `draining` that have ranges in quarantine.
    pub(in crate::shard) fn quarantined_on(
        &self,
        node: NodeId,
        draining: &BTreeSet<ExtentId>,
    ) -> impl Iterator<Item = &Extent> {
        let quarantined = self.index.node(node).into_iter().flat_map(|space| space.quarantined.keys());
        quarantined.filter(|id| !draining.contains(id)).map(|id| &self.extents[id])
    }

    /// The members of `extents` that the index of `node` counts.
    pub(in crate::shard) fn indexed_among<'a>(
        &'a self,
        node: NodeId,
        extents: &'a BTreeSet<ExtentId>,
    ) -> impl Iterator<Item = &'a Extent> {
        extents.range(extents_of(node)).filter(|id| self.is_up(**id)).filter_map(|id| self.extents.get(id))
    }
}

impl Shard {
    /// Whether a slot of `bytes` fits on `node`, outside `draining_extents`.
    #[must_use]
    pub fn has_place_on(&self, node: NodeId, bytes: u64, draining_extents: &BTreeSet<ExtentId>) -> bool {
        let space = self.memory.open_space(node).filter(|space| space.largest_range() >= bytes);
        space.is_some_and(|space| space.ranges_for(bytes).any(|range| !draining_extents.contains(&range.at.extent)))
    }

    /// The members of `extents` with space for a slot of `bytes`.
    pub fn with_place(&self, extents: &BTreeSet<ExtentId>, bytes: u64) -> impl Iterator<Item = ExtentId> {
        let held = extents.iter().filter_map(|extent| Some((*extent, self.memory.extents.get(extent)?)));
        held.filter(move |(_, held)| held.free.first_fit(bytes).is_some()).map(|(extent, _)| extent)
    }

    /// The usable nodes outside `avoid` where a slot of `bytes` does not fit now but would fit in a new extent.
    #[must_use]
    pub fn lacks_place(&self, bytes: u64, avoid: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let full =
            self.memory.open_nodes().filter(|(_, it)| it.largest_range() < bytes && bytes <= it.extent_bytes_max);
        full.map(|(node, _)| node).filter(|node| !avoid.contains(node)).collect()
    }
}
