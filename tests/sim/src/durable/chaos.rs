//! Faults of data nodes and their disks, driven by the seed.

use super::{cluster::Cluster, node::DataNode, store::Store};
use crate::run::propose_to_directory;
use quarry_meta_state::directory::DirectoryCommand;
use quarry_raft::sim;
use quarry_wire::ids::{RegionIndex, ShardId};
use std::{io::ErrorKind, rc::Rc, time::Duration};
use tokio::{
    task::spawn_local,
    time::{Instant, sleep},
};

/// Injects faults until `end`, then heals the disks and starts the stopped nodes.
pub(super) async fn inject_faults(cluster: &Cluster, end: Instant) {
    tokio::join!(random_faults(cluster, end), follow_meta_blackouts(cluster, end));
    for node in cluster.nodes() {
        node.is_flaky.set(false);
        let mut store = node.store.borrow_mut();
        store.mount();
        store.cancel_fault();
        store.set_full(false);
        store.start();
    }
    // No restart follows this damage, so the node must report it without an inventory.
    sleep(Duration::from_secs(1)).await;
    flip_bit(cluster.any_node()).await;
    cluster.nodes().for_each(|node| node.store.borrow_mut().scrub());
}

async fn random_faults(cluster: &Cluster, end: Instant) {
    // Frequent restarts hide bugs that the next inventory mends, so the rate differs between seeds.
    let pause_max = Duration::from_millis(600 << sim::roll(3));
    while Instant::now() < end && !cluster.world.checks.has_violation() {
        random_fault(cluster, cluster.any_node()).await;
        for _ in 0..2 {
            sleep(sim::between(Duration::ZERO, pause_max)).await;
            for node in cluster.nodes() {
                if !sim::chance(700) {
                    continue;
                }
                let mut store = node.store.borrow_mut();
                if sim::chance(200) {
                    store.set_full(false);
                }
                if sim::chance(400) {
                    store.mount();
                }
                store.start();
            }
        }
    }
}

async fn random_fault(cluster: &Cluster, node: &DataNode) {
    match sim::roll(21) {
        0 => inject(node, "kill", Store::kill),
        1..=4 => node.store.borrow_mut().cut_power_after(sim::roll(12)),
        5 => {
            node.store.borrow_mut().cut_power_after(0);
            node.store.borrow_mut().checkpoint();
        }
        6 => black_out(cluster).await,
        7 => node.store.borrow_mut().fail_soon(ErrorKind::Other),
        8 => node.store.borrow_mut().fail_soon(ErrorKind::StorageFull),
        9 | 10 => inject(node, "full file system", |store| store.set_full(true)),
        11 => inject(node, "lost disk", Store::lose_disk),
        12 => declare_dead(cluster, node),
        13 | 14 => {
            inject(node, "power cut", Store::cut_power);
            declare_dead(cluster, node);
        }
        15 => inject(node, "absent disk", Store::unmount),
        _ => {
            if !flip_bit(node).await {
                return;
            }
            // Replay, the scrub or a later read detects the damage.
            match sim::roll(3) {
                0 => inject(node, "power cut", Store::cut_power),
                1 => node.store.borrow_mut().scrub(),
                _ => {}
            }
        }
    }
}

fn inject(node: &DataNode, what: &str, fault: impl FnOnce(&mut Store)) {
    let mut store = node.store.borrow_mut();
    store.event(what);
    fault(&mut store);
}

/// Cuts the power of all data nodes, in a write if they have one.
async fn black_out(cluster: &Cluster) {
    cluster.world.checks.count("blackout");
    cluster.nodes().for_each(|node| node.store.borrow_mut().cut_power_after(sim::roll(3)));
    sleep(Duration::from_millis(100)).await;
    cluster.nodes().for_each(|node| inject(node, "power cut", Store::cut_power));
}

/// Cuts the power of all data nodes as soon as all meta nodes have lost theirs.
async fn follow_meta_blackouts(cluster: &Cluster, end: Instant) {
    let mut was_down = false;
    while cluster.world.has_raft() && Instant::now() < end {
        let is_down = !cluster.world.ids().any(|node| cluster.world.is_up(node));
        if is_down && !was_down {
            cluster.world.checks.count("blackout with meta nodes");
            cluster.nodes().for_each(|node| inject(node, "power cut", Store::cut_power));
        }
        was_down = is_down;
        sleep(Duration::from_millis(20)).await;
    }
}

/// Ends the node's incarnation as the failure detector does, even if the node still runs.
fn declare_dead(cluster: &Cluster, node: &DataNode) {
    let Some(Some(incarnation)) = cluster.world.read_leader(ShardId(1), |state| state.journal_incarnation(node.id))
    else {
        return;
    };
    node.store.borrow().event("declared dead");
    let command = DirectoryCommand::DeclareDead { node: node.id, judged: vec![(RegionIndex(0), incarnation)] };
    let world = Rc::clone(&cluster.world);
    spawn_local(async move { propose_to_directory(&world, command).await });
}

/// Flips a bit, if the node writes to its journal within half a second. Returns whether it did.
async fn flip_bit(node: &DataNode) -> bool {
    for _ in 0..10 {
        if node.store.borrow_mut().flip_bit() {
            return true;
        }
        sleep(Duration::from_millis(50)).await;
    }
    false
}
