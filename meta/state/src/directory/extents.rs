//! Tracks which shard each extent is lent to.
//!
//! A lending ends only when the shard returns the extent with the matching lend number, so at most one shard holds an
//! extent (*Nothing leaks*). [`crate::lending`] plans the lendings.

use super::{Directory, feed::Topic, nodes::Standing};
use crate::ids::extents_of;
use quarry_wire::{
    ids::{ExtentId, FeedNumber, LendNumber, NodeId, RegionId, ShardId},
    limits::extent_bytes,
};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, iter, ops::Bound};

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Lending {
    /// Current or most recent lend number; zero before the first lending.
    pub(super) lend: LendNumber,
    /// `None` while the extent is unlent.
    pub(super) shard: Option<ShardId>,
    pub(super) changed: FeedNumber,
}

/// Why an extent was not lent.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
pub enum LendRefusal {
    /// No registered region has such an extent.
    #[error("{extent} does not exist")]
    UnknownExtent {
        /// The requested extent.
        extent: ExtentId,
    },
    /// The region is not up.
    #[error("the region of {extent} is not up")]
    RegionDown {
        /// The extent.
        extent: ExtentId,
    },
    /// There is no such shard.
    #[error("there are shards 1 to {shards}, not {found}")]
    UnknownShard {
        /// Number of shards in the cluster.
        shards: u32,
        /// The requested shard.
        found: ShardId,
    },
    /// The extent is already lent.
    #[error("{extent} is already lent to {shard} under {lend}")]
    AlreadyLent {
        /// The extent.
        extent: ExtentId,
        /// The shard that holds the extent.
        shard: ShardId,
        /// The current lend number.
        lend: LendNumber,
    },
}

/// Why the return of an extent was refused.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
pub enum ReturnRefusal {
    /// No registered region has such an extent.
    #[error("{extent} does not exist")]
    UnknownExtent {
        /// The requested extent.
        extent: ExtentId,
    },
    /// The shard or lend number does not match: the request is stale or a duplicate.
    #[error("{extent} is not lent to {shard} under {found}, its last lending is {lend}")]
    NotLent {
        /// The extent.
        extent: ExtentId,
        /// The returning shard.
        shard: ShardId,
        /// Number of the last lending.
        lend: LendNumber,
        /// Lend number in the request.
        found: LendNumber,
    },
}

impl Directory {
    pub(super) fn lend(&mut self, extent: ExtentId, shard: ShardId) -> Result<LendNumber, LendRefusal> {
        let lending = *self.extents.get(&extent).ok_or(LendRefusal::UnknownExtent { extent })?;
        let shards = self.shards();
        if shard.0 == 0 || shard.0 > shards {
            return Err(LendRefusal::UnknownShard { shards, found: shard });
        }
        if let Some(shard) = lending.shard {
            return Err(LendRefusal::AlreadyLent { extent, shard, lend: lending.lend });
        }
        if !self.regions.get(&extent.region).is_some_and(|stored| stored.state.up) {
            return Err(LendRefusal::RegionDown { extent });
        }
        let lend = LendNumber::new(self.generation(), lending.lend.0.number + 1);
        assert!(lend > lending.lend, "lend numbers increase");
        let changed = self.add_to_feed(Topic::Extent(extent), Some(lending.changed));
        self.set_lending(extent, Some(Lending { lend, shard: Some(shard), changed }));
        Ok(lend)
    }

    pub(super) fn accept_return(
        &mut self,
        extent: ExtentId,
        shard: ShardId,
        found: LendNumber,
    ) -> Result<(), ReturnRefusal> {
        let lending = *self.extents.get(&extent).ok_or(ReturnRefusal::UnknownExtent { extent })?;
        if lending.shard != Some(shard) || lending.lend != found {
            return Err(ReturnRefusal::NotLent { extent, shard, lend: lending.lend, found });
        }
        let changed = self.add_to_feed(Topic::Extent(extent), Some(lending.changed));
        self.set_lending(extent, Some(Lending { shard: None, changed, ..lending }));
        Ok(())
    }

    /// The shard that `extent` is lent to, and the lend number.
    #[must_use]
    pub fn lent(&self, extent: ExtentId) -> Option<(ShardId, LendNumber)> {
        self.extents.get(&extent).and_then(|lending| Some((lending.shard?, lending.lend)))
    }

    /// All extents with the shard that holds each, by region and index.
    pub fn extents(&self) -> impl Iterator<Item = (ExtentId, Option<ShardId>, LendNumber)> {
        self.extents.iter().map(|(extent, lending)| (*extent, lending.shard, lending.lend))
    }

    /// The live regions of `node`, each with the size of its extents. None count unless the node serves.
    pub(crate) fn lendable_regions(&self, node: NodeId) -> impl Iterator<Item = (RegionId, u64)> {
        let serves = self.nodes.get(&node).is_none_or(|node| node.standing == Standing::Serving);
        let live = self.regions_of(node).map(|region| region.state).filter(move |state| serves && state.up);
        live.map(|state| (state.region, extent_bytes(state.bytes)))
    }

    /// The nodes that have an unlent extent, even if it is not lendable.
    pub(crate) fn nodes_with_unlent(&self) -> impl Iterator<Item = NodeId> {
        let after = |node: &NodeId| {
            let mut later = self.memory.unlent.range((Bound::Excluded(*extents_of(*node).end()), Bound::Unbounded));
            later.next().map(|extent| extent.region.node)
        };
        iter::successors(self.memory.unlent.first().map(|extent| extent.region.node), after)
    }

    /// The unlent extents of `region`, in order.
    pub(crate) fn unlent_in(&self, region: RegionId) -> impl Iterator<Item = ExtentId> {
        self.memory.unlent_in(region)
    }

    /// The shards that hold extents of `region`, each with how many it holds.
    pub(crate) fn borrowers(&self, region: RegionId) -> impl Iterator<Item = (ShardId, u32)> {
        self.memory.holders(region)
    }

    /// The number of extents in `region`.
    #[must_use]
    pub fn extent_count(&self, region: RegionId) -> u32 {
        let bytes = self.regions.get(&region).map_or(0, |stored| stored.state.bytes);
        u32::try_from(bytes.checked_div(extent_bytes(bytes)).unwrap_or(0)).unwrap_or(u32::MAX)
    }

    /// Size in bytes of each node's largest lendable extent. Omits nodes that have none.
    #[must_use]
    pub fn unlent(&self) -> BTreeMap<NodeId, u64> {
        let largest = |node: NodeId| {
            let unlent = self.lendable_regions(node).filter(|(region, _)| self.memory.count(*region, None) > 0);
            Some((node, unlent.map(|(_, bytes)| bytes).max()?))
        };
        self.nodes_with_unlent().filter_map(largest).collect()
    }

    /// Unlent bytes of `region`.
    #[must_use]
    pub fn unlent_bytes(&self, region: RegionId) -> u64 {
        let unlent = u64::from(self.memory.count(region, None));
        self.regions.get(&region).map_or(0, |stored| unlent * extent_bytes(stored.state.bytes))
    }
}
