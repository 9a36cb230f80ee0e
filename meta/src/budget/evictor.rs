//! Evicts the cached records of the namespaces that are close to their limit in the metadata budget.
//!
//! Values that are only in the disk tier go first, because they are older than those in memory. A durable namespace
//! loses only its copies in memory (*Durable means durable*).

use crate::{groups::Groups, replica::hosted::PROPOSAL_TIMEOUT, shard::HostedShard};
use quarry_meta_state::{
    Feature,
    shard::{Ages, ShardCommand},
};
use quarry_raft::Term;
use quarry_wire::ids::NamespaceId;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep, timeout},
};

/// The shortest pause between two rounds. A pause is also as long as the last round took.
const PAUSE: Duration = Duration::from_millis(20);
/// The budget can shrink without an entry in the log.
const IDLE_POLL: Duration = Duration::from_secs(1);
/// A round frees 1/N of a namespace's cached records beyond its excess, so that rounds are rare.
const BATCH_DIVISOR: u64 = 128;

/// Evicts in one shard while this node leads it. Returns when the group stops.
pub(crate) async fn run_evictor(groups: Arc<Groups>, index: usize) {
    let shard = &groups.shards[index];
    let mut watch = shard.hosted.watch();
    let mut ages: Option<(Term, Ages)> = None;
    loop {
        if let Ok(Err(_)) = timeout(IDLE_POLL, watch.changed()).await {
            return;
        }
        let began = Instant::now();
        let term = shard.hosted.leads().ok();
        ages.take_if(|(known, _)| Some(*known) != term);
        if let Some(term) = term {
            let excess = evict_from_disks(shard, excess(shard)).await;
            if !excess.is_empty() {
                shard.settle_leases(term).await;
                let (_, ages) = ages.get_or_insert_with(|| (term, Ages::new(shard.leases.inherited())));
                evict_from_memory(shard, &excess, ages).await;
            }
        }
        sleep(began.elapsed().clamp(PAUSE, IDLE_POLL)).await;
    }
}

/// The bytes that each namespace should free now.
fn excess(shard: &HostedShard) -> BTreeMap<NamespaceId, u64> {
    let Some(budget) = shard.admission.budget() else { return BTreeMap::new() };
    shard.hosted.read(|state| {
        if !state.supports(Feature::MetadataBudget) || !budget.is_near(state.metadata()) {
            return BTreeMap::new();
        }
        let mut over = Vec::from_iter(state.accounts(budget).filter(|(_, account)| account.excess() > 0));
        // After an upgrade or a cut of the budget, even the smallest namespace is over its limit, until the large ones
        // have shrunk.
        let largest = over.iter().map(|(_, account)| account.own.cached).max().unwrap_or(0);
        over.retain(|(_, account)| account.own.cached >= largest / 2 || !account.is_small());
        over.into_iter()
            .map(|(namespace, account)| (namespace, account.excess() + account.own.cached / BATCH_DIVISOR))
            .collect()
    })
}

/// Returns the excess of the namespaces that had no disk entry to give up.
async fn evict_from_disks(shard: &HostedShard, excess: BTreeMap<NamespaceId, u64>) -> BTreeMap<NamespaceId, u64> {
    let mut left = BTreeMap::new();
    for (namespace, bytes) in excess {
        let Ok(term) = shard.hosted.leads() else { break };
        let state = shard.hosted.frozen();
        // The task is cancelled only when the runtime shuts down.
        let commands = spawn_blocking(move || state.disk_victims(namespace, bytes)).await.unwrap_or_default();
        if commands.is_empty() {
            left.insert(namespace, bytes);
        }
        for command in commands {
            let deadline = Instant::now() + PROPOSAL_TIMEOUT;
            if let Err(refusal) = shard.hosted.propose_in(term, ShardCommand::Tier(command), deadline).await {
                tracing::debug!(shard = shard.id.0, %refusal, "disk entries not evicted");
                break;
            }
        }
    }
    left
}

async fn evict_from_memory(shard: &HostedShard, excess: &BTreeMap<NamespaceId, u64>, ages: &mut Ages) {
    let Ok(now) = shard.hosted.log_now() else { return };
    let batches = shard.hosted.frozen().metadata_victims(excess, now, ages, |slab| shard.leases.of(slab));
    for victims in batches {
        if !shard.evict(victims).await {
            return;
        }
    }
}
