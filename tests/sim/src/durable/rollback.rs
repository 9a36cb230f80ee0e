//! Replaces the shards' states with an older copy, as a snapshot of the meta nodes' disks would.

use super::{client::DurableClient, cluster::Cluster, values};
use crate::{
    client::{NAMESPACE, key},
    meta::Meta,
    world::{SHARDS, World},
};
use quarry_raft::sim;
use quarry_wire::{
    ids::{ShardId, SlotIndex, WriterId},
    limits::GRANT_TTL_MAX,
    units::SlotCount,
    version::{HybridClock, Version},
};
use std::time::Duration;
use tokio::time::sleep;

/// Long enough for a heartbeat and a report.
const REPORTED: Duration = Duration::from_secs(4);

/// Checks that the faults so far, which lose no history, have made no witness.
pub(super) fn check_no_witness(cluster: &Cluster) {
    for shard in World::shards() {
        if cluster.world.read_leader(shard, |state| !state.witnesses().is_empty()) == Some(true) {
            cluster.world.checks.violation(format!("Lost history is noticed: {shard} has a false witness"));
        }
    }
}

/// Rolls a settled cluster back across acknowledged puts, and checks that it notices and erases none of their pages.
pub(super) async fn check_rollback(cluster: &Cluster, mut client: DurableClient) -> Option<()> {
    let Some(Meta::Unreplicated(meta)) = cluster.world.leading(ShardId(1)) else { return None };
    let checks = &cluster.world.checks;
    let version = |number| Version { clock: HybridClock(number), writer: WriterId([0xee; 16]) };
    let first = values::KEYS;
    let shard = key(first).shard(NAMESPACE, SHARDS);
    // The copy has this grant open, so only a position protects its page.
    let open = client.grant(shard, SlotCount(1)).await?;
    let copy = meta.borrow().shards.clone();
    if sim::chance(500) {
        meta.borrow_mut().begin_branches();
    }
    client.write(&open, SlotIndex(0), key(first), version(first)).await?;
    for number in first + 1..=first + sim::roll(4) {
        client.rewrite(key(number), version(number)).await;
    }
    sleep(REPORTED).await;
    let mut pages = Vec::new();
    for state in meta.borrow().shards.values() {
        let later = (first..first + 4).filter_map(|number| state.locate(NAMESPACE, &key(number), &[].into()));
        pages.extend(later.flat_map(|value| value.journaled));
    }
    pages.iter().find(|page| page.name.key == key(first))?;

    checks.count("rollback");
    meta.borrow_mut().shards = copy;
    meta.borrow_mut().begin_branches();
    sleep(GRANT_TTL_MAX).await;
    // A restart makes a node offer all its pages.
    for node in cluster.nodes() {
        let mut store = node.store.borrow_mut();
        store.cut_power();
        store.start();
    }
    sleep(REPORTED).await;
    if let Some(page) = pages.iter().find(|it| !checks.ledger().of(it.node).intact.contains(&it.name)) {
        checks.violation(format!("Lost history is noticed: {} has erased {}", page.node, page.name));
    } else if !meta.borrow().shards[&shard].is_halted() {
        checks.violation(format!("Lost history is noticed: {shard} is not halted"));
    }
    Some(())
}
