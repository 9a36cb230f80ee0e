//! The extents that a shard's leader drains in order to return them to the directory.
//!
//! To drain an extent is to place no new slab in it. The reclaimer and compaction start such drains, and every planner
//! of slabs skips the draining extents.
//!
//! A *starved* shard is one that has less memory than this one, and has failed an allocation.

use crate::replica::hosted::Hosted;
use parking_lot::Mutex;
use quarry_meta_state::{Shard, lending::ShardMemory};
use quarry_raft::LogIndex;
use quarry_wire::ids::{ExtentId, NodeId};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

/// After this time a drain is abandoned, and the shard selects another extent.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

/// An extent that the planner skips so that it becomes empty.
#[derive(Clone, Copy)]
pub(crate) struct DrainingExtent {
    /// When the drain is abandoned.
    pub(crate) until: Instant,
    /// Whether the requester has less memory and failed an allocation. Local writers cannot cancel such a drain, and no
    /// other extent on the node is evicted meanwhile.
    pub(crate) for_starved_shard: bool,
}

/// The leader's state for returning extents of one shard.
#[derive(Default)]
pub(crate) struct ReclaimState {
    /// The extents being drained for other shards. Lock order: the shard's state first, then this lock.
    draining: Mutex<BTreeMap<ExtentId, DrainingExtent>>,
    /// The nodes on which compaction should free an extent for other shards.
    compacting: Mutex<BTreeSet<NodeId>>,
    /// The cached memory summary and its applied index.
    cached: Mutex<Option<(LogIndex, ShardMemory)>>,
}

impl ReclaimState {
    /// The extents that the planner must skip.
    pub(crate) fn draining(&self) -> BTreeSet<ExtentId> {
        self.draining.lock().keys().copied().collect()
    }

    pub(crate) fn compacting(&self) -> BTreeSet<NodeId> {
        self.compacting.lock().clone()
    }

    pub(crate) fn set_compacting(&self, nodes: BTreeSet<NodeId>) {
        *self.compacting.lock() = nodes;
    }

    pub(crate) fn is_draining(&self, extent: ExtentId) -> bool {
        self.draining.lock().contains_key(&extent)
    }

    /// Whether an extent on `node` is draining for a starved shard.
    pub(crate) fn drains_for_starved_shard(&self, node: NodeId) -> bool {
        self.draining.lock().iter().any(|(extent, drain)| extent.region.node == node && drain.for_starved_shard)
    }

    /// Cancels the drains that `keep` rejects.
    pub(crate) fn retain_drains(&self, keep: impl Fn(&ExtentId, &DrainingExtent) -> bool) {
        self.draining.lock().retain(|extent, drain| keep(extent, drain));
    }

    /// Cancels all drains and compaction requests, because this node does not lead.
    pub(crate) fn clear(&self) {
        self.draining.lock().clear();
        self.compacting.lock().clear();
    }

    /// The shard's memory summary. It is cached per applied index, because it is read often and most shards rarely
    /// change.
    pub(crate) fn memory(&self, hosted: &Hosted<Shard>) -> ShardMemory {
        let mut cached = self.cached.lock();
        hosted.group.with(|machine, at| match &*cached {
            Some((when, memory)) if *when == at => memory.clone(),
            _ => cached.insert((at, machine.state().memory())).1.clone(),
        })
    }

    /// Starts a drain that local writers may cancel.
    pub(crate) fn start_drain(&self, extent: ExtentId) {
        self.insert_drain(extent, false);
    }

    pub(crate) fn insert_drain(&self, extent: ExtentId, for_starved_shard: bool) {
        self.draining
            .lock()
            .insert(extent, DrainingExtent { until: Instant::now() + DRAIN_TIMEOUT, for_starved_shard });
    }

    /// Cancels the drains of `extents`, except those for a starved shard. Returns whether any was cancelled.
    pub(crate) fn cancel_own_drains(&self, extents: impl IntoIterator<Item = ExtentId>) -> bool {
        let mut draining = self.draining.lock();
        let is_cancellable = |extent: ExtentId| draining.get(&extent).is_some_and(|drain| !drain.for_starved_shard);
        let extents: Vec<ExtentId> = extents.into_iter().filter(|extent| is_cancellable(*extent)).collect();
        draining.retain(|extent, _| !extents.contains(extent));
        !extents.is_empty()
    }

    /// Makes the extent available to the planner again.
    pub(crate) fn cancel_drain(&self, extent: ExtentId) {
        self.draining.lock().remove(&extent);
    }
}
