//! Distributes extents: the directory's leader lends them, and shard leaders return them.
//!
//! Both tasks read their local replicas and execute the plans of [`quarry_meta_state::lending`]. They exchange no
//! messages, because a shard's requests and returns are part of its replicated state. Only the timers and the drains in
//! progress are local, and a new leader restarts them.

use crate::{
    groups::{
        Groups,
        hosted::{Hosted, PROPOSAL_TIMEOUT},
    },
    metrics,
    service::rpc,
    shard::{HostedShard, reclaim::DrainingExtent},
};
use futures::{
    future::{join_all, select_all},
    stream::{FuturesUnordered, StreamExt as _},
};
use quarry_meta_state::{
    Directory, Shard,
    directory::{DirectoryCommand, DirectoryOutcome},
    lending::{
        IncomingExtent, ReclaimAction, ShardMemory, eviction_rank, incoming_extent, plan_reclaim, prelent_extents,
        wanted,
    },
    shard::{DropRefusal, ShardCommand, ShardOutcome},
};
use quarry_proto::refusal::Refusal;
use quarry_wire::ids::{ExtentId, LendNumber, NodeId, ShardId};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep, sleep_until};

/// Maximum extents lent in one round, and also the maximum taken back.
const LENDINGS_AT_ONCE: usize = 64;
/// Minimum pause of the lender after a round that proposed nothing.
const LEND_PAUSE: Duration = Duration::from_millis(5);
/// Minimum pause between two rounds of the reclaimer.
const RECLAIM_PAUSE: Duration = Duration::from_millis(50);
/// Scanning large shards blocks applies, so the pause is also at least this multiple of the scan time.
const PAUSE_FACTOR: u32 = 20;
/// How long an extent must be empty before it goes to another shard, so that a new borrower has time to use it.
const EMPTY_GRACE: Duration = Duration::from_secs(2);
/// An extent that stays empty this long is returned even if no shard requests it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Delay per [`eviction_rank`], so that shards do not all evict at once for the same starved shard.
const RANK_DELAY: Duration = Duration::from_secs(3);
/// If compaction frees no extent for a starved shard within this time, the donor evicts instead.
const COMPACTING_MAX: Duration = Duration::from_secs(10);
/// How long a grant waits for a requested extent.
const LEND_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of a shard's extent proposals. It is short because other work waits behind them.
const EXTENT_PROPOSAL_TIMEOUT: Duration = Duration::from_secs(2);

/// The memory of each shard according to the local replicas.
fn shard_memory(shards: &[HostedShard]) -> Vec<ShardMemory> {
    shards.iter().map(|shard| shard.reclaim.memory(&shard.hosted)).collect()
}

/// Lends extents and records returns while this node leads the directory. Returns when the directory stops.
pub(crate) async fn run_lender(directory: Arc<Hosted<Directory>>, shards: Arc<[HostedShard]>) {
    let mut watch = directory.watch();
    let mut watches: Vec<_> = shards.iter().map(|shard| shard.hosted.watch()).collect();
    loop {
        watch.mark_unchanged();
        for watch in &mut watches {
            watch.mark_unchanged();
        }
        let mut scan_time = Duration::ZERO;
        if directory.leads().is_ok() {
            let mut commands = returned(&directory, &shards);
            let began = Instant::now();
            let memory = shard_memory(&shards);
            commands.extend(directory.read(|directory| directory.plan_lending(&memory, LENDINGS_AT_ONCE)));
            scan_time = began.elapsed();
            if !commands.is_empty() {
                if !propose_all(&directory, commands).await {
                    sleep(rpc::RETRY).await;
                }
                continue;
            }
        }
        let mut shard_changes: FuturesUnordered<_> = watches.iter_mut().map(|watch| watch.changed()).collect();
        tokio::select! {
            changed = watch.changed() => if changed.is_err() { return },
            Some(_) = shard_changes.next() => {}
        }
        sleep(LEND_PAUSE.max(scan_time * PAUSE_FACTOR)).await;
    }
}

/// Commands for the returned extents that the directory still records as lent.
fn returned(directory: &Hosted<Directory>, shards: &[HostedShard]) -> Vec<DirectoryCommand> {
    let mut commands = Vec::new();
    for shard in shards {
        let given: Vec<_> = shard.hosted.read(|state| state.returned().collect());
        directory.read(|directory| {
            for (extent, lend) in given {
                if directory.lent(extent) == Some((shard.id, lend)) {
                    commands.push(DirectoryCommand::Returned { extent, shard: shard.id, lend });
                }
            }
        });
    }
    commands.truncate(LENDINGS_AT_ONCE);
    commands
}

async fn propose_all(directory: &Hosted<Directory>, commands: Vec<DirectoryCommand>) -> bool {
    let deadline = Instant::now() + PROPOSAL_TIMEOUT;
    let outcomes = join_all(commands.into_iter().map(|command| directory.propose(command, deadline))).await;
    outcomes.into_iter().fold(true, |all, outcome| match outcome.map(|done| done.outcome) {
        Ok(DirectoryOutcome::Lend(Ok(_)) | DirectoryOutcome::Returned(Ok(()))) => all,
        Ok(other) => {
            tracing::debug!(outcome = ?other, "lending command not applied");
            false
        }
        Err(refusal) => {
            tracing::debug!(%refusal, "lending command not applied");
            false
        }
    })
}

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
    let ReclaimTimers { empty, requested } = timers;
    if shards.iter().all(|shard| shard.hosted.leads().is_err()) {
        empty.clear();
        requested.clear();
        return (None, Duration::ZERO);
    }
    let now = Instant::now();
    let all = shard_memory(shards);
    let (lendable, in_transit) = directory.read(|directory| (directory.unlent(), directory.in_transit(&all)));
    let mut spares: BTreeMap<NodeId, u32> = BTreeMap::new();
    let mut next: Option<Instant> = None;
    let mut wake_at = |at: Instant| next = Some(next.map_or(at, |next| next.min(at)));
    let mut still_empty = BTreeSet::new();
    let mut still_requested = BTreeSet::new();
    let mut work = Vec::new();
    for (shard, own) in shards.iter().zip(&all) {
        if shard.hosted.leads().is_err() {
            shard.reclaim.draining.lock().clear();
            shard.reclaim.compacting.lock().clear();
            continue;
        }
        let (idle, dead): (Vec<Lent>, Vec<Lent>) =
            shard.hosted.read(|state| (state.idle_extents().collect(), state.dead_extents().collect()));
        let mut drops = dead.clone();
        // Copy the set instead of holding its lock: waiting grants take that lock while they read the state.
        let draining = shard.reclaim.draining();
        let gone: BTreeSet<ExtentId> =
            shard.hosted.read(|state| draining.into_iter().filter(|extent| state.held(*extent).is_none()).collect());
        shard.reclaim.draining.lock().retain(|extent, drain| now < drain.until && !gone.contains(extent));
        let mut by_node: BTreeMap<NodeId, Vec<(Instant, Lent)>> = BTreeMap::new();
        for lent in idle.into_iter().filter(|lent| !dead.contains(lent)) {
            still_empty.insert((shard.id, lent));
            let since = *empty.entry((shard.id, lent)).or_insert(now);
            by_node.entry(lent.0.region.node).or_default().push((since, lent));
        }
        let mut to_evict = Vec::new();
        let mut compacting = BTreeSet::new();
        for (node, held) in own.nodes.iter() {
            let mut idle = by_node.remove(node).unwrap_or_default();
            // Draining extents first, then the longest empty.
            let is_draining = |lent: &Lent| shard.reclaim.draining.lock().contains_key(&lent.0);
            idle.sort_by_key(|(since, lent)| (!is_draining(lent), *since));
            let first = idle.first().copied();
            let mut evict_after = |wait: Duration| {
                still_requested.insert((shard.id, *node));
                let due = *requested.entry((shard.id, *node)).or_insert(now)
                    + wait
                    + RANK_DELAY * eviction_rank(own, &all, *node);
                if due <= now { to_evict.push((*node, wanted(own, &all, *node))) } else { wake_at(due) }
            };
            let is_large = |lent: &Lent, least: u64| {
                shard.hosted.read(|state| state.bytes_of(lent.0).is_some_and(|bytes| bytes >= least))
            };
            match plan_reclaim(own, &all, *node, lendable.get(node).copied()) {
                ReclaimAction::Reclaimable { least, at_once } => {
                    match idle.into_iter().find(|(_, lent)| is_large(lent, least)) {
                        Some((since, lent)) => {
                            let return_at = if at_once || is_draining(&lent) { now } else { since + EMPTY_GRACE };
                            if at_once {
                                // Drain it first, or this shard's writers reuse it before it is returned.
                                shard.reclaim.insert_drain(lent.0, true);
                            }
                            if return_at <= now { drops.push(lent) } else { wake_at(return_at) }
                        }
                        None => drain_reclaimable(shard, *node, least),
                    }
                }
                ReclaimAction::Compacted { may_fall_back } => {
                    compacting.insert(*node);
                    if may_fall_back && may_evict {
                        evict_after(COMPACTING_MAX);
                    }
                }
                // Delay the eviction: an extent in transit, or one that another shard frees soon, may be enough.
                ReclaimAction::Evicted if may_evict => {
                    evict_after(if in_transit.contains_key(node) { 2 * RANK_DELAY } else { RANK_DELAY })
                }
                ReclaimAction::Evicted => {}
                ReclaimAction::Keep => {
                    shard.reclaim.draining.lock().retain(|extent, _| extent.region.node != *node);
                    let mut has_many =
                        || held.extents > *spares.entry(*node).or_insert_with(|| spare(directory, *node));
                    if let Some((since, lent)) = first.filter(|_| held.can_spare() && has_many()) {
                        if since + IDLE_TIMEOUT <= now { drops.push(lent) } else { wake_at(since + IDLE_TIMEOUT) }
                    }
                }
            }
        }
        *shard.reclaim.compacting.lock() = compacting;
        if !drops.is_empty() || !to_evict.is_empty() {
            wake_at(now + EMPTY_GRACE);
            work.push(execute_reclaim(shard, drops, to_evict));
        }
    }
    empty.retain(|lent, _| still_empty.contains(lent));
    requested.retain(|it, _| still_requested.contains(it));
    let scan_time = now.elapsed();
    join_all(work).await;
    (next, scan_time)
}

/// Starts draining a reclaimable extent of at least `least` bytes on `node`, unless one that large is already draining.
fn drain_reclaimable(shard: &HostedShard, node: NodeId, least: u64) {
    let draining = shard.reclaim.draining();
    let reclaimable = shard.hosted.read(|state| {
        let is_candidate = |extent: &ExtentId| {
            extent.region.node == node && state.bytes_of(*extent).is_some_and(|bytes| bytes >= least)
        };
        let is_draining = draining.iter().any(is_candidate);
        state.reclaimable_extents().find(|extent| !is_draining && is_candidate(extent))
    });
    if let Some(extent) = reclaimable {
        shard.reclaim.start_drain(extent);
    }
}

/// The number of extents on `node` that a shard keeps even if unused: its pre-lent share, and at least one.
fn spare(directory: &Hosted<Directory>, node: NodeId) -> u32 {
    let (total, shards) = directory.read(|directory| {
        let own = directory.extents().filter(|(extent, ..)| extent.region.node == node).count();
        (u32::try_from(own).unwrap_or(u32::MAX), directory.shards())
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
    let is_evicting =
        |(extent, drain): (&ExtentId, &DrainingExtent)| extent.region.node == node && drain.for_starved_shard;
    let in_progress = shard.reclaim.draining.lock().iter().any(is_evicting);
    if in_progress {
        return;
    }
    let last_used = |slab| shard.leases.of(slab).last_used;
    let victims = shard.hosted.read(|state| state.victims_of_an_extent(node, least, last_used));
    let Some((extent, victims)) = victims else {
        return;
    };
    // Drain before evicting, so that no grant takes the freed ranges.
    shard.reclaim.insert_drain(extent, true);
    tracing::debug!(shard = shard.id.0, %extent, slabs = victims.len(), "evicting an extent for another shard");
    shard.evict(victims).await;
}

/// Per node: the extent that `shard` can get without eviction (from a donor or in transit), and the number of extents
/// that it already holds there.
pub(crate) fn expected_extents(groups: &Groups, shard: &HostedShard) -> BTreeMap<NodeId, (IncomingExtent, u32)> {
    let all = shard_memory(&groups.shards);
    expected_extents_of(shard.id, &all, &groups.lent_to().in_transit(&all))
}

/// The pure part of [`expected_extents`]. `in_transit` holds the size of each node's largest extent in transit.
fn expected_extents_of(
    shard: ShardId,
    all: &[ShardMemory],
    in_transit: &BTreeMap<NodeId, u64>,
) -> BTreeMap<NodeId, (IncomingExtent, u32)> {
    let Some(own) = all.iter().find(|it| it.shard == shard) else { return BTreeMap::new() };
    let nodes: BTreeSet<NodeId> = all.iter().flat_map(|it| it.nodes.keys()).chain(in_transit.keys()).copied().collect();
    let has = |node: &NodeId| own.nodes.get(node).map_or(0, |held| held.extents);
    let arrival = |node: NodeId| {
        incoming_extent(own, all, node).max(in_transit.get(&node).copied().map(IncomingExtent::Reclaimable))
    };
    nodes.into_iter().filter_map(|node| Some((node, (arrival(node)?, has(&node))))).collect()
}

/// Whether other shards may still free memory for `shard` on one of `nodes`, so that a shortage is not terminal.
pub(crate) fn may_be_freed(groups: &Groups, shard: &HostedShard, nodes: &BTreeSet<NodeId>, may_evict: bool) -> bool {
    if nodes.is_empty() {
        return false;
    }
    let all = shard_memory(&groups.shards);
    let Some(own) = all.iter().find(|it| it.shard == shard.id) else { return false };
    let has = |it: &ShardMemory, node: &NodeId| it.nodes.get(node).copied().unwrap_or_default();
    nodes.iter().any(|node| {
        let others = all.iter().filter(|other| other.shard != shard.id).map(|other| (other, has(other, node)));
        incoming_extent(own, &all, *node).is_some()
            || others.into_iter().any(|(other, held)| {
                held.reclaimable > 0
                    || held.extents > 0 && other.has_grants
                    || may_evict && held.has_surplus_over(&has(own, node))
            })
    })
}

/// Requests an extent on each of `nodes` that has no room for a slot of `bytes`.
///
/// # Errors
/// [`Refusal`] if this node no longer leads or the proposal fails.
pub(crate) async fn request_extents(
    shard: &HostedShard,
    nodes: &BTreeSet<NodeId>,
    bytes: u64,
    deadline: Instant,
) -> Result<(), Refusal> {
    let draining = shard.reclaim.draining();
    let nodes: Vec<NodeId> = shard.hosted.read(|state| {
        let needs_extent = |node: NodeId| !state.wants(node, bytes) && !state.has_place_on(node, bytes, &draining);
        nodes.iter().copied().filter(|node| needs_extent(*node)).collect()
    });
    want(shard, nodes, bytes, deadline).await
}

/// Requests an extent on each of `nodes`, where loads of durable values found no room outside the memory reserved for
/// writers. A request lasts until an extent arrives, so it is made only if one is available or the shard has none on
/// that node.
///
/// # Errors
/// [`Refusal`] if this node no longer leads or the proposal fails.
pub(crate) async fn request_extents_for_loads(
    groups: &Groups,
    shard: &HostedShard,
    mut nodes: Vec<NodeId>,
    bytes: u64,
) -> Result<(), Refusal> {
    let lendable = groups.lendable();
    let expected = expected_extents(groups, shard);
    let own = shard.reclaim.memory(&shard.hosted);
    nodes.retain(|node| {
        let held = own.nodes.get(node).copied().unwrap_or_default();
        held.wanted < Some(bytes) && (held.extents == 0 || lendable.contains_key(node) || expected.contains_key(node))
    });
    want(shard, nodes, bytes, Instant::now() + EXTENT_PROPOSAL_TIMEOUT).await
}

async fn want(shard: &HostedShard, nodes: Vec<NodeId>, bytes: u64, deadline: Instant) -> Result<(), Refusal> {
    if nodes.is_empty() {
        return Ok(());
    }
    let deadline = deadline.min(Instant::now() + EXTENT_PROPOSAL_TIMEOUT);
    shard.hosted.propose(ShardCommand::Want { nodes, bytes }, deadline).await.map(|_| ())
}

/// Waits until one of `nodes` has room for a slot of `bytes`. Returns false on timeout.
pub(crate) async fn wait_for_room(
    shard: &HostedShard,
    nodes: &BTreeSet<NodeId>,
    bytes: u64,
    deadline: Instant,
) -> bool {
    let deadline = deadline.min(Instant::now() + LEND_TIMEOUT);
    let has_room = |state: &Shard| {
        let draining = shard.reclaim.draining();
        nodes.iter().any(|node| state.has_place_on(*node, bytes, &draining))
    };
    !nodes.is_empty() && shard.hosted.wait_for(deadline, has_room).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::reclaim::ReclaimState;
    use quarry_meta_state::lending::NodeMemory;
    use quarry_wire::ids::{ExtentIndex, Generation, RegionId, RegionIndex};

    fn extent(node: u64, index: u32) -> ExtentId {
        let region = RegionId { node: NodeId(node), index: RegionIndex(0) };
        ExtentId { region, index: ExtentIndex(index) }
    }

    #[test]
    fn local_writers_cancel_drains_except_those_for_a_starved_shard() {
        let lending = ReclaimState::default();
        let (cancellable, starved, other) = (extent(1, 0), extent(1, 1), extent(2, 0));
        lending.start_drain(cancellable);
        lending.insert_drain(starved, true);
        assert_eq!(lending.draining(), [cancellable, starved].into(), "both are draining");
        assert!(!lending.cancel_own_drains([other]), "that extent was not draining");
        assert_eq!(lending.draining(), [cancellable, starved].into());
        assert!(lending.cancel_own_drains([cancellable, starved, other]));
        assert_eq!(lending.draining(), [starved].into());
        assert!(!lending.cancel_own_drains([starved]), "a drain for a starved shard is not cancelled");
        lending.cancel_drain(starved);
        assert_eq!(lending.draining(), BTreeSet::new());
    }

    #[test]
    fn expected_extents_include_those_in_transit() {
        let node = |id| NodeId(id);
        let held = |extents: u32, room, reclaimable| NodeMemory {
            extents,
            bytes: u64::from(extents) * 100,
            room,
            reclaimable,
            reclaimable_largest: 100,
            largest: 100,
            wanted: None,
        };
        let with = |shard, nodes: &[(u64, NodeMemory)]| ShardMemory {
            shard: ShardId(shard),
            generation: Generation(1),
            nodes: Arc::new(nodes.iter().map(|(id, held)| (node(*id), *held)).collect()),
            has_grants: true,
            is_written: true,
            is_evicting: false,
        };
        let full = held(2, 0, 0);
        let all = [
            with(1, &[(1, full), (2, full), (3, full)]),
            with(2, &[(1, held(3, 300, 3)), (2, full), (3, held(9, 500, 0))]),
        ];
        let in_transit = BTreeMap::from([(node(2), 64), (node(3), 64), (node(4), 32)]);
        let actual = expected_extents_of(ShardId(1), &all, &in_transit);
        let expected = [
            (node(1), (IncomingExtent::Reclaimable(100), 2)),
            (node(2), (IncomingExtent::Reclaimable(64), 2)),
            // An extent in transit arrives sooner than one that needs compaction.
            (node(3), (IncomingExtent::Reclaimable(64), 2)),
            (node(4), (IncomingExtent::Reclaimable(32), 0)),
        ];
        assert_eq!(actual, expected.into());
        assert_eq!(
            expected_extents_of(ShardId(1), &all, &BTreeMap::new()).get(&node(2)),
            None,
            "no shard has spare memory on that node"
        );
        assert_eq!(expected_extents_of(ShardId(7), &all, &in_transit), BTreeMap::new());
    }
}
