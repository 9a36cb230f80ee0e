//! [`Memory`]: the regions that a shard knows, and the extents that it holds in them.
//!
//! `extents.rs` updates it from the directory's feed, `index.rs` allocates and frees its ranges, and all planners read it.
//! It knows nothing of slabs or values.

use super::{
    index::{SpaceIndex, Totals},
    space::Extent,
    warm::Warm,
};
use crate::{
    directory::{Labels, RegionState, SharedDomain},
    ids::regions_of,
    ordered::Map,
    shard::Room,
};
use quarry_wire::{
    grant::{Grant, GrantHolder},
    ids::{ExtentId, LendNumber, NodeId, RegionId},
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A shard's memory. Snapshots store the fields in this order.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(in crate::shard) struct Memory {
    pub(in crate::shard) regions: Map<RegionId, RegionState>,
    /// Nodes that receive no new grants.
    pub(in crate::shard) drained: BTreeSet<NodeId>,
    /// Failure domains of the data nodes that have labels.
    pub(in crate::shard) labels: BTreeMap<NodeId, Labels>,
    /// The extents held.
    pub(in crate::shard) extents: Map<ExtentId, Extent>,
    /// The highest lend number ever seen, per extent.
    pub(in crate::shard) lends_seen: Map<ExtentId, LendNumber>,
    /// Returns that the feed has not confirmed yet.
    pub(in crate::shard) returned: BTreeMap<ExtentId, LendNumber>,
    /// The largest slot size that failed to allocate, per node.
    pub(in crate::shard) wants: BTreeMap<NodeId, u64>,
    /// Totals of the extents, and their free ranges by length.
    #[serde(skip)]
    pub(in crate::shard) index: SpaceIndex,
    /// Ranges that the planner avoids when possible.
    #[serde(skip)]
    pub(in crate::shard) warm: Warm,
}

impl Memory {
    /// Whether the region of `extent` is up.
    pub(in crate::shard) fn is_up(&self, extent: ExtentId) -> bool {
        self.regions.get(&extent.region).is_some_and(|region| region.up)
    }

    /// Whether new slabs may be allocated in `region`.
    pub(in crate::shard) fn is_open(&self, region: RegionId) -> bool {
        !self.drained.contains(&region.node) && self.regions.get(&region).is_some_and(|region| region.up)
    }

    /// Whether the holder's region is up and in the granted incarnation. This guard against late attestations is
    /// deliberately redundant: a new incarnation also releases the slots.
    pub(in crate::shard) fn is_present(&self, holder: &GrantHolder) -> bool {
        self.regions.get(&holder.region).is_some_and(|region| region.up && region.incarnation == holder.incarnation)
    }

    /// Whether `node` is excluded from new grants.
    pub(in crate::shard) fn is_drained(&self, node: NodeId) -> bool {
        self.drained.contains(&node)
    }

    /// The live data nodes that an operator has drained.
    pub(in crate::shard) fn drained(&self) -> impl Iterator<Item = NodeId> {
        self.drained.iter().copied().filter(|node| self.index.node(*node).is_some())
    }

    /// The narrowest failure domain that `node` shares with any of `others`.
    pub(in crate::shard) fn shared_by(&self, node: NodeId, others: impl Iterator<Item = NodeId>) -> SharedDomain {
        let own = self.labels.get(&node);
        let with = |other: NodeId| Some(own?.shared(self.labels.get(&other)?));
        others.filter_map(with).max().unwrap_or(SharedDomain::Nothing)
    }

    /// The shard's space on each live node.
    pub(in crate::shard) fn room(&self) -> BTreeMap<NodeId, Room> {
        let room = |Totals { lent, free, quarantined, .. }| Room { lent, free, quarantined };
        self.index.nodes().filter(|(_, it)| it.totals.extents > 0).map(|(node, it)| (node, room(it.totals))).collect()
    }

    /// The bytes of the extents in live regions.
    pub(in crate::shard) fn lent_bytes(&self) -> u64 {
        self.index.nodes().map(|(_, space)| space.totals.lent).sum()
    }

    /// This shard's even share of the live regions, lent or not.
    pub(in crate::shard) fn even_share(&self, shards: u32) -> u64 {
        self.index.nodes().map(|(_, space)| space.capacity).sum::<u64>() / u64::from(shards)
    }

    /// Records that a slot of `bytes` has failed to allocate on `nodes`.
    pub(in crate::shard) fn want(&mut self, nodes: &[NodeId], bytes: u64) {
        for node in nodes.iter().filter(|node| self.regions.range(regions_of(**node)).next().is_some()) {
            let wanted = self.wants.entry(*node).or_insert(bytes);
            *wanted = bytes.max(*wanted);
        }
    }

    /// Clears the allocation failures on the holders' nodes, up to the slot size of this successful grant.
    pub(in crate::shard) fn clear_wants(&mut self, grant: &Grant) {
        let bytes = u64::from(grant.slot_size.0);
        for holder in &grant.holders {
            let node = holder.region.node;
            if self.wants.get(&node).is_some_and(|wanted| *wanted <= bytes) {
                self.wants.remove(&node);
            }
        }
    }

    /// Completes a pending return once the feed shows the extent as unlent or lent again.
    pub(in crate::shard) fn follow_return(&mut self, extent: ExtentId, lend: LendNumber) {
        if self.returned.get(&extent).is_some_and(|returned| *returned <= lend) {
            self.returned.remove(&extent);
        }
    }
}
