//! Chooses where a new slab lies on given nodes. The planners of grants, moves and loads call it once they have chosen
//! those nodes. It reserves nothing: apply validates each proposed place.
//!
//! A place is *cold* here if it overlaps no warm range, so that a grant there closes no writer's lane.

use super::{fit::Vacancy, holdings::Memory, index::FreeRange};
use crate::shard::{Proposed, Room, Shard, durable::LoadLimits, eviction::victims::HEADROOM_SLOTS};
use quarry_wire::{
    ids::{ExtentId, ExtentIndex, NodeId, RegionId, RegionIndex},
    units::{LogTime, Offset, SlotCount, SlotSize},
};
use std::collections::BTreeSet;

/// A choice considers this many of the shortest ranges that fit. Preferring them keeps empty extents empty.
const CHOICES: usize = 32;

/// The part of a shard that decides a slab's place.
#[derive(Clone, Copy)]
pub(in crate::shard) struct Placer<'a> {
    memory: &'a Memory,
    /// The sequence number of the last grant, which varies the start of a search.
    sequence_last: u64,
}

impl Shard {
    pub(in crate::shard) const fn placer(&self) -> Placer<'_> {
        Placer { memory: &self.memory, sequence_last: self.sequence_last }
    }
}

impl Placer<'_> {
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
            let base = self.memory.warm.cold_fit(range.at.extent, (range.at.base.0, range.bytes), bytes, at)?;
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

    /// Finds space for up to `most` slots on every node, halving the count until it fits.
    pub(in crate::shard) fn move_places(
        &self,
        at: LogTime,
        slot_size: SlotSize,
        most: usize,
        nodes: &[NodeId],
        excluded: &BTreeSet<ExtentId>,
    ) -> Option<(SlotCount, Vec<Proposed>)> {
        let mut slots = u32::try_from(most).ok()?;
        while slots > 0 {
            let bytes = u64::from(slots) * u64::from(slot_size.0);
            let holders: Option<Vec<Proposed>> =
                nodes.iter().map(|node| self.move_place(at, bytes, *node, excluded)).collect();
            if let Some(holders) = holders {
                return Some((SlotCount(slots), holders));
            }
            slots /= 2;
        }
        None
    }

    /// A place for `bytes` on `node`. It prefers the fullest extent, so that empty ones stay empty.
    fn move_place(&self, at: LogTime, bytes: u64, node: NodeId, excluded: &BTreeSet<ExtentId>) -> Option<Proposed> {
        let is_usable = |extent| !excluded.contains(&extent);
        let vacancy = Vacancy { space: self.memory.index.node(node)?, is_usable, others: Vec::new() };
        self.cold_fit(&vacancy, bytes, at, |place| (self.memory.extents[&place.extent].free.total(), place))
    }

    /// Finds space for up to `most` slots on a node, outside the writers' reserve.
    pub(in crate::shard) fn place_load(
        &self,
        at: LogTime,
        node: NodeId,
        room: Room,
        slot_size: SlotSize,
        most: usize,
        limits: &LoadLimits,
    ) -> Option<(SlotCount, Proposed)> {
        let slots_in = |thousandths| room.part(thousandths).div_ceil(slot_size.0.into());
        let reserved = slots_in(limits.reserve).max(slots_in(limits.reserve_max).min(HEADROOM_SLOTS / 2));
        let fitting = usize::try_from(self.free_slots(node, slot_size).saturating_sub(reserved)).unwrap_or(usize::MAX);
        let (slots, holders) = self.move_places(at, slot_size, most.min(fitting), &[node], &limits.draining_extents)?;
        Some((slots, holders[0]))
    }

    /// The number of slots that fit on `node`. Free bytes would include fragments that no writer of this size can use.
    fn free_slots(&self, node: NodeId, slot_size: SlotSize) -> u64 {
        let slot = u64::from(slot_size.0);
        self.memory.index.node(node).map_or(0, |space| space.slot_bytes(slot, u64::MAX) / slot)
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
