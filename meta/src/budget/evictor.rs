//! Evicts the cached records of the namespaces that are close to their limit in the metadata budget.
//!
//! Values that are only in the disk tier go first, because they are older than those in memory. A durable namespace
//! loses only its copies in memory (*Durable means durable*). Speculative slabs go long before any namespace is close to
//! its limit.

use crate::{groups::Groups, replica::hosted::PROPOSAL_TIMEOUT, shard::HostedShard};
use quarry_meta_state::{
    Shard,
    shard::{
        Ages, ShardCommand,
        metadata::{Account, Part},
    },
};
use quarry_raft::Term;
use quarry_wire::ids::NamespaceId;
use std::{cmp::Reverse, sync::Arc, time::Duration};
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
    // No speculative slab is granted during an excess, so the search ends once it has found none.
    let mut may_have_speculative = true;
    loop {
        if let Ok(Err(_)) = timeout(IDLE_POLL, watch.changed()).await {
            return;
        }
        let began = Instant::now();
        let term = shard.hosted.leads().ok();
        ages.take_if(|(known, _)| Some(*known) != term);
        let over = if term.is_some() { over_their_limits(shard) } else { Vec::new() };
        let excess = shard.admission.budget().map_or(0, |it| it.speculative_excess(shard.hosted.read(Shard::metadata)));
        may_have_speculative |= excess == 0;
        let reclaims = excess > 0 && may_have_speculative;
        if let Some(term) = term
            && (reclaims || !over.is_empty())
        {
            shard.settle_leases(term).await;
            let (_, ages) = ages.get_or_insert_with(|| (term, Ages::new(shard.leases.inherited())));
            if reclaims {
                may_have_speculative = evict_speculative(shard, excess, ages).await;
            } else {
                run_round(shard, &over, ages).await;
            }
        }
        sleep(began.elapsed().clamp(PAUSE, IDLE_POLL)).await;
    }
}

/// The namespaces that should evict now, the largest first.
fn over_their_limits(shard: &HostedShard) -> Vec<(NamespaceId, Account)> {
    let Some(budget) = shard.admission.budget() else { return Vec::new() };
    shard.hosted.read(|state| {
        if !budget.is_near(state.metadata()) {
            return Vec::new();
        }
        let mut over = Vec::from_iter(state.accounts(budget).filter(|(_, account)| account.excess() > 0));
        over.sort_by_key(|(_, account)| Reverse(Part::Records.of(account.own)));
        over
    })
}

/// After an upgrade or a cut of the budget, small namespaces are over their limit too. They are spared for as long as one
/// of twice their size can evict, because that raises their limit.
async fn run_round(shard: &HostedShard, over: &[(NamespaceId, Account)], ages: &mut Ages) {
    let mut largest_evicting = 0;
    for (namespace, account) in over {
        let size = Part::Records.of(account.own);
        if size < largest_evicting / 2 {
            return;
        }
        let bytes = account.excess() + account.own.cached / BATCH_DIVISOR;
        if evict_from_disks(shard, *namespace, bytes).await || evict_from_memory(shard, *namespace, bytes, ages).await {
            largest_evicting = largest_evicting.max(size);
        }
    }
}

/// Returns whether it has found victims.
async fn evict_speculative(shard: &HostedShard, bytes: u64, ages: &mut Ages) -> bool {
    let Ok(now) = shard.hosted.log_now() else { return true };
    let state = shard.hosted.frozen();
    let mut victims = Vec::new();
    for namespace in state.object_namespaces() {
        let cached = state.metadata_of(namespace).cached;
        if cached > 0 && victims.is_empty() {
            let bytes = bytes + cached / BATCH_DIVISOR;
            victims = state.metadata_victims(namespace, bytes, now, ages, |slab| shard.leases.of(slab));
            victims.retain(|victim| state.is_speculative(victim.sequence));
        }
    }
    // While the copy exists, apply must copy whatever it changes.
    drop(state);
    let has_victims = !victims.is_empty();
    shard.evict(victims).await;
    has_victims
}

/// Returns whether it has found victims.
async fn evict_from_disks(shard: &HostedShard, namespace: NamespaceId, bytes: u64) -> bool {
    let state = shard.hosted.frozen();
    // The task is cancelled only when the runtime shuts down.
    let commands = spawn_blocking(move || state.disk_victims(namespace, bytes)).await.unwrap_or_default();
    let has_victims = !commands.is_empty();
    for command in commands {
        if let Err(refusal) = shard.hosted.propose(ShardCommand::Tier(command), Instant::now() + PROPOSAL_TIMEOUT).await
        {
            tracing::debug!(shard = shard.id.0, %refusal, "disk entries not evicted");
            break;
        }
    }
    has_victims
}

/// Returns whether it has found victims.
async fn evict_from_memory(shard: &HostedShard, namespace: NamespaceId, bytes: u64, ages: &mut Ages) -> bool {
    let Ok(now) = shard.hosted.log_now() else { return false };
    let victims = shard.hosted.frozen().metadata_victims(namespace, bytes, now, ages, |slab| shard.leases.of(slab));
    let has_victims = !victims.is_empty();
    shard.evict(victims).await;
    has_victims
}
