//! Finishes the deletes of namespaces: purges the shards that this node leads, and takes the directory's next step if
//! it leads that. All progress is replicated, so a new leader simply continues.
//!
//! To *purge* a shard is to drop the namespace's keys there, one batch per command. A *released* object is one that a
//! purge has dropped while its upload was not settled yet.

use crate::{groups::Groups, replica::hosted::PROPOSAL_TIMEOUT, shard::HostedShard};
use futures::future::join_all;
use quarry_meta_state::{
    Shard,
    directory::{DirectoryCommand, Namespace, Removal},
    shard::{PurgeCommand, ShardCommand},
};
use quarry_proto::v1;
use quarry_wire::ids::NamespaceId;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout};

/// Interval of the checks while a delete is running.
const POLL: Duration = Duration::from_millis(20);
/// Interval otherwise. After a restore a shard can have work that the directory counts as done.
const IDLE_POLL: Duration = Duration::from_secs(1);

/// Runs until dropped, or until the directory stops.
pub(crate) async fn run(groups: Arc<Groups>) {
    let mut changes = groups.directory.watch();
    loop {
        changes.mark_unchanged();
        let has_purged = join_all(groups.shards.iter().map(purge)).await.contains(&true);
        let running = running(&groups);
        for (namespace, _) in &running {
            advance(&groups, namespace).await;
        }
        if has_purged {
            continue;
        }
        if !running.is_empty() {
            sleep(POLL).await;
        } else if matches!(timeout(IDLE_POLL, changes.changed()).await, Ok(Err(_))) {
            return;
        }
    }
}

fn running(groups: &Groups) -> Vec<(Namespace, Removal)> {
    groups.directory.read(|directory| directory.running_removals().map(|(it, phase)| (it.clone(), phase)).collect())
}

/// Drops one batch, if this node leads the shard. Returns whether it did.
async fn purge(shard: &HostedShard) -> bool {
    if shard.hosted.leads().is_err() {
        return false;
    }
    let Some(namespace) = shard.hosted.read(Shard::next_purge) else {
        return false;
    };
    let command = ShardCommand::Purge(PurgeCommand::Continue(namespace));
    if let Err(refusal) = shard.hosted.propose(command, Instant::now() + PROPOSAL_TIMEOUT).await {
        tracing::debug!(shard = shard.id.0, %namespace, %refusal, "batch not purged");
        return false;
    }
    true
}

async fn advance(groups: &Groups, Namespace { id, name, .. }: &Namespace) {
    if groups.directory.leads().is_err() {
        return;
    }
    let remains: Vec<_> = groups.shards.iter().map(|shard| shard.hosted.read(|state| state.remains(*id))).collect();
    let Some(step) = groups.directory.read(|directory| directory.plan_removal(*id, &remains)) else { return };
    match groups.directory.propose(DirectoryCommand::Namespace(step), Instant::now() + PROPOSAL_TIMEOUT).await {
        Ok(_) => {
            let phase = groups.directory.read(|directory| directory.removal(*id));
            tracing::info!(namespace = %id, name, ?phase, "namespace delete advanced");
        }
        Err(refusal) => tracing::debug!(namespace = %id, %refusal, "namespace delete not advanced"),
    }
}

/// What a purge of `namespace` would lose in this shard, and what it waits for. Only a delete waits for tombstones.
pub(crate) fn leftovers(state: &Shard, namespace: NamespaceId, is_delete: bool) -> v1::Leftovers {
    let remains = state.remains(namespace);
    // A released object that a user has deleted since is a tombstone.
    let released = || state.released_objects(namespace).filter(|record| record.manifest.is_some());
    let tombstone = state.due_checks(namespace).next().filter(|record| is_delete && record.manifest.is_none());
    v1::Leftovers {
        unuploaded: remains.unuploaded,
        unsettled: released().count() as u64 + if is_delete { remains.tombstones } else { 0 },
        detail: tombstone.map(|record| record.detail.as_str().to_owned()).unwrap_or_default(),
        heads: 0,
    }
}

/// The leftovers of a delete in the local replicas of all shards.
pub(crate) fn total_leftovers(groups: &Groups, namespace: NamespaceId) -> v1::Leftovers {
    let shards = groups.shards.iter().map(|shard| shard.hosted.read(|state| leftovers(state, namespace, true)));
    shards.fold(v1::Leftovers::default(), |total, shard| v1::Leftovers {
        unuploaded: total.unuploaded + shard.unuploaded,
        unsettled: total.unsettled + shard.unsettled,
        detail: total.detail.max(shard.detail),
        heads: 0,
    })
}

/// One sentence for each delete whose requests to the origin fail.
pub(crate) fn stalled_deletes(groups: &Groups) -> Vec<String> {
    let fails = |id| {
        let is_failing = |state: &Shard| state.due_checks(id).next().is_some_and(|record| record.failures > 0);
        groups.shards.iter().any(|shard| shard.hosted.read(is_failing))
    };
    let stalled = running(groups).into_iter().filter(|(namespace, phase)| phase.is_final() && fails(namespace.id));
    let warning = |(Namespace { name, .. }, _)| {
        format!(
            "the delete of namespace {name} waits for its origin: repair the origin, or run quarry namespace delete \
             {name} --abandon-origin"
        )
    };
    stalled.map(warning).collect()
}
