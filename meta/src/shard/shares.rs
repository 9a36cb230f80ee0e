//! Deals the slabs of the class `memory` over all nodes in equal bytes. No I/O.
//!
//! Many clients read such values at once, so the node with the most bytes decides how long they take. A new leader starts
//! without history.

use quarry_wire::{ids::NodeId, limits::EXTENT_BYTES};
use std::collections::BTreeMap;

/// The bytes that each node has got from one shard.
#[derive(Default, Debug)]
pub(crate) struct Shares(BTreeMap<NodeId, u64>);

impl Shares {
    /// Orders `nodes` by their bytes, the fewest first.
    pub(crate) fn order(&mut self, nodes: impl Iterator<Item = NodeId>) -> Vec<NodeId> {
        // A node that was new, full or down is at most one slab behind. Otherwise it would take all slabs for a while.
        let floor = self.0.values().max().map_or(0, |most| most.saturating_sub(EXTENT_BYTES));
        let mut order = Vec::from_iter(nodes);
        for node in &order {
            let bytes = self.0.entry(*node).or_default();
            *bytes = floor.max(*bytes);
        }
        order.sort_by_key(|node| self.0[node]);
        order
    }

    pub(crate) fn add(&mut self, nodes: impl IntoIterator<Item = NodeId>, bytes: u64) {
        nodes.into_iter().for_each(|node| *self.0.entry(node).or_default() += bytes);
    }

    pub(crate) fn subtract(&mut self, nodes: impl IntoIterator<Item = NodeId>, bytes: u64) {
        for node in nodes {
            self.0.entry(node).and_modify(|share| *share = share.saturating_sub(bytes));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// The MiB that each of `nodes` gets of slabs with these MiB.
    fn deal(shares: &mut Shares, nodes: u64, slabs: impl Iterator<Item = u64>) -> Vec<u64> {
        let mut dealt = BTreeMap::new();
        for mib in slabs {
            let first = shares.order((0..nodes).map(NodeId))[0];
            shares.add([first], mib * MIB);
            *dealt.entry(first).or_default() += mib;
        }
        dealt.into_values().collect()
    }

    #[test]
    fn slabs_of_mixed_sizes_leave_the_nodes_within_one_slab_of_each_other() {
        let dealt = deal(&mut Shares::default(), 12, [8, 1, 1].into_iter().cycle().take(360));
        assert!(dealt.len() == 12 && dealt.iter().all(|mib| mib.abs_diff(100) < 8), "{dealt:?}");
    }

    #[test]
    fn a_new_node_catches_up_by_at_most_one_extent() {
        let mut shares = Shares::default();
        deal(&mut shares, 2, std::iter::repeat_n(8, 10_000));
        assert_eq!(deal(&mut shares, 3, std::iter::repeat_n(8, 308)), [800, 800, 864]);
    }
}
