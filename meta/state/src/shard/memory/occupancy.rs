//! The index of the shard's slabs: which of them lie in each region, and what their slots hold there.
//!
//! All changes of slots go through this module. Snapshots omit the index, and `check` compares it with a rebuilt one.

use super::space::{Space, SpaceOf};
use crate::{
    cow_arc::CowArc,
    ids::regions_of,
    ordered::{Map, Set},
    shard::{
        Shard,
        writes::grants::{Slab, Slot},
    },
};
use quarry_wire::ids::{NodeId, Ordinal, RegionId, SlotIndex};

/// Slots by state: granted, committed and pinned.
type ByState = [u64; 3];
const GRANTED: usize = 0;
const COMMITTED: usize = 1;
const PINNED: usize = 2;

fn count(counts: &mut ByState, slot: Slot) {
    match slot {
        Slot::Granted => counts[GRANTED] += 1,
        Slot::Committed { .. } => counts[COMMITTED] += 1,
        Slot::Pinned { .. } => counts[PINNED] += 1,
        Slot::Gone => {}
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct InRegion {
    /// The slabs with a holder here, whether or not it still has a live slot.
    slabs: Set<Ordinal>,
    slots: ByState,
    bytes: ByState,
}

impl InRegion {
    fn replace(&mut self, old: ByState, new: ByState, slot_bytes: u64) {
        for (state, (old, new)) in old.into_iter().zip(new).enumerate() {
            self.slots[state] = self.slots[state] + new - old;
            self.bytes[state] = self.bytes[state] + new * slot_bytes - old * slot_bytes;
        }
    }
}

/// See the [module](self).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(in crate::shard) struct Occupancy(Map<RegionId, InRegion>);

impl Occupancy {
    /// Recomputes the index from the slabs.
    pub(in crate::shard) fn of<'a>(slabs: impl Iterator<Item = &'a CowArc<Slab>>) -> Self {
        let mut occupancy = Self::default();
        slabs.for_each(|slab| occupancy.add(slab));
        occupancy
    }

    pub(in crate::shard) fn add(&mut self, slab: &Slab) {
        for (holder, row) in slab.grant.holders.iter().zip(&slab.slots) {
            let mut slots = ByState::default();
            row.iter().for_each(|slot| count(&mut slots, *slot));
            let region = self.0.or_default(holder.region);
            region.slabs.insert(slab.grant.id.sequence);
            region.replace(ByState::default(), slots, slab.grant.slot_size.0.into());
        }
    }

    /// Removes a slab that has no live slot.
    pub(in crate::shard) fn remove(&mut self, slab: &Slab) {
        for holder in &slab.grant.holders {
            let region = self.0.get_mut(&holder.region).expect("the index has every slab");
            region.slabs.remove(&slab.grant.id.sequence);
            if region.slabs.is_empty() {
                self.0.remove(&holder.region);
            }
        }
    }

    /// The slabs with a holder in `region`, in the order of their grants.
    pub(in crate::shard) fn slabs_in(&self, region: RegionId) -> impl Iterator<Item = Ordinal> {
        self.0.get(&region).into_iter().flat_map(|region| region.slabs.iter().copied())
    }

    /// The slabs with a holder on `node`, by region.
    pub(in crate::shard) fn slabs_on(&self, node: NodeId) -> impl Iterator<Item = Ordinal> {
        self.0.range(regions_of(node)).flat_map(|(_, region)| region.slabs.iter().copied())
    }

    /// The live slots in `region`.
    pub(in crate::shard) fn slots_in(&self, region: RegionId) -> u64 {
        self.0.get(&region).map_or(0, |region| region.slots.iter().sum())
    }
}

impl Shard {
    /// Sets `slots` at one holder to `new`, and passes each former state to `replaced`. The caller updates batches, the
    /// quota and the extent.
    pub(in crate::shard) fn replace_slots(
        &mut self,
        id: Ordinal,
        holder: usize,
        slots: &[u32],
        new: Slot,
        mut replaced: impl FnMut(Slot),
    ) {
        let slab = &mut **self.slabs.get_mut(&id).expect("the changed slots' slab exists");
        let before = slab.usage();
        let mut ended = ByState::default();
        let mut begun = ByState::default();
        for slot in slots {
            let old = slab.replace_slot(holder, SlotIndex(*slot), new);
            count(&mut ended, old);
            count(&mut begun, new);
            replaced(old);
        }
        self.slab_ledger.replace(slab.grant.namespace, before, slab.usage());
        let region = slab.grant.holders[holder].region;
        let slot_bytes = u64::from(slab.grant.slot_size.0);
        self.occupancy.0.get_mut(&region).expect("the index has every slab").replace(ended, begun, slot_bytes);
        self.unused.remove(region.node, slab.grant.namespace, ended[GRANTED] * slot_bytes);
    }

    /// Memory usage of this shard.
    #[must_use]
    pub fn space(&self) -> SpaceOf {
        let mut space = SpaceOf::default();
        let mut add = |region: RegionId, change: &dyn Fn(&mut Space)| {
            change(space.regions.entry(region).or_default());
            change(&mut space.total);
        };
        for (region, totals) in &self.memory.index.regions {
            add(*region, &|of| {
                of.extents += u64::from(totals.extents);
                of.bytes += totals.lent;
                of.free_bytes += totals.free;
                of.quarantined_bytes += totals.quarantined;
            });
        }
        for (region, InRegion { slots, bytes, .. }) in &self.occupancy.0 {
            add(*region, &|of| {
                of.granted_slots += slots[GRANTED];
                of.granted_bytes += bytes[GRANTED];
                of.committed_slots += slots[COMMITTED];
                of.committed_bytes += bytes[COMMITTED];
                of.pinned_slots += slots[PINNED];
                of.pinned_bytes += bytes[PINNED];
            });
        }
        space
    }
}
