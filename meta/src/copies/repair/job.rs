//! Executes one repair job. The target offers the new pages itself, so the leader publishes nothing.

use super::schedule::{Job, Outcome, Route, cost};
use crate::{
    calls::refusals::unexpected_outcome,
    datanodes::holders::Holders,
    metrics,
    replica::hosted::{Hosted, PROPOSAL_TIMEOUT},
    shard::HostedShard,
};
use quarry_meta_state::{
    Shard,
    shard::{
        ShardCommand, ShardOutcome,
        durable::{DurableCommand, DurableOutcome},
    },
};
use quarry_proto::{
    refusal::Refusal,
    rpc,
    v1::{self},
};
use quarry_wire::ids::GrantId;
use std::time::Duration;
use tokio::time::Instant;

/// Long enough to copy the largest page between slow disks.
const JOB_TIMEOUT: Duration = Duration::from_secs(30);

/// Has the job's target copy the pages from its source. With `is_move`, the source gives up each copy that the
/// target offers.
pub(super) async fn run(shard: &HostedShard, holders: &Holders, job: &Job, is_move: bool) -> Outcome {
    let Route { source, target } = job.route;
    let Some(incarnation) = shard.hosted.read(|state| state.journal_incarnation(target)) else {
        return Outcome::TargetFailed;
    };
    let grant = match grant(&shard.hosted).await {
        Ok(grant) => grant,
        Err(refusal) => {
            tracing::debug!(shard = shard.id.0, %refusal, "no grant for a repair");
            return Outcome::NotStarted;
        }
    };
    // While this guard lives, the handler of the target's offers knows which node gives up its copies.
    let _move = if is_move { Some(shard.page_moves.begin(grant, source)) } else { None };
    let sources = job.pages.iter().map(|page| v1::HeldPage { node: source.0, page: Some(page.into()) }).collect();
    let message = v1::RepairPagesRequest { grant: Some(grant.into()), incarnation: Some(incarnation.into()), sources };
    let call = holders.call(target, rpc::repair_pages(&message), Instant::now() + JOB_TIMEOUT);
    let reply = match call.await {
        Ok(reply) => reply,
        Err(why) => {
            tracing::warn!(%grant, node = %target, %why, "repair failed at its target");
            metrics::durable::repaired(shard.id, 0, job.pages.len(), 0);
            return Outcome::TargetFailed;
        }
    };
    let copied = (0..).zip(&job.pages).filter(|(index, _)| !reply.failed.contains(index));
    let (count, bytes) = copied.fold((0, 0), |(count, bytes), (_, page)| (count + 1, bytes + cost(page)));
    metrics::durable::repaired(shard.id, count, job.pages.len() - count, bytes);
    if count == 0 {
        tracing::warn!(%grant, from = %source, to = %target, "repair copied no page");
        return Outcome::SourceFailed;
    }
    Outcome::Copied
}

/// Obtains the grant ID under which the target names its new pages.
async fn grant(replica: &Hosted<Shard>) -> Result<GrantId, Refusal> {
    let command = ShardCommand::Durable(DurableCommand::GrantRepair);
    match replica.propose(command, Instant::now() + PROPOSAL_TIMEOUT).await?.outcome {
        ShardOutcome::Durable(DurableOutcome::GrantRepair(grant)) => Ok(grant),
        other => Err(unexpected_outcome(&other)),
    }
}
