//! `ListOrphans` and `DecideOrphans`: the versions that journals hold but a restored shard does not know.

use crate::{
    groups::Groups,
    service::{
        control::probe::at_one_index,
        rpc::{self, unexpected_outcome},
        validate::key_of_shard,
    },
    shard::HostedShard,
};
use quarry_meta_state::{
    Shard,
    shard::{
        ShardCommand, ShardOutcome,
        durable::{DurableCommand, DurableOutcome, Orphan, OrphanDecision, OrphanRefusal, VersionId},
    },
};
use quarry_proto::{
    convert::required,
    refusal::Refusal,
    v1::{self, decide_orphans_request::Decision},
};
use quarry_wire::{
    ids::{NamespaceId, ShardId},
    limits::ORPHANS_PER_CALL_MAX,
};
use tokio::time::Instant;

/// Maximum orphans per reply.
const LISTED_MAX: usize = 1024;

pub(crate) async fn list(
    groups: &Groups,
    request: v1::ListOrphansRequest,
    deadline: Instant,
) -> Result<v1::ListOrphansReply, Refusal> {
    let shard = groups.shard(ShardId(request.shard))?;
    let after = request.after.map(|id| parse(groups, shard, id)).transpose()?;
    let read = |state: &Shard| state.orphans(after).take(LISTED_MAX).map(message).collect();
    Ok(v1::ListOrphansReply { orphans: at_one_index(groups, shard, None, deadline, read).await? })
}

pub(crate) async fn decide(
    groups: &Groups,
    request: v1::DecideOrphansRequest,
    deadline: Instant,
) -> Result<v1::DecideOrphansReply, Refusal> {
    let shard = groups.shard(ShardId(request.shard))?;
    let decision = match request.decision() {
        Decision::Adopt => OrphanDecision::Adopt,
        Decision::Discard => OrphanDecision::Discard,
        Decision::Unspecified => {
            return Err(Refusal::malformed("decision", "adopt (1) or discard (2)", request.decision));
        }
    };
    let count = request.orphans.len();
    if count > ORPHANS_PER_CALL_MAX {
        return Err(rpc::too_large("orphans", ORPHANS_PER_CALL_MAX, count));
    }
    let versions = request.orphans.into_iter().map(|id| parse(groups, shard, id)).collect::<Result<_, _>>()?;
    let outcomes = if at_one_index(groups, shard, None, deadline, Shard::is_durable_enabled).await? {
        let command = ShardCommand::Durable(DurableCommand::DecideOrphans { decision, versions });
        match shard.hosted.propose(command, deadline).await?.outcome {
            ShardOutcome::Durable(DurableOutcome::DecideOrphans(outcomes)) => outcomes,
            other => return Err(unexpected_outcome(&other)),
        }
    } else {
        // The shard has no orphans, and the command would raise its state version.
        vec![if decision == OrphanDecision::Adopt { Err(OrphanRefusal::Unknown) } else { Ok(()) }; count]
    };
    tracing::info!(shard = shard.id.0, ?decision, versions = outcomes.iter().flatten().count(), "orphans decided");
    let refusals = outcomes.iter().map(|outcome| outcome.err().map(|why| why.to_string()).unwrap_or_default());
    Ok(v1::DecideOrphansReply { refusals: refusals.collect() })
}

fn parse(groups: &Groups, shard: &HostedShard, id: v1::OrphanId) -> Result<VersionId, Refusal> {
    let namespace = NamespaceId(id.namespace);
    let key = key_of_shard(groups, shard, namespace, &id.key)?;
    Ok(VersionId { namespace, key, version: required("version", id.version)?.try_into()? })
}

fn message(Orphan { id, payload_bytes, nodes, .. }: Orphan) -> v1::Orphan {
    let key = id.key.as_bytes().to_vec().into();
    let id = v1::OrphanId { namespace: id.namespace.0, key, version: Some(id.version.into()) };
    v1::Orphan { id: Some(id), payload_bytes, nodes: nodes.into_iter().map(|node| node.0).collect() }
}
