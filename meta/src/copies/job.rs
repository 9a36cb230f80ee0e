//! The steps that moves, loads, drains and replenishing share: grant a slab, have its holders fill it, and publish
//! their copies.
//!
//! The leader keeps no state of a job. After a failure the grant expires, and the values stay as they were.

use crate::{
    calls::refusals::unexpected_outcome,
    copies::context::CopyContext,
    datanodes::holders::{self, CallError},
    replica::grants::{is_stale_plan, sign},
};
use bytes::Bytes;
use quarry_meta_state::shard::{CommitEntry, ShardCommand, ShardOutcome};
use quarry_proto::{refusal::Refusal, v1};
use quarry_wire::{grant::Grant, ids::NodeId, limits::GRANT_TTL_MAX};
use std::time::Duration;
use tokio::time::Instant;

pub(super) const JOB_TIMEOUT: Duration = Duration::from_secs(10);

// Copies made after the grant expires cannot be published.
const _: () = assert!(JOB_TIMEOUT.as_secs() < GRANT_TTL_MAX.as_secs());

/// A holder's reply, or the holder and its error.
pub(super) type HolderResult = Result<v1::MoveCopiesReply, (NodeId, CallError)>;

/// A granted slab that its holders have yet to fill.
pub(super) struct CopyJob {
    /// Names the job in the log.
    kind: &'static str,
    pub(super) grant: Grant,
}

/// Why the shard granted no slab.
pub(super) enum NoSlab {
    /// The state has changed since the plan, so a new plan may succeed.
    StalePlan,
    Refused,
}

/// The result of a job.
pub(super) struct Finished {
    pub(super) has_failed_holder: bool,
    /// The number of entries that the shard accepted.
    pub(super) published: Result<usize, Refusal>,
}

impl CopyJob {
    /// Proposes a planned grant.
    ///
    /// # Errors
    /// [`Refusal`] if this node no longer leads or the proposal fails.
    pub(super) async fn propose(
        kind: &'static str,
        context: &CopyContext,
        command: ShardCommand,
        deadline: Instant,
    ) -> Result<Result<Self, NoSlab>, Refusal> {
        let shard = context.shard();
        match shard.hosted.propose(command, deadline).await?.outcome {
            ShardOutcome::Grant(Ok(grant)) => Ok(Ok(Self { kind, grant })),
            ShardOutcome::Grant(Err(refusal)) => {
                tracing::debug!(shard = shard.id.0, job = kind, %refusal, "no slab for a copy job");
                Ok(Err(if is_stale_plan(&refusal) { NoSlab::StalePlan } else { NoSlab::Refused }))
            }
            other => Err(unexpected_outcome(&other)),
        }
    }

    /// Fills the slab and publishes `entries`. `call_holders` gets the signed grant and the deadline for the replies.
    ///
    /// The job publishes even without replies: every slot then has an outcome, which ends the grant.
    pub(super) async fn run<F: Future<Output = Vec<HolderResult>>>(
        &self,
        context: &CopyContext,
        entries: Vec<CommitEntry>,
        deadline: Instant,
        call_holders: impl FnOnce(Bytes, Instant) -> F,
    ) -> Finished {
        let signed = Bytes::from(sign(&context.config, self.grant.clone()));
        let mut replies = Vec::new();
        let mut has_failed_holder = false;
        for result in call_holders(signed, holders::reply_deadline(deadline)).await {
            match result {
                Ok(reply) => replies.push(reply),
                Err((node, why)) => {
                    tracing::warn!(job = self.kind, %node, grant = %self.grant.id, %why, "copy job failed at holder");
                    has_failed_holder = true;
                }
            }
        }
        let published =
            context.holders.publish(&context.shard().hosted, &self.grant, entries, &replies, deadline).await;
        Finished { has_failed_holder, published }
    }
}
