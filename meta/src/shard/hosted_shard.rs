//! [`HostedShard`] joins a shard's replica with the unreplicated state of its leader.
//!
//! Request handlers and background tasks get it from `Groups`. This file has its parts, and the checks that a request
//! passes before it reaches the replica. `read_leases`, `victims`, `usage` and `tier` add the other operations.

use super::{
    admission::{Admitter, Growth},
    drains::Drains,
    eviction::Eviction,
    homes::Homes,
    loads::LoadQueue,
    moves::MoveState,
    objects::ObjectWork,
    page_moves::PageMoves,
    read_leases::Horizon,
    reclaim::ReclaimState,
    slab_leases::SlabLeases,
    tier::TierWork,
    tree::TreeCache,
    turnover::Turnover,
    write_queue::WriteQueue,
};
use crate::{
    calls::refusals,
    metrics::namespaces::Namespaces,
    replica::{hosted::Hosted, proposer::AppliedCommand},
};
use quarry_meta_state::{
    Shard,
    shard::objects::{ObjectCommand, ObjectResult},
};
use quarry_proto::{refusal::Refusal, v1};
use quarry_wire::ids::{FeedNumber, NamespaceId, ShardId};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::{Mutex, MutexGuard},
    time::Instant,
};

/// A shard's replica, and the parts through which its leader's handlers and tasks communicate. No part is replicated.
pub(crate) struct HostedShard {
    pub(crate) id: ShardId,
    /// The local replica, through which the leader reads the state and proposes commands.
    pub(crate) hosted: Arc<Hosted<Shard>>,
    /// The meters of all namespaces, which the shards of this node share.
    pub(crate) namespaces: Arc<Namespaces>,

    // Writes
    /// Admits the requests that add metadata.
    pub(crate) admission: Admitter,
    /// The history from which each writer's home set is derived.
    pub(crate) homes: Homes,
    /// The writers of pages that wait for the disks.
    pub(crate) write_queue: WriteQueue,
    /// Queues the durable grants that wait for memory, so that a freed slab does not make all of them plan again.
    slab_queue: Mutex<()>,

    // Reads
    /// Raises the time up to which leases need no log entry.
    pub(super) horizon: Horizon,
    /// The last use and the last lease of each slab.
    pub(crate) leases: SlabLeases,
    /// The Merkle trees from which descriptors get their paths.
    pub(crate) trees: TreeCache,
    /// The durable values that callers want in memory.
    pub(crate) loads: LoadQueue,

    // Freeing memory
    /// The shortages and the rate of grants, for the eviction task.
    pub(crate) eviction: Eviction,
    pub(crate) turnover: Turnover,
    /// The lock of moves, and the failed allocations that start compaction.
    pub(crate) moves: MoveState,
    /// The extents that are emptied for their return to the directory.
    pub(crate) reclaim: ReclaimState,
    /// The progress of each data node that drains.
    pub(crate) drains: Drains,

    // Disks and origins
    /// The running moves of pages between journals.
    pub(crate) page_moves: PageMoves,
    /// The input to the tasks of the disk tier.
    pub(crate) tier: TierWork,
    /// The input to the uploader.
    pub(crate) objects: ObjectWork,
}

impl HostedShard {
    pub(crate) fn new(id: ShardId, hosted: Arc<Hosted<Shard>>, namespaces: Arc<Namespaces>) -> Self {
        Self {
            id,
            admission: Admitter::new(Arc::clone(&hosted)),
            hosted,
            horizon: Horizon::default(),
            leases: SlabLeases::default(),
            trees: TreeCache::default(),
            eviction: Eviction::default(),
            turnover: Turnover::default(),
            homes: Homes::default(),
            moves: MoveState::default(),
            drains: Drains::default(),
            page_moves: PageMoves::default(),
            write_queue: WriteQueue::default(),
            reclaim: ReclaimState::default(),
            loads: LoadQueue::default(),
            tier: TierWork::default(),
            objects: ObjectWork::default(),
            slab_queue: Mutex::default(),
            namespaces,
        }
    }

    /// Waits until the caller is the first of the durable grants that wait for memory. It stays so while it holds the
    /// guard.
    pub(crate) async fn queue_for_slab(&self) -> MutexGuard<'_, ()> {
        self.slab_queue.lock().await
    }

    /// Waits until the local replica reaches the caller's feed position.
    pub(crate) async fn catch_up(&self, seen: Option<v1::Ordinal>, deadline: Instant) -> Result<(), Refusal> {
        let Some(seen) = seen.map(FeedNumber::from) else { return Ok(()) };
        if self.hosted.wait_for(deadline, |state| state.feed_position() >= seen).await {
            return Ok(());
        }
        let position = self.hosted.read(Shard::feed_position);
        Err(refusals::not_ready(format!("{} is at {position}, the request has seen {seen}", self.id), refusals::RETRY))
    }

    /// Refuses a call about a durable namespace while the shard is *halted*, because its answer may be out of date.
    ///
    /// A shard halts when data nodes hold records of changes that it does not know. That happens if the folders of the
    /// meta nodes were rolled back (decision 0019). Cache namespaces go on.
    pub(crate) fn check_history(&self, namespace: NamespaceId) -> Result<(), Refusal> {
        let is_cache = |state: &Shard| state.namespace(namespace).is_some() && !state.is_durable(namespace);
        if !self.hosted.read(|state| state.is_halted() && !is_cache(state)) {
            return Ok(());
        }
        let why =
            format!("{} is halted, because the meta nodes' folders were rolled back: see raft-admin health", self.id);
        Err(refusals::not_ready(why, Duration::from_secs(1)))
    }

    /// Admits and proposes a command about objects, and waits until it is applied.
    pub(crate) async fn propose_object(
        &self,
        command: ObjectCommand,
        deadline: Instant,
    ) -> Result<AppliedCommand<ObjectResult>, Refusal> {
        if let Some((namespace, growth)) = self.hosted.read(|state| Growth::of_object(state, &command)) {
            self.admission.admit(namespace, growth, deadline).await?;
        }
        let AppliedCommand { at, outcome } = self.hosted.propose(command.into(), deadline).await?;
        let outcome = outcome.into_object().ok_or_else(|| refusals::unexpected_outcome(&"that of a value command"))?;
        Ok(AppliedCommand { at, outcome })
    }
}
