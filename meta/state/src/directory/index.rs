//! The directory's indexes of its feed and its extents, so that no query visits every extent (decision 0073).
//!
//! Snapshots omit them, and `check` compares them with rebuilt ones.

use super::{Directory, extents::Lending, feed::Topic};
use crate::{
    ids::extents_in,
    ordered::{Map, Set},
};
use quarry_wire::ids::{ExtentId, FeedNumber, NodeId, RegionId, ShardId};
use std::collections::BTreeMap;

/// The item that each feed number refers to.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct FeedIndex {
    pub(super) all: Map<FeedNumber, Topic>,
    /// The same without the extents, which only shards follow.
    pub(super) for_clients: Map<FeedNumber, Topic>,
}

impl FeedIndex {
    pub(super) fn insert(&mut self, number: FeedNumber, topic: Topic) {
        self.all.insert(number, topic);
        if !matches!(topic, Topic::Extent(_)) {
            self.for_clients.insert(number, topic);
        }
    }

    pub(super) fn remove(&mut self, number: &FeedNumber) {
        self.all.remove(number);
        self.for_clients.remove(number);
    }
}

/// Who has the extents of each region.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct MemoryIndex {
    /// The number of a region's extents that each shard holds, or under `None` that none does.
    counts: Map<(RegionId, Option<ShardId>), u32>,
    pub(super) unlent: Set<ExtentId>,
    /// The nodes that have a region, and whether one is up.
    pub(super) nodes: BTreeMap<NodeId, bool>,
}

impl MemoryIndex {
    pub(super) fn count(&self, region: RegionId, shard: Option<ShardId>) -> u32 {
        self.counts.get(&(region, shard)).copied().unwrap_or(0)
    }

    /// The shards that hold extents of `region`, each with how many it holds.
    pub(super) fn holders(&self, region: RegionId) -> impl Iterator<Item = (ShardId, u32)> {
        let all = self.counts.range((region, None)..=(region, Some(ShardId(u32::MAX))));
        all.filter_map(|((_, shard), count)| Some(((*shard)?, *count)))
    }

    pub(super) fn unlent_in(&self, region: RegionId) -> impl Iterator<Item = ExtentId> {
        self.unlent.range(extents_in(region)).copied()
    }

    fn add(&mut self, extent: ExtentId, shard: Option<ShardId>) {
        *self.counts.or_default((extent.region, shard)) += 1;
        if shard.is_none() {
            self.unlent.insert(extent);
        }
    }

    fn remove(&mut self, extent: ExtentId, shard: Option<ShardId>) {
        let count = self.counts.get_mut(&(extent.region, shard)).expect("the index counts every extent");
        *count -= 1;
        if *count == 0 {
            self.counts.remove(&(extent.region, shard));
        }
        self.unlent.remove(&extent);
    }
}

impl Directory {
    /// Sets or removes the lending of `extent`, and returns the former one.
    pub(super) fn set_lending(&mut self, extent: ExtentId, lending: Option<Lending>) -> Option<Lending> {
        let old = match lending {
            Some(lending) => self.extents.insert(extent, lending),
            None => self.extents.remove(&extent),
        };
        if let Some(old) = old {
            self.memory.remove(extent, old.shard);
        }
        if let Some(new) = lending {
            self.memory.add(extent, new.shard);
        }
        old
    }

    /// Updates the index after a region of `node` has changed.
    pub(super) fn index_node(&mut self, node: NodeId) {
        let is_up = self.regions_of(node).map(|region| region.state.up).max();
        match is_up {
            Some(is_up) => self.memory.nodes.insert(node, is_up),
            None => self.memory.nodes.remove(&node),
        };
    }

    /// The data nodes that have registered a region, including dead ones.
    pub fn data_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.memory.nodes.keys().copied()
    }

    /// The data nodes that have a region that is up.
    pub fn live_data_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.memory.nodes.iter().filter(|(_, is_up)| **is_up).map(|(node, _)| *node)
    }

    /// Recomputes the index from the regions and extents.
    pub(super) fn memory_of_state(&self) -> MemoryIndex {
        let mut index = MemoryIndex::default();
        self.extents.iter().for_each(|(extent, lending)| index.add(*extent, lending.shard));
        for (region, stored) in &self.regions {
            *index.nodes.entry(region.node).or_default() |= stored.state.up;
        }
        index
    }
}
