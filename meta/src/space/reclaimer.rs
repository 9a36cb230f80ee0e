//! Returns extents to the directory, on the leaders of their shards.
//!
//! The timers and the drains in progress are local, and a new leader restarts them.
//!
//! One task per meta node does so, when other shards need the memory or it has long been idle. It prefers an extent
//! that is *reclaimable*: empty, or empty after its quarantine. Otherwise it has one compacted, or evicts one for a
//! *starved* shard, which has less memory and has failed an allocation. To *drain* an extent is to place no new slab in
//! it. An extent is *in transit* while only one of the directory and the shard has applied its lending or return.

use crate::{
    lending::{EXTENT_PROPOSAL_TIMEOUT, LENDINGS_AT_ONCE, PAUSE_FACTOR, shard_memory},
    metrics,
    replica::hosted::Hosted,
    shard::{HostedShard, reclaim::ReclaimState},
};
use futures::future::{join_all, select_all};
use quarry_meta_state::{
    Directory, Shard,
    lending::{ReclaimAction, ShardMemory, eviction_rank, plan_reclaim, prelent_extents, wanted},
    shard::{DropRefusal, ShardCommand, ShardOutcome},
};
use quarry_wire::ids::{ExtentId, LendNumber, NodeId, ShardId};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep, sleep_until};

/// Minimum pause between two rounds of the reclaimer.
const RECLAIM_PAUSE: Duration = Duration::from_millis(50);
/// How long an extent must be empty before it goes to another shard, so that a new borrower has time to use it.
const EMPTY_GRACE: Duration = Duration::from_secs(2);
/// An extent that stays empty this long is returned even if no shard requests it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Delay per [`eviction_rank`], so that shards do not all evict at once for the same starved shard.
const RANK_DELAY: Duration = Duration::from_secs(3);
/// If compaction frees no extent for a starved shard within this time, the donor evicts instead.
const COMPACTING_MAX: Duration = Duration::from_secs(10);

/// The empty extents of a shard and node that a round considers. It returns at most one of them.
const IDLE_CHOICES: usize = 32;

/// An extent and the number of its current lending.
type Lent = (ExtentId, LendNumber);

/// Timers that the reclaimer keeps between rounds.
#[derive(Default)]
struct ReclaimTimers {
    /// When each empty extent was first seen empty.
    empty: BTreeMap<(ShardId, Lent), Instant>,
    /// When each shard was first required to free an extent on a node.
    requested: BTreeMap<(ShardId, NodeId), Instant>,
}

/// Returns extents of the shards that this node leads: those in dead regions, those that other shards need, and those
/// that have long been idle. Runs until the directory stops.
///
/// `may_evict` allows evicting values to free an extent for a starved shard.
pub(crate) async fn run_reclaimer(directory: Arc<Hosted<Directory>>, shards: Arc<[HostedShard]>, may_evict: bool) {
    let mut watches: Vec<_> =
        std::iter::once(directory.watch()).chain(shards.iter().map(|shard| shard.hosted.watch())).collect();
    let mut timers = ReclaimTimers::default();
    loop {
        for watch in &mut watches {
            watch.mark_unchanged();
        }
        let (next, scan_time) = reclaim_round(&directory, &shards, may_evict, &mut timers).await;
        {
            let changed = select_all(watches.iter_mut().map(|watch| Box::pin(watch.changed())));
            tokio::select! {
                (changed, at, _) = changed => if changed.is_err() && at == 0 { return },
                () = async { sleep_until(next.unwrap_or_else(Instant::now)).await }, if next.is_some() => {}
            }
        }
        sleep(RECLAIM_PAUSE.max(scan_time * PAUSE_FACTOR)).await;
    }
}

/// Runs one round over the shards that this node leads. Returns the next timer expiry and the scan time.
async fn reclaim_round(
    directory: &Hosted<Directory>,
    shards: &[HostedShard],
    may_evict: bool,
    timers: &mut ReclaimTimers,
) -> (Option<Instant>, Duration) {
    let previous = std::mem::take(timers);
    if shards.iter().all(|shard| shard.hosted.leads().is_err()) {
        return (None, Duration::ZERO);
    }
    let now = Instant::now();
    let all = shard_memory(shards);
    let (lendable, in_transit) = directory.read(|directory| (directory.unlent(), directory.in_transit(&all)));
    let spares = BTreeMap::new();
    let mut round =
        Round { directory, may_evict, now, all: &all, lendable, in_transit, spares, previous, timers, next: None };
    let mut work = Vec::new();
    for (shard, own) in shards.iter().zip(&all) {
        if shard.hosted.leads().is_err() {
            shard.reclaim.clear();
            continue;
        }
        let Plan { drops, evictions, compacting } = round.plan_shard(shard, own);
        shard.reclaim.set_compacting(compacting);
        if !drops.is_empty() || !evictions.is_empty() {
            round.wake_at(now + EMPTY_GRACE);
            work.push(execute_reclaim(shard, drops, evictions));
        }
    }
    let scan_time = now.elapsed();
    join_all(work).await;
    (round.next, scan_time)
}

/// What a shard does in one round.
#[derive(Default)]
struct Plan {
    /// The extents to return.
    drops: Vec<Lent>,
    /// The nodes on which to evict an extent, each with the least size.
    evictions: Vec<(NodeId, u64)>,
    /// The nodes on which compaction should free an extent.
    compacting: BTreeSet<NodeId>,
}

/// One scan over the shards.
struct Round<'a> {
    directory: &'a Hosted<Directory>,
    may_evict: bool,
    now: Instant,
    all: &'a [ShardMemory],
    /// The size of each node's largest extent that is not lent.
    lendable: BTreeMap<NodeId, u64>,
    /// The size of each node's largest extent in transit.
    in_transit: BTreeMap<NodeId, u64>,
    /// Caches [`spare`].
    spares: BTreeMap<NodeId, u32>,
    previous: ReclaimTimers,
    /// The timers that still run. The others end with this round.
    timers: &'a mut ReclaimTimers,
    /// When the next round is due.
    next: Option<Instant>,
}

impl Round<'_> {
    fn plan_shard(&mut self, shard: &HostedShard, own: &ShardMemory) -> Plan {
        let dead = shard.hosted.read(|state| state.dead_extents().take(LENDINGS_AT_ONCE).collect());
        let mut plan = Plan { drops: dead, ..Plan::default() };
        if self.all.len() == 1 {
            // No other shard could use an extent.
            return plan;
        }
        // Copy the set instead of holding its lock: waiting grants take that lock while they read the state.
        let draining = shard.reclaim.draining();
        let gone: BTreeSet<ExtentId> =
            shard.hosted.read(|state| draining.into_iter().filter(|extent| state.held(*extent).is_none()).collect());
        shard.reclaim.retain_drains(|extent, drain| self.now < drain.until && !gone.contains(extent));

        let draining = shard.reclaim.draining();
        for node in own.nodes.keys() {
            let with_time = |lent: Lent| {
                let since = self.previous.empty.get(&(shard.id, lent)).copied().unwrap_or(self.now);
                self.timers.empty.insert((shard.id, lent), since);
                (since, lent)
            };
            let idle = shard.hosted.read(|state| idle_on(state, *node, &draining)).into_iter().map(with_time).collect();
            self.plan_node(shard, own, *node, idle, &mut plan);
        }
        plan
    }

    /// `idle` holds the shard's empty extents on `node`, each with the time since which it is empty.
    fn plan_node(
        &mut self,
        shard: &HostedShard,
        own: &ShardMemory,
        node: NodeId,
        mut idle: Vec<(Instant, Lent)>,
        plan: &mut Plan,
    ) {
        // Draining extents first, then the longest empty.
        let is_draining = |lent: &Lent| shard.reclaim.is_draining(lent.0);
        idle.sort_by_key(|(since, lent)| (!is_draining(lent), *since));
        match plan_reclaim(own, self.all, node, self.lendable.get(&node).copied()) {
            ReclaimAction::Reclaimable { least, at_once } => {
                let is_large =
                    |lent: &Lent| shard.hosted.read(|state| state.bytes_of(lent.0).is_some_and(|bytes| bytes >= least));
                let Some((since, lent)) = idle.into_iter().find(|(_, lent)| is_large(lent)) else {
                    return drain_reclaimable(&shard.hosted, &shard.reclaim, node, least);
                };
                if at_once {
                    // Drain it first, or this shard's writers reuse it before it is returned.
                    shard.reclaim.insert_drain(lent.0, true);
                }
                if at_once || is_draining(&lent) || self.is_due(since + EMPTY_GRACE) {
                    plan.drops.push(lent);
                }
            }
            ReclaimAction::Compacted { may_fall_back } => {
                plan.compacting.insert(node);
                if may_fall_back {
                    plan.evictions.extend(self.eviction_after(COMPACTING_MAX, own, node));
                }
            }
            // Delay the eviction: an extent in transit, or one that another shard frees soon, may be enough.
            ReclaimAction::Evicted => {
                let wait = if self.in_transit.contains_key(&node) { 2 * RANK_DELAY } else { RANK_DELAY };
                plan.evictions.extend(self.eviction_after(wait, own, node));
            }
            ReclaimAction::Keep => {
                shard.reclaim.retain_drains(|extent, _| extent.region.node != node);
                let held = own.nodes[&node];
                if let Some((since, lent)) = idle.first()
                    && held.can_spare()
                    && held.extents > *self.spares.entry(node).or_insert_with(|| spare(self.directory, node))
                    && self.is_due(*since + IDLE_TIMEOUT)
                {
                    plan.drops.push(*lent);
                }
            }
        }
    }

    /// The eviction on `node`, once the shard has been required to free an extent there for `wait` and its rank's
    /// delay.
    fn eviction_after(&mut self, wait: Duration, own: &ShardMemory, node: NodeId) -> Option<(NodeId, u64)> {
        if !self.may_evict {
            return None;
        }
        let since = self.previous.requested.get(&(own.shard, node)).copied().unwrap_or(self.now);
        self.timers.requested.insert((own.shard, node), since);
        let due = since + wait + RANK_DELAY * eviction_rank(own, self.all, node);
        if !self.is_due(due) {
            return None;
        }
        Some((node, wanted(own, self.all, node)))
    }

    /// Whether `at` has come. If not, a round runs then.
    fn is_due(&mut self, at: Instant) -> bool {
        if at > self.now {
            self.wake_at(at);
        }
        at <= self.now
    }

    fn wake_at(&mut self, at: Instant) {
        self.next = Some(self.next.map_or(at, |next| next.min(at)));
    }
}

/// The empty extents on `node` that are draining, and some of those that the planner would use last.
fn idle_on(state: &Shard, node: NodeId, draining: &BTreeSet<ExtentId>) -> BTreeSet<Lent> {
    let idle = |extent: ExtentId| Some((extent, state.idle(extent)?));
    let drained = draining.iter().copied().filter(|extent| extent.region.node == node).filter_map(idle);
    drained.chain(state.reclaimable_on(node, 0).filter_map(idle).take(IDLE_CHOICES)).collect()
}

/// Starts draining a reclaimable extent of at least `least` bytes on `node`, unless one that large is already draining.
fn drain_reclaimable(replica: &Hosted<Shard>, reclaim: &ReclaimState, node: NodeId, least: u64) {
    let draining = reclaim.draining();
    let reclaimable = replica.read(|state| {
        let is_candidate = |extent: &ExtentId| {
            extent.region.node == node && state.bytes_of(*extent).is_some_and(|bytes| bytes >= least)
        };
        if draining.iter().any(is_candidate) {
            return None;
        }
        state.reclaimable_on(node, least).next()
    });
    if let Some(extent) = reclaimable {
        reclaim.start_drain(extent);
    }
}

/// The number of extents on `node` that a shard keeps even if unused: its pre-lent share, and at least one.
fn spare(directory: &Hosted<Directory>, node: NodeId) -> u32 {
    let (total, shards) = directory.read(|directory| {
        (directory.regions_of(node).map(|it| directory.extent_count(it.state.region)).sum(), directory.shards())
    });
    prelent_extents(total, shards).max(1)
}

async fn execute_reclaim(shard: &HostedShard, drops: Vec<Lent>, to_evict: Vec<(NodeId, u64)>) {
    for (node, least) in to_evict {
        evict_extent(shard, node, least).await;
    }
    let deadline = Instant::now() + EXTENT_PROPOSAL_TIMEOUT;
    let drop = |(extent, lend)| shard.hosted.propose(ShardCommand::DropExtent { extent, lend }, deadline);
    for done in join_all(drops.into_iter().map(drop)).await {
        match done.map(|done| done.outcome) {
            Ok(ShardOutcome::DropExtent(Ok(()))) => metrics::extent_returned(shard.id),
            Ok(other) => {
                // A grant reused the extent in the meantime.
                if let ShardOutcome::DropExtent(Err(DropRefusal::InUse { extent, .. })) = &other {
                    shard.reclaim.cancel_drain(*extent);
                }
                tracing::debug!(shard = shard.id.0, outcome = ?other, "extent not returned");
            }
            Err(refusal) => tracing::debug!(shard = shard.id.0, %refusal, "extent not returned"),
        }
    }
}

/// Evicts the least recently used extent of at least `least` bytes on `node`, unless one is already draining for a
/// starved shard.
async fn evict_extent(shard: &HostedShard, node: NodeId, least: u64) {
    if shard.reclaim.drains_for_starved_shard(node) {
        return;
    }
    let last_used = |slab| shard.leases.of(slab).last_used;
    let victims = shard.hosted.frozen().victims_of_an_extent(node, least, last_used);
    let Some((extent, victims)) = victims else {
        return;
    };
    // Drain before evicting, so that no grant takes the freed ranges.
    shard.reclaim.insert_drain(extent, true);
    tracing::debug!(shard = shard.id.0, %extent, slabs = victims.len(), "evicting an extent for another shard");
    shard.evict(victims).await;
}
