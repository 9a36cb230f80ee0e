//! Tells a shard about the namespaces whose keys its catalog decides: those of durable values, and of objects.
//!
//! The feed does neither. A shard of a cluster that only caches thus keeps no catalog, and expects no inventories.

use super::HostedShard;
use crate::{
    calls::refusals,
    replica::hosted::{Hosted, PROPOSAL_TIMEOUT},
};
use quarry_meta_state::{
    Directory, Shard,
    shard::{ShardCommand, durable::DurableCommand, objects::ObjectCommand},
};
use quarry_proto::refusal::Refusal;
use quarry_wire::{grant::Class, ids::NamespaceId};
use std::sync::Arc;
use tokio::time::{Instant, sleep};

/// Waits for a durable namespace and then enables the catalog of `shard`, if this node leads it. Returns when it is
/// enabled or a group stops.
pub(crate) async fn follow_durable(directory: Arc<Hosted<Directory>>, shard: Arc<Hosted<Shard>>) {
    let mut directory_status = directory.watch();
    let mut shard_status = shard.watch();
    while !shard.read(Shard::is_durable_enabled) {
        if directory.read(|state| state.namespaces().any(|namespace| namespace.policy.slab_class() == Class::Durable)) {
            if let Err(refusal) = ensure_durable(&shard, Instant::now() + PROPOSAL_TIMEOUT).await {
                tracing::debug!(group = %shard.id(), %refusal, "durable values not enabled");
                sleep(refusals::RETRY).await;
            }
            continue;
        }
        // The pause keeps a busy shard from waking this task with every entry.
        let shard_changed = async {
            sleep(refusals::RETRY).await;
            shard_status.changed().await
        };
        tokio::select! {
            changed = directory_status.changed() => if changed.is_err() { return },
            changed = shard_changed => if changed.is_err() { return },
        }
    }
}

/// Enables the catalog of `shard`, unless it has one. That requires its leadership.
pub(crate) async fn ensure_durable(shard: &Hosted<Shard>, deadline: Instant) -> Result<(), Refusal> {
    if shard.read(Shard::is_durable_enabled) {
        return Ok(());
    }
    shard.leads()?;
    // Boxed, because this rare step would otherwise enlarge the future of every caller.
    let enable = Box::pin(shard.propose(ShardCommand::Durable(DurableCommand::Enable), deadline));
    enable.await.map(drop).map_err(refusals::not_proposed)
}

/// Tells `shard` that `namespace` holds objects, unless it knows. `directory` must have the namespace's policy.
pub(crate) async fn ensure_objects(
    directory: &Hosted<Directory>,
    shard: &HostedShard,
    namespace: NamespaceId,
    deadline: Instant,
) -> Result<(), Refusal> {
    if shard.hosted.read(|state| state.holds_objects(namespace)) {
        return Ok(());
    }
    let enable = async {
        shard.catch_up(Some(directory.read(Directory::feed_position).into()), deadline).await?;
        let done = shard.propose_object(ObjectCommand::Enable { namespace }, deadline).await;
        let outcome = done.map_err(refusals::not_proposed)?.outcome;
        outcome.map(drop).map_err(|refusal| refusals::not_ready(refusal.to_string(), refusals::RETRY))
    };
    Box::pin(enable).await
}
