//! One shard on this node: its Raft group and the unreplicated state of its leader.
//!
//! Request handlers and background tasks communicate through this state. It is lost when the process ends.

pub(crate) mod eviction;
mod moves;
pub(crate) mod reclaim;

use crate::{
    hosted::{Hosted, OWN_PROPOSAL},
    leases::Horizon,
    metrics, rpc,
    tree::Trees,
};
use eviction::Eviction;
use moves::Moving;
use quarry_meta_state::{
    Shard,
    shard::{ShardCommand, ShardOutcome},
};
use quarry_proto::{refusal::Refusal, v1};
use quarry_wire::ids::{FeedNumber, GrantId, ShardId};
use reclaim::ReclaimState;
use std::sync::Arc;
use tokio::time::Instant;

/// Victims of one command.
pub(crate) const VICTIMS_MAX: usize = 256;

/// A shard, the horizon of its leases, the trees of its batches, and what was leased of it when.
pub(crate) struct HostedShard {
    pub(crate) id: ShardId,
    pub(crate) hosted: Arc<Hosted<Shard>>,
    pub(crate) horizon: Horizon,
    pub(crate) trees: Trees,
    pub(crate) eviction: Eviction,
    pub(crate) moving: Moving,
    pub(crate) reclaim: ReclaimState,
}

impl HostedShard {
    pub(crate) fn new(id: ShardId, hosted: Arc<Hosted<Shard>>) -> Self {
        Self {
            id,
            hosted,
            horizon: Horizon::default(),
            trees: Trees::default(),
            eviction: Eviction::default(),
            moving: Moving::default(),
            reclaim: ReclaimState::default(),
        }
    }

    /// Waits until the shard's replica here has come as far in the feed as the caller.
    pub(crate) async fn catch_up(&self, seen: Option<v1::Ordinal>, deadline: Instant) -> Result<(), Refusal> {
        let Some(seen) = seen.map(FeedNumber::from) else { return Ok(()) };
        if self.hosted.wait_for(deadline, |state| state.feed_position() >= seen).await {
            return Ok(());
        }
        let position = self.hosted.read(Shard::feed_position);
        Err(rpc::not_ready(format!("{} is at {position}, the request has seen {seen}", self.id), rpc::RETRY))
    }

    /// Lets these slabs go. False if that could not be proposed.
    pub(crate) async fn evict(&self, victims: Vec<GrantId>) -> bool {
        for victims in victims.chunks(VICTIMS_MAX) {
            let command = ShardCommand::Evict { victims: victims.to_vec() };
            match self.hosted.propose(command, Instant::now() + OWN_PROPOSAL).await.map(|done| done.outcome) {
                Ok(ShardOutcome::Evict(outcomes)) => {
                    for outcome in outcomes {
                        match outcome {
                            Ok(evicted) => metrics::evicted(self.id, evicted),
                            // Something applied in between changed it; the next look sees that.
                            Err(refusal) => tracing::debug!(shard = self.id.0, %refusal, "a slab stays"),
                        }
                    }
                }
                Ok(other) => tracing::warn!(shard = self.id.0, outcome = ?other, "nothing was evicted"),
                Err(refusal) => {
                    tracing::debug!(shard = self.id.0, %refusal, "nothing was evicted");
                    return false;
                }
            }
        }
        true
    }
}
