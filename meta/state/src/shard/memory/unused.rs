//! Counts the granted bytes that hold no value yet, per node and per namespace.
//!
//! Writers soon fill or release these bytes. The planner therefore shrinks new slabs while many are outstanding
//! ([`slab_bytes_max`]), and eviction counts them as headroom within a quota ([`headroom`]).

use crate::{
    cow_arc::CowArc,
    shard::writes::grants::{Slab, Slot},
};
use quarry_wire::ids::{NamespaceId, NodeId};
use std::collections::BTreeMap;

/// The largest slab that can be granted without the unused bytes exceeding the free bytes. A grant moves its bytes from
/// free to unused, hence the half.
pub(in crate::shard) const fn slab_bytes_max(free: u64, unused: u64) -> u64 {
    free.saturating_sub(unused) / 2
}

/// Free plus unused bytes, counting at most `free` unused bytes (the bound that [`slab_bytes_max`] aims for). Any
/// excess may stay unused until its grants expire, and allocations would fail meanwhile.
pub(in crate::shard) const fn headroom(free: u64, unused: u64) -> u64 {
    free.saturating_add(if unused < free { unused } else { free })
}

/// Bytes that are granted and hold no value.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(in crate::shard) struct Unused {
    nodes: BTreeMap<NodeId, u64>,
    namespaces: BTreeMap<NamespaceId, u64>,
}

fn subtract<K: Ord>(counted: &mut BTreeMap<K, u64>, key: &K, bytes: u64) {
    let left = counted.get_mut(key).expect("the counter includes all granted bytes");
    *left -= bytes;
    if *left == 0 {
        counted.remove(key);
    }
}

impl Unused {
    /// Recomputes the counters from the slabs.
    pub(in crate::shard) fn of<'a>(slabs: impl Iterator<Item = &'a CowArc<Slab>>) -> Self {
        let mut unused = Self::default();
        for slab in slabs.filter(|slab| slab.phase.is_live()) {
            let Slab { grant, slots, .. } = &**slab;
            for (holder, slots) in grant.holders.iter().zip(slots) {
                let granted = slots.iter().filter(|slot| **slot == Slot::Granted).count() as u64;
                if granted > 0 {
                    unused.add(holder.region.node, grant.namespace, granted * u64::from(grant.slot_size.0));
                }
            }
        }
        unused
    }

    pub(in crate::shard) fn add(&mut self, node: NodeId, namespace: NamespaceId, bytes: u64) {
        *self.nodes.entry(node).or_default() += bytes;
        *self.namespaces.entry(namespace).or_default() += bytes;
    }

    /// Subtracts slots that were committed or released.
    pub(in crate::shard) fn remove(&mut self, node: NodeId, namespace: NamespaceId, bytes: u64) {
        if bytes > 0 {
            subtract(&mut self.nodes, &node, bytes);
            subtract(&mut self.namespaces, &namespace, bytes);
        }
    }

    pub(in crate::shard) fn of_node(&self, node: NodeId) -> u64 {
        self.nodes.get(&node).copied().unwrap_or(0)
    }

    pub(in crate::shard) fn of_namespace(&self, namespace: NamespaceId) -> u64 {
        self.namespaces.get(&namespace).copied().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slabs_leave_as_much_free_as_is_unused() {
        for (free, unused) in [(6_000, 0), (6_000, 1_000), (6_000, 5_999), (6_000, 9_000), (0, 0)] {
            let slab = slab_bytes_max(free, unused);
            assert!(slab == 0 || free - slab >= unused + slab, "{slab} of {free} free, {unused} unused");
        }
        assert_eq!((slab_bytes_max(6_000, 0), slab_bytes_max(6_000, 1_000)), (3_000, 2_500));
        assert_eq!(slab_bytes_max(6_000, u64::MAX), 0);
    }

    #[test]
    fn unused_grants_count_as_headroom_up_to_the_free_bytes() {
        assert_eq!([0, 100, 500, 900].map(|unused| headroom(1_000, unused)), [1_000, 1_100, 1_500, 1_900]);
        assert_eq!(headroom(100, 900), 200);
        assert_eq!(headroom(0, 900), 0, "no free bytes means no headroom");
    }
}
