//! `ListOrphans` and `DecideOrphans`: the versions that journals hold but a restored shard does not know.
//!
//! An administrator *adopts* an orphan, which makes it a value again, or *discards* it. After a restore, a namespace's
//! number may belong to another namespace than the one that the orphan was written to. The protocol calls such an
//! orphan `foreign`, and it cannot be adopted in place.

use crate::{
    calls::refusals::{self, unexpected_outcome},
    groups::Groups,
    service::{control::probe::at_one_index, validate::key_of_shard},
};
use quarry_meta_state::{
    Shard,
    shard::{
        ShardCommand, ShardOutcome,
        durable::{DurableCommand, DurableOutcome, Orphan, OrphanDecision, OrphanRefusal, VersionId, WrittenTo},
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

/// Maximum orphans per reply. Each repeats its key for every page.
const LISTED_MAX: usize = 256;

pub(crate) async fn list(
    groups: &Groups,
    request: v1::ListOrphansRequest,
    deadline: Instant,
) -> Result<v1::ListOrphansReply, Refusal> {
    let shard = groups.shard(ShardId(request.shard))?;
    let after = request.after.map(|id| parse(groups, shard.id, id)).transpose()?;
    let read = |state: &Shard| state.orphans(after).take(LISTED_MAX).map(|it| message(state, it)).collect();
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
        return Err(refusals::too_large("orphans", ORPHANS_PER_CALL_MAX, count));
    }
    let versions: Vec<_> =
        request.orphans.into_iter().map(|id| parse(groups, shard.id, id)).collect::<Result<_, _>>()?;
    versions.iter().try_for_each(|id| shard.check_history(id.namespace))?;
    let doubt = |state: &Shard, id| if decision == OrphanDecision::Adopt { foreign_refusal(state, id) } else { None };
    let read = |state: &Shard| (state.is_durable_enabled(), versions.iter().map(|id| doubt(state, id)).collect());
    let (is_enabled, doubts): (bool, Vec<Option<String>>) = at_one_index(groups, shard, None, deadline, read).await?;
    let undoubted = versions.into_iter().zip(&doubts).filter(|(_, doubt)| doubt.is_none());
    let versions: Vec<_> = undoubted.map(|(id, _)| id).collect();
    let outcomes = if is_enabled {
        let command = ShardCommand::Durable(DurableCommand::DecideOrphans { decision, versions });
        match shard.hosted.propose(command, deadline).await?.outcome {
            ShardOutcome::Durable(DurableOutcome::DecideOrphans(outcomes)) => outcomes,
            other => return Err(unexpected_outcome(&other)),
        }
    } else {
        // The shard has no orphans, and the command would make it keep a catalog.
        vec![if decision == OrphanDecision::Adopt { Err(OrphanRefusal::Unknown) } else { Ok(()) }; count]
    };
    tracing::info!(shard = shard.id.0, ?decision, versions = outcomes.iter().flatten().count(), "orphans decided");
    // The reply has one text per requested orphan: the objection from above, or else the shard's. Empty means success.
    let mut refusals = outcomes.iter().map(|outcome| outcome.err().map(|why| why.to_string()).unwrap_or_default());
    let refusals = doubts.into_iter().filter_map(|doubt| doubt.or_else(|| refusals.next())).collect();
    Ok(v1::DecideOrphansReply { refusals })
}

/// Why an orphan must not become a value of the namespace that has its number.
fn foreign_refusal(state: &Shard, id: &VersionId) -> Option<String> {
    if !state.has_orphan(id) {
        return None;
    }
    let number = id.namespace.0;
    let adopt = format!("raft-admin orphan adopt --namespace {number} --all --into NAME");
    match state.written_to(id.namespace) {
        WrittenTo::Same if state.is_deleted(id.namespace) => {
            Some(format!("its namespace was deleted: discard it, or name another with {adopt}"))
        }
        WrittenTo::Same => None,
        WrittenTo::Named(name) => {
            Some(format!("it was written to the namespace {name}: create that one, or name another with {adopt}"))
        }
        WrittenTo::Unknown => {
            Some(format!("the cluster cannot tell which namespace had the number {number}: name it with {adopt}"))
        }
    }
}

fn parse(groups: &Groups, shard: ShardId, id: v1::OrphanId) -> Result<VersionId, Refusal> {
    let namespace = NamespaceId(id.namespace);
    let key = key_of_shard(groups, shard, namespace, &id.key)?;
    Ok(VersionId { namespace, key, version: required("version", id.version)?.try_into()? })
}

fn message(state: &Shard, Orphan { id, payload_bytes, nodes, pages, .. }: Orphan) -> v1::Orphan {
    let (foreign, written_to) = match state.written_to(id.namespace) {
        WrittenTo::Same => (false, String::new()),
        WrittenTo::Named(name) => (true, name),
        WrittenTo::Unknown => (true, String::new()),
    };
    let pages = pages.iter().map(|(node, page)| v1::HeldPage { node: node.0, page: Some(page.into()) }).collect();
    let key = id.key.as_bytes().to_vec().into();
    let id = v1::OrphanId { namespace: id.namespace.0, key, version: Some(id.version.into()) };
    v1::Orphan {
        id: Some(id),
        payload_bytes,
        nodes: nodes.into_iter().map(|node| node.0).collect(),
        pages,
        foreign,
        written_to,
    }
}
