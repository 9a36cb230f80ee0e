//! Answers `ApplyRevocations`, by which an operator installs a new signed list of revoked serials. The directory's
//! leader verifies the list, and proposes it if it extends the current one. It then waits briefly until the shards have
//! purged the copies that the revoked keys signed.

use crate::{
    calls::refusals::unexpected_outcome, config::MetaConfig, datanodes::purge, groups::Groups,
    service::validate::node_refused,
};
use quarry_meta_state::directory::{DirectoryCommand, DirectoryOutcome};
use quarry_proto::{convert, refusal::Refusal, v1};
use quarry_wire::{certificate::Revocations, ids::FeedNumber, signed::Signed};
use tokio::time::Instant;

pub(crate) async fn apply(
    config: &MetaConfig,
    groups: &Groups,
    request: v1::ApplyRevocationsRequest,
    deadline: Instant,
) -> Result<v1::ApplyRevocationsReply, Refusal> {
    groups.directory.leads()?;
    groups.ensure_bootstrapped()?;
    let list: Signed<Revocations> = convert::signed(&request.list)?;
    let number = list.statement.number;
    let deadline = deadline.min(Instant::now() + config.call_deadline);
    let feed = publish(groups, list, deadline).await?;
    // The list is in force: a slow purge must not turn the reply into a timeout.
    let purge_deadline = deadline - deadline.saturating_duration_since(Instant::now()) / 2;
    for shard in groups.shards.iter() {
        if !purge::wait(&groups.directory, &shard.hosted, purge_deadline).await {
            break;
        }
    }
    Ok(v1::ApplyRevocationsReply { number, feed: Some(feed.into()) })
}

/// Verifies `list`, and makes it the directory's. `deadline` must be at most the configured `call_deadline` away.
pub(crate) async fn publish(
    groups: &Groups,
    list: Signed<Revocations>,
    deadline: Instant,
) -> Result<FeedNumber, Refusal> {
    let number = list.statement.number;
    groups
        .keyring()?
        .verify(list.clone())
        .map_err(|error| Refusal::Untrusted(v1::Untrusted { why: format!("revocation list {number}: {error}") }))?;
    match groups.directory.propose_checked(DirectoryCommand::Revoke(list), deadline).await?.outcome {
        DirectoryOutcome::Node(Ok(feed)) => Ok(feed),
        DirectoryOutcome::Node(Err(refusal)) => Err(node_refused(refusal)),
        other => Err(unexpected_outcome(&other)),
    }
}
