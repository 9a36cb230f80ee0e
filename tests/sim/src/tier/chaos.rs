//! Faults of data nodes and of the disks of their tiers, driven by the seed.

use super::{
    Cluster,
    node::{DataNode, RING_BYTES},
};
use crate::run::propose_to_directory;
use quarry_datanode::journal::SimDisk;
use quarry_meta_state::directory::DirectoryCommand;
use quarry_raft::sim;
use quarry_wire::ids::RegionIndex;
use std::{io::ErrorKind, time::Duration};
use tokio::time::{Instant, sleep};

/// The first kinds of fault damage no record.
const HARMLESS_KINDS: u64 = 4;

/// Injects faults until `end`, and leaves the nodes running.
pub(super) async fn inject_faults(cluster: &Cluster, end: Instant) {
    // Damage excuses the loss of a record, so some seeds have none.
    let kinds = if sim::chance(250) { HARMLESS_KINDS } else { 16 };
    let pause = || sleep(sim::between(Duration::ZERO, Duration::from_millis(1_200)));
    while Instant::now() < end && cluster.is_running() {
        let node = &cluster.nodes[usize::from(sim::chance(500))];
        pause().await;
        inject(cluster, node, sim::roll(kinds)).await;
        pause().await;
        node.start().await;
    }
    for node in &cluster.nodes {
        node.start().await;
    }
}

async fn inject(cluster: &Cluster, node: &DataNode, kind: u64) {
    if kind >= HARMLESS_KINDS {
        cluster.wear.borrow_mut().record_fault();
    }
    match kind {
        0 => {
            node.event("kill");
            node.kill();
        }
        1 => {
            node.event("declared dead");
            let judged = Vec::from_iter(node.incarnation().map(|incarnation| (RegionIndex(0), incarnation)));
            node.kill();
            drop(propose_to_directory(&cluster.world, DirectoryCommand::DeclareDead { node: node.id, judged }).await);
        }
        2 => node.disk().fail_at(sim::roll(4), ErrorKind::Other),
        3 => {
            node.event("full file system");
            node.disk().set_size((RING_BYTES / 2) << sim::roll(3));
        }
        4..=7 => {
            node.event("power cut");
            node.swap_disk(|disk, _| disk.after_power_cut());
        }
        8 | 9 => {
            node.event("flipped bits");
            node.flip_bits(sim::chance(200));
        }
        10..=12 => node.save_image(),
        13 | 14 => node.swap_disk(|disk, image| {
            if image.is_some() {
                node.event("old image");
            }
            image.unwrap_or(disk).after_power_cut()
        }),
        _ => {
            node.event("new disk");
            node.swap_disk(|_, _| SimDisk::new(sim::draw()));
        }
    }
}
