//! Tracks which shard each extent is lent to.
//!
//! A lending ends only when the shard returns the extent with the matching lend number, so at most one shard holds an
//! extent (*Nothing leaks*). [`crate::lending`] plans the lendings.

use super::{Directory, feed::Topic, nodes::Standing};
use quarry_wire::{
    ids::{ExtentId, ExtentIndex, FeedNumber, LendNumber, NodeId, RegionId, ShardId},
    limits::extent_bytes,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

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
        let changed = self.touch(Topic::Extent(extent), Some(lending.changed));
        self.extents.insert(extent, Lending { lend, shard: Some(shard), changed });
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
        let changed = self.touch(Topic::Extent(extent), Some(lending.changed));
        self.extents.insert(extent, Lending { shard: None, changed, ..lending });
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

    /// The extents of live regions on serving nodes, each with its shard and size in bytes.
    pub(crate) fn extents_up(&self) -> impl Iterator<Item = (ExtentId, Option<ShardId>, u64)> {
        let mut region = None;
        self.extents.iter().filter_map(move |(extent, lending)| {
            if region.is_none_or(|(known, _, _)| known != extent.region) {
                let state = self.regions.get(&extent.region)?.state;
                let serves = self.nodes.get(&extent.region.node).is_none_or(|node| node.standing == Standing::Serving);
                region = Some((extent.region, state.up && serves, extent_bytes(state.bytes)));
            }
            region.filter(|(_, up, _)| *up).map(|(_, _, bytes)| (*extent, lending.shard, bytes))
        })
    }

    /// Size in bytes of each node's largest lendable extent. Omits nodes that have none.
    #[must_use]
    pub fn unlent(&self) -> BTreeMap<NodeId, u64> {
        let mut unlent = BTreeMap::new();
        for (extent, _, bytes) in self.extents_up().filter(|(_, shard, _)| shard.is_none()) {
            let largest = unlent.entry(extent.region.node).or_insert(bytes);
            *largest = bytes.max(*largest);
        }
        unlent
    }

    /// Unlent bytes of `region`.
    #[must_use]
    pub fn unlent_bytes(&self, region: RegionId) -> u64 {
        let whole = ExtentId { region, index: ExtentIndex(0) }..=ExtentId { region, index: ExtentIndex(u32::MAX) };
        let unlent = self.extents.range(whole).filter(|(_, lending)| lending.shard.is_none()).count() as u64;
        self.regions.get(&region).map_or(0, |stored| unlent * extent_bytes(stored.state.bytes))
    }
}
