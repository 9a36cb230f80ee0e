//! Chooses victims so that whole slots become free, and not only bytes.
//!
//! Slabs are offered oldest first. One that is smaller than a slot waits until its neighbours are free or offered too,
//! and then all of them are chosen. With slots of one size, every offered slab is chosen at once.
//!
//! `headroom.rs` calls this while it plans. To *offer* a slab here is to allow its eviction, and to *clear* it is to
//! count its memory as free.

use super::candidates::Candidate;
use crate::shard::memory::{holdings::Memory, space::Ranges};
use quarry_wire::{
    ids::{ExtentId, NodeId, Ordinal},
    units::LogTime,
};
use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    ops::Range,
};

/// The free ranges of some nodes, as they will be after the evictions chosen so far.
pub(super) struct Clearing<'a> {
    memory: &'a Memory,
    slot: u64,
    /// Quarantines that end by this time count as over.
    time: LogTime,
    /// Writers cannot use these extents.
    draining: &'a BTreeSet<ExtentId>,
    /// The extents that have had an offer or a victim.
    extents: BTreeMap<ExtentId, Extent<'a>>,
    /// The bytes in whole slots on each node.
    usable: BTreeMap<NodeId, u64>,
}

struct Extent<'a> {
    /// Free or chosen.
    clear: Ranges,
    /// Free, chosen or offered.
    reach: Ranges,
    /// The offered slabs that are not chosen, by the offsets of their spans.
    waiting: BTreeMap<u64, &'a Candidate<'a>>,
}

/// Adds a span. Returns the number of slots that this gains, and the range that now contains it.
fn put(ranges: &mut Ranges, start: u64, bytes: u64, slot: u64) -> (u64, Range<u64>) {
    ranges.put(start, bytes);
    let (from, length) = ranges.run(start).expect("the span was just added");
    let before = start - from;
    let after = from + length - start - bytes;
    (length / slot - before / slot - after / slot, from..from + length)
}

impl<'a> Clearing<'a> {
    /// `usable` has the nodes that take part, each with its [`Memory::slot_bytes_now`].
    pub(super) fn new(
        memory: &'a Memory,
        slot: u64,
        time: LogTime,
        draining: &'a BTreeSet<ExtentId>,
        mut usable: BTreeMap<NodeId, u64>,
    ) -> Self {
        usable.iter_mut().for_each(|(node, bytes)| *bytes += memory.slot_bytes_gained(*node, slot, draining, time));
        Self { memory, slot, time, draining, extents: BTreeMap::new(), usable }
    }

    fn extent(&mut self, id: ExtentId) -> Option<&mut Extent<'a>> {
        match self.extents.entry(id) {
            Entry::Occupied(known) => Some(known.into_mut()),
            Entry::Vacant(new) => {
                let is_usable = self.usable.contains_key(&id.region.node) && !self.draining.contains(&id);
                if !is_usable || !self.memory.is_up(id) {
                    return None;
                }
                let clear = self.memory.extents.get(&id)?.free_by(self.time);
                Some(new.insert(Extent { reach: clear.clone(), clear, waiting: BTreeMap::new() }))
            }
        }
    }

    pub(super) fn usable(&self, node: NodeId) -> u64 {
        self.usable.get(&node).copied().unwrap_or(0)
    }

    /// Counts the memory of a slab that is chosen. Each slab may be cleared once.
    pub(super) fn clear(&mut self, victim: &Candidate<'_>) {
        for (id, start, bytes) in victim.slab.spans_of_copies() {
            let slot = self.slot;
            let Some(extent) = self.extent(id) else { continue };
            if extent.waiting.remove(&start).is_none() {
                extent.reach.put(start, bytes);
            }
            let (gained, _) = put(&mut extent.clear, start, bytes, slot);
            *self.usable.entry(id.region.node).or_default() += gained * self.slot;
        }
    }

    /// Offers a slab that is not chosen. Clears and returns the offered slabs that now make room for a slot on a node that
    /// `lacks` one.
    pub(super) fn offer(&mut self, slab: &'a Candidate<'a>, lacks: &BTreeSet<NodeId>) -> Vec<&'a Candidate<'a>> {
        let mut victims: BTreeMap<Ordinal, &Candidate<'_>> = BTreeMap::new();
        for (id, start, bytes) in slab.slab.spans_of_copies() {
            let slot = self.slot;
            if !lacks.contains(&id.region.node) {
                continue;
            }
            let Some(extent) = self.extent(id) else { continue };
            extent.waiting.insert(start, slab);
            let (gained, range) = put(&mut extent.reach, start, bytes, slot);
            if gained > 0 {
                victims.extend(extent.waiting.range(range).map(|(_, victim)| (victim.id, *victim)));
            }
        }
        victims.values().for_each(|victim| self.clear(victim));
        victims.into_values().collect()
    }
}
