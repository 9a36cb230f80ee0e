//! [`SlabView`]: a shard's slabs, with everything that decides whether one can be evicted and when its memory is free.
//!
//! The planners of eviction, drains and compaction read it. Apply validates victims through it too, so planning and
//! apply use one rule.

use super::{candidates::NEW_FOR, cold::Cold};
use crate::{
    cow_arc::CowArc,
    directory::Namespace,
    ordered::Map,
    shard::{
        Shard,
        memory::{holdings::Memory, occupancy::Occupancy},
        objects::Objects,
        pin_table::Pins,
        writes::grants::Slab,
    },
};
use quarry_wire::{
    grant::{Class, Grant, Purpose},
    ids::{ExtentId, NamespaceId, NodeId, Ordinal},
    units::LogTime,
};
use std::{collections::BTreeMap, iter, time::Duration};

/// The number of slabs that stand for the present demand.
const RECENT_SLABS: usize = 32;

/// References to parts of a [`Shard`], whose fields of the same names describe them.
pub(in crate::shard) struct SlabView<'a> {
    pub(in crate::shard) slabs: &'a Map<Ordinal, CowArc<Slab>>,
    pub(in crate::shard) memory: &'a Memory,
    pub(in crate::shard) pins: &'a Pins,
    pub(in crate::shard) occupancy: &'a Occupancy,
    pub(super) used: &'a BTreeMap<NamespaceId, u64>,
    /// The ID that the next slab will get.
    pub(super) next_slab: Ordinal,
    namespaces: &'a BTreeMap<NamespaceId, Namespace>,
    cold: &'a Cold,
    objects: &'a Objects,
    horizon: LogTime,
    quarantine: Duration,
    is_durable_enabled: bool,
}

impl Shard {
    pub(in crate::shard) const fn slab_view(&self) -> SlabView<'_> {
        SlabView {
            slabs: &self.slabs,
            memory: &self.memory,
            pins: &self.pins,
            occupancy: &self.occupancy,
            used: &self.used,
            next_slab: self.next_grant().sequence,
            namespaces: &self.namespaces,
            cold: &self.cold,
            objects: &self.objects,
            horizon: self.horizon,
            quarantine: self.settings.quarantine,
            is_durable_enabled: self.durable.enabled,
        }
    }

    /// Whether the slab is *speculative*: it holds pages of objects that their put, and not a read, has left in memory.
    /// Such a slab only borrows unused memory, so it is evicted before all others once it is cold.
    #[must_use]
    pub fn is_speculative(&self, slab: Ordinal) -> bool {
        self.slabs.get(&slab).is_some_and(|slab| self.slab_view().is_speculative(slab))
    }
}

impl SlabView<'_> {
    /// The slabs with a holder on one of `nodes`, in the order of their grants.
    pub(in crate::shard) fn slabs_on(&self, nodes: impl IntoIterator<Item = NodeId>) -> impl Iterator<Item = &Slab> {
        let mut ids: Vec<Ordinal> = nodes.into_iter().flat_map(|node| self.occupancy.slabs_on(node)).collect();
        ids.sort_unstable();
        ids.dedup();
        ids.into_iter().map(|id| &*self.slabs[&id])
    }

    /// Whether the slab's values are expendable or also in journals.
    pub(in crate::shard) fn has_evictable_class(&self, slab: &Slab) -> bool {
        (slab.grant.class == Class::Cache || self.is_durable_enabled) && !self.is_memory(slab)
    }

    /// Whether the slab's namespace has the class `memory`.
    pub(in crate::shard) fn is_memory(&self, slab: &Slab) -> bool {
        self.namespaces.get(&slab.grant.namespace).is_some_and(|known| known.policy.is_memory())
    }

    /// Implements [`Shard::is_speculative`].
    pub(super) fn is_speculative(&self, slab: &Slab) -> bool {
        slab.grant.purpose != Purpose::Load && self.objects.namespaces.contains(&slab.grant.namespace)
    }

    /// The use by which `slab` ranks, if the leader has recorded its last one at `recorded`.
    pub(super) fn last_use(&self, slab: &Slab, recorded: LogTime) -> LogTime {
        if self.is_speculative(slab) { LogTime(0) } else { slab.first_use().max(recorded) }
    }

    /// Until when `slab`, which was written or used `at`, is spared for the readers that may yet come.
    pub(super) fn new_until(&self, slab: &Slab, at: LogTime) -> LogTime {
        if self.is_speculative(slab) { LogTime(0) } else { at.after(NEW_FOR) }
    }

    pub(super) fn is_evictable(&self, slab: &Slab) -> bool {
        self.has_evictable_class(slab) && !slab.phase.is_live() && !self.pins.holds_slab(slab.grant.id.sequence)
    }

    /// Whether an extent of `node` of at least `bytes` holds a slab that is evictable now or after its grant and pins end.
    pub(in crate::shard) fn has_evictable_slab(&self, node: NodeId, bytes: u64) -> bool {
        let is_large = |extent: ExtentId| self.memory.extents.get(&extent).is_some_and(|held| held.bytes >= bytes);
        let is_there = |extent: ExtentId| extent.region.node == node && self.memory.is_up(extent) && is_large(extent);
        self.occupancy.slabs_on(node).map(|id| &self.slabs[&id]).any(|slab| {
            self.has_evictable_class(slab)
                && slab.grant.holders.iter().map(Slab::extent).any(is_there)
                && slab.has_copies()
        })
    }

    /// The time from which the memory of `slab` is free if it is evicted. It may be in the past.
    pub(in crate::shard) fn free_at(&self, slab: Ordinal, leased_until: Option<LogTime>) -> LogTime {
        // The horizon bounds every lease, so a wrong `leased_until` cannot block memory for longer.
        let lease = leased_until.map(|until| until.min(self.horizon));
        // If the shard has ever had a pin, one may have ended unrecorded, at the latest when it entered version 9.
        let unrecorded_pin = if self.pins.last > 0 { self.cold.since } else { None };
        let pin = self.cold.unpinned.get(&slab).copied().or(unrecorded_pin);
        lease.max(pin).map_or(LogTime(0), |end| end.after(self.quarantine))
    }

    /// The grants of the latest slabs, newest first.
    pub(super) fn recent_grants(&self) -> impl Iterator<Item = &Grant> {
        let newest = self.slabs.before(&self.next_slab);
        iter::successors(newest, |(id, _)| self.slabs.before(id)).take(RECENT_SLABS).map(|(_, slab)| &slab.grant)
    }
}
