//! Finds free memory on one node, at a cost that does not depend on the node's size.

use super::{
    index::{FreeRange, NodeSpace},
    space::Extent,
};
use crate::{
    ids::extents_of,
    shard::{Proposed, Shard},
};
use quarry_wire::{
    ids::{ExtentId, ExtentIndex, NodeId, RegionId, RegionIndex},
    units::{LogTime, Offset},
};
use std::collections::BTreeSet;

/// A choice considers this many of the shortest ranges that fit. Preferring them keeps empty extents empty.
const CHOICES: usize = 32;

/// The free ranges of one node, as one planner sees them.
pub(in crate::shard) struct Vacancy<'a, F> {
    pub(in crate::shard) space: &'a NodeSpace,
    /// Whether the index's ranges of this extent may be used.
    pub(in crate::shard) is_usable: F,
    /// Further ranges, in extents that are not usable in that sense.
    pub(in crate::shard) others: Vec<FreeRange>,
}

impl<F: Fn(ExtentId) -> bool> Vacancy<'_, F> {
    /// Up to `count` of the shortest ranges for `bytes`, and all of the others that fit.
    fn shortest(&self, bytes: u64, count: usize) -> impl Iterator<Item = FreeRange> {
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

impl Shard {
    /// The place for `bytes` with the lowest `rank`. A warm one is chosen only if the node has no other (`warm.rs`).
    pub(in crate::shard) fn cold_fit<R: Ord>(
        &self,
        vacancy: &Vacancy<'_, impl Fn(ExtentId) -> bool>,
        bytes: u64,
        at: LogTime,
        rank: impl Fn(Proposed) -> R,
    ) -> Option<Proposed> {
        let mut choices: Vec<FreeRange> = vacancy.shortest(bytes, CHOICES).collect();
        choices.sort_by_cached_key(|range| rank(range.at));
        let first = choices.first()?.at;
        let cold = |range: FreeRange| {
            let base = self.warm.cold_fit(range.at.extent, (range.at.base.0, range.bytes), bytes, at)?;
            Some(Proposed { base: Offset(base), ..range.at })
        };
        let elsewhere = || {
            let pivot = pivot(vacancy.space.longest_ranges().next()?, self.sequence_last);
            let before = vacancy.space.ranges_for(bytes).take_while(|range| *range < pivot);
            let all = vacancy.space.ranges_from(pivot).chain(before);
            all.filter(|range| range.bytes >= bytes && (vacancy.is_usable)(range.at.extent)).find_map(cold)
        };
        choices.into_iter().find_map(cold).or_else(elsewhere).or(Some(first))
    }

    /// Whether a slot of `bytes` fits on `node`, outside `draining_extents`.
    #[must_use]
    pub fn has_place_on(&self, node: NodeId, bytes: u64, draining_extents: &BTreeSet<ExtentId>) -> bool {
        let space = self.open_space(node).filter(|space| space.largest_range() >= bytes);
        space.is_some_and(|space| space.ranges_for(bytes).any(|range| !draining_extents.contains(&range.at.extent)))
    }

    /// The members of `extents` with space for a slot of `bytes`.
    pub fn with_place(&self, extents: &BTreeSet<ExtentId>, bytes: u64) -> impl Iterator<Item = ExtentId> {
        let held = extents.iter().filter_map(|extent| Some((*extent, self.extents.get(extent)?)));
        held.filter(move |(_, held)| held.free.first_fit(bytes).is_some()).map(|(extent, _)| extent)
    }

    /// The usable nodes outside `avoid` where a slot of `bytes` does not fit now but would fit in a new extent.
    #[must_use]
    pub fn lacks_place(&self, bytes: u64, avoid: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let full = self.open_nodes().filter(|(_, it)| it.largest_range() < bytes && bytes <= it.extent_bytes_max);
        full.map(|(node, _)| node).filter(|node| !avoid.contains(node)).collect()
    }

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
        self.resting_on(node, draining).filter(is_released).map(gain).sum()
    }

    /// The extents of `node` outside `draining` that have ranges in quarantine.
    pub(in crate::shard) fn resting_on(
        &self,
        node: NodeId,
        draining: &BTreeSet<ExtentId>,
    ) -> impl Iterator<Item = &Extent> {
        let resting = self.index.node(node).into_iter().flat_map(|space| space.resting.keys());
        resting.filter(|id| !draining.contains(id)).map(|id| &self.extents[id])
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

/// Where a search among the longest ranges begins. It differs from grant to grant, because the ranges that were used
/// last are the warm ones, and a search from a fixed place would pass all of them each time.
fn pivot(last: FreeRange, grant: u64) -> FreeRange {
    let mixed = grant.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let up_to = |last: u32, random: u64| u32::try_from(random % (u64::from(last) + 1)).expect("it is at most `last`");
    let ExtentId { region, index } = last.at.extent;
    let region = RegionId { index: RegionIndex(up_to(region.index.0, mixed >> 48)), ..region };
    FreeRange::new(ExtentId { region, index: ExtentIndex(up_to(index.0, mixed >> 32)) }, (0, last.bytes))
}
