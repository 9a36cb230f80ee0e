//! Lends extents on the directory's leader, and requests them for shards. `reclaimer` returns them.
//!
//! Lender and reclaimer read their local replicas and execute the plans of [`quarry_meta_state::lending`]. They
//! exchange no messages, because a shard's requests and returns are part of its replicated state.
//!
//! A *donor* is a shard that gives up an extent for another. An extent is *in transit* while only one of the directory
//! and the shard has applied its lending or return.

use crate::{
    calls::refusals,
    groups::Groups,
    replica::hosted::{Hosted, PROPOSAL_TIMEOUT},
    shard::HostedShard,
};
use futures::{
    future::join_all,
    stream::{FuturesUnordered, StreamExt as _},
};
use quarry_meta_state::{
    Directory, Shard,
    directory::{DirectoryCommand, DirectoryOutcome},
    lending::{IncomingExtent, ShardMemory, incoming_extent},
    shard::ShardCommand,
};
use quarry_proto::refusal::Refusal;
use quarry_wire::ids::{NodeId, ShardId};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// Maximum extents lent in one round, and also the maximum taken back. They fit into one log entry or two.
pub(crate) const LENDINGS_AT_ONCE: usize = 1024;
/// Minimum pause of the lender after a round that proposed nothing.
const LEND_PAUSE: Duration = Duration::from_millis(5);
/// A round visits every node of every shard, so the pause is also at least this multiple of the scan time.
pub(crate) const PAUSE_FACTOR: u32 = 20;
/// How long a grant waits for a requested extent.
const LEND_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of a shard's extent proposals. It is short because other work waits behind them.
pub(crate) const EXTENT_PROPOSAL_TIMEOUT: Duration = Duration::from_secs(2);

/// The memory of each shard according to the local replicas.
pub(crate) fn shard_memory(shards: &[HostedShard]) -> Vec<ShardMemory> {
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
                    sleep(refusals::RETRY).await;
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

/// Returns whether all of `commands` have taken effect.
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

/// Per node: the extent that `shard` can get without eviction (from a donor or in transit), and the number of extents
/// that it already holds there.
pub(crate) fn expected_extents(groups: &Groups, shard: ShardId) -> BTreeMap<NodeId, (IncomingExtent, u32)> {
    let all = shard_memory(&groups.shards);
    expected_extents_of(shard, &all, &groups.lent_to().in_transit(&all))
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
        let from_donor = incoming_extent(own, all, node);
        // `Reclaimable` means that no values must be moved out first. That is also true of an extent in transit.
        let on_its_way = in_transit.get(&node).copied().map(IncomingExtent::Reclaimable);
        // The order is `None` < `Compacted` < `Reclaimable`, because a compaction may fail. Size breaks a tie.
        from_donor.max(on_its_way)
    };
    nodes.into_iter().filter_map(|node| Some((node, (arrival(node)?, has(&node))))).collect()
}

/// Whether other shards may still free memory for `shard` on one of `nodes`, so that a shortage is not terminal.
pub(crate) fn may_be_freed(groups: &Groups, shard: ShardId, nodes: &BTreeSet<NodeId>, may_evict: bool) -> bool {
    if nodes.is_empty() {
        return false;
    }
    let all = shard_memory(&groups.shards);
    let Some(own) = all.iter().find(|it| it.shard == shard) else { return false };
    let has = |it: &ShardMemory, node: &NodeId| it.nodes.get(node).copied().unwrap_or_default();
    nodes.iter().any(|node| {
        let others = all.iter().filter(|other| other.shard != shard).map(|other| (other, has(other, node)));
        incoming_extent(own, &all, *node).is_some()
            || others.into_iter().any(|(other, held)| {
                // An extent that is all free or in quarantine can be returned.
                let has_empty_extent = held.reclaimable > 0;
                // An open grant may leave slots unused, which are then freed.
                let may_free_slots = held.extents > 0 && other.has_grants;
                // A donor evicts only if it has a surplus: two extents more than this shard, or any extent if this
                // shard has none and the donor requests none.
                has_empty_extent || may_free_slots || may_evict && held.has_surplus_over(&has(own, node))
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
    want(&shard.hosted, nodes, bytes, deadline).await
}

/// Requests an extent on each of `nodes`, where loads of durable values found no room outside the memory reserved for
/// writers.
///
/// A request lasts until an extent arrives. Meanwhile the shard counts as short of memory, and donors may evict their
/// values for it. So it asks only if an extent is available, or if it has none on that node.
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
    let expected = expected_extents(groups, shard.id);
    let own = shard.reclaim.memory(&shard.hosted);
    nodes.retain(|node| {
        let held = own.nodes.get(node).copied().unwrap_or_default();
        let is_requested = held.wanted.is_some_and(|slot_bytes| slot_bytes >= bytes);
        !is_requested && (held.extents == 0 || lendable.contains_key(node) || expected.contains_key(node))
    });
    want(&shard.hosted, nodes, bytes, Instant::now() + EXTENT_PROPOSAL_TIMEOUT).await
}

async fn want(replica: &Hosted<Shard>, nodes: Vec<NodeId>, bytes: u64, deadline: Instant) -> Result<(), Refusal> {
    if nodes.is_empty() {
        return Ok(());
    }
    let deadline = deadline.min(Instant::now() + EXTENT_PROPOSAL_TIMEOUT);
    replica.propose(ShardCommand::Want { nodes, bytes }, deadline).await.map(|_| ())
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
    use quarry_wire::ids::{ExtentId, ExtentIndex, Generation, RegionId, RegionIndex};

    fn extent(node: u64, index: u32) -> ExtentId {
        let region = RegionId { node: NodeId(node), index: RegionIndex(0) };
        ExtentId { region, index: ExtentIndex(index) }
    }

    #[test]
    fn local_writers_cancel_drains_except_those_for_a_starved_shard() {
        let lending = ReclaimState::default();
        let (cancellable, starved, other) = (extent(1, 0), extent(1, 1), extent(2, 0));
        lending.start_drain(cancellable);
        // A starved shard has less memory than this one, and has failed an allocation.
        let for_starved_shard = true;
        lending.insert_drain(starved, for_starved_shard);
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
