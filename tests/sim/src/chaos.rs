//! Fault injection, driven by the seed.

use crate::world::{SHARDS, Volume, World};
use quarry_raft::{
    RaftNodeId,
    sim::{self, DiskProfile, NetworkFaults},
};
use std::{rc::Rc, time::Duration};
use tokio::time::{Instant, sleep};

fn others(world: &World, node: RaftNodeId) -> impl Iterator<Item = RaftNodeId> + use<> {
    world.ids().filter(move |other| *other != node)
}

/// Draws a network delay and loss rate.
fn network_faults() -> NetworkFaults {
    let lost_per_mille = [0, 0, 10, 50][usize::try_from(sim::roll(4)).expect("below four")];
    let most = [5, 10, 10, 60][usize::try_from(sim::roll(4)).expect("below four")];
    NetworkFaults { lost_per_mille, most: Duration::from_millis(most), ..NetworkFaults::default() }
}

/// The kind of faults to inject. Each seed uses one, because they mask each other: frequent crashes remove stale
/// leaders before clients reach them, and leader changes stall log time, which lengthens quarantines.
#[derive(Clone, Copy, Debug)]
pub(crate) enum FaultProfile {
    /// Frequent faults of all kinds.
    Mixed,
    /// Leaders are partitioned from their peers and keep acting as leaders.
    Deposed,
    /// Most or all machines lose power at once.
    Power,
    /// Occasional faults of all kinds.
    Calm,
    /// One node restarts with an empty folder while another lacks committed entries.
    LostFolder,
}

impl FaultProfile {
    /// Must be the first random draw, so that a seed keeps its profile when other code changes.
    pub(crate) fn draw() -> Self {
        match sim::roll(8) {
            0 => Self::LostFolder,
            4 => Self::Mixed,
            1 | 5 => Self::Deposed,
            2 | 6 => Self::Power,
            _ => Self::Calm,
        }
    }

    /// The pause between faults.
    fn pause(self) -> Duration {
        let (least, most) = match self {
            Self::Mixed => (100, 1_500),
            Self::Deposed => (500, 2_000),
            Self::Power | Self::LostFolder => (500, 4_000),
            Self::Calm => (3_000, 9_000),
        };
        sim::between(Duration::from_millis(least), Duration::from_millis(most))
    }
}

/// Injects faults until `end`, then heals the network and starts the stopped nodes.
pub(crate) async fn inject_faults(world: &Rc<World>, profile: FaultProfile, end: Instant) {
    while Instant::now() < end && !world.checks.has_violation() {
        sleep(profile.pause()).await;
        match profile {
            FaultProfile::Mixed | FaultProfile::Calm => {
                random_fault(world);
                if sim::chance(600) {
                    start_all(world, true).await;
                }
            }
            FaultProfile::Deposed => depose(world).await,
            FaultProfile::Power => power(world).await,
            FaultProfile::LostFolder => lose_folder(world).await,
        }
    }
    sim::note(format_args!("all faults are healed"));
    world.net.heal();
    world.net.set(NetworkFaults::default());
    *world.lost_per_mille.borrow_mut() = 0;
    start_all(world, false).await;
}

fn random_fault(world: &World) {
    match sim::roll(12) {
        0 | 1 => cut_off(world, world.any_node()),
        2 => {
            let (from, to) = (world.any_node(), world.any_node());
            sim::note(format_args!("nothing passes from {from} to {to}"));
            world.net.cut(from, to);
        }
        3 => {
            let node = world.any_node();
            sim::note(format_args!("messages from {node} are dropped"));
            others(world, node).for_each(|other| world.net.cut(node, other));
        }
        4..=6 => {
            sim::note(format_args!("the network is healed"));
            world.net.heal();
        }
        7 | 8 => {
            world.crash(world.any_node());
        }
        9 if sim::chance(400) => {
            // A power loss on all machines.
            world.ids().for_each(|node| world.crash(node));
        }
        10 => {
            let network_faults = network_faults();
            sim::note(format_args!("{network_faults:?}"));
            world.net.set(network_faults);
            *world.lost_per_mille.borrow_mut() = network_faults.lost_per_mille;
        }
        _ => {}
    }
}

fn cut_off(world: &World, node: RaftNodeId) {
    sim::note(format_args!("{node} is cut off"));
    for other in others(world, node) {
        world.net.cut(node, other);
        world.net.cut(other, node);
    }
}

/// Partitions a random group's leader from its peers, but not from clients, long enough for an election.
async fn depose(world: &World) {
    let group = usize::try_from(sim::roll(u64::from(SHARDS) + 1)).expect("few groups");
    cut_off(world, world.leader(group).unwrap_or_else(|| world.any_node()));
    sleep(sim::between(Duration::from_secs(1), Duration::from_secs(6))).await;
    sim::note(format_args!("the network is healed"));
    world.net.heal();
}

/// Briefly cuts power to all machines, or to all but one.
async fn power(world: &Rc<World>) {
    let spared = if sim::chance(500) { Some(world.any_node()) } else { None };
    world.ids().filter(|node| Some(*node) != spared).for_each(|node| world.crash(node));
    sleep(sim::between(Duration::from_millis(10), Duration::from_secs(1))).await;
    start_all(world, false).await;
}

/// Two nodes commit without the third. Then one of the two is cut off, and the other restarts without its disk, which
/// is mounted again later.
async fn lose_folder(world: &Rc<World>) {
    let a_while = || sleep(sim::between(Duration::from_secs(2), Duration::from_secs(4)));
    let mut nodes: Vec<RaftNodeId> = world.ids().collect();
    nodes.rotate_left(usize::try_from(sim::roll(3)).expect("below three"));
    let (lagging, intact, emptied) = (nodes[0], nodes[1], nodes[2]);
    world.crash(lagging);
    a_while().await;
    cut_off(world, intact);
    let volume = world.swap_volume(emptied, Volume::empty(DiskProfile::default()));
    start_all(world, false).await;
    a_while().await;
    world.net.heal();
    a_while().await;
    world.swap_volume(emptied, volume);
    start_all(world, false).await;
}

/// Starts the stopped nodes; with `some`, only a random subset.
async fn start_all(world: &Rc<World>, some: bool) {
    for node in world.ids().filter(|node| !world.is_up(*node)) {
        if some && sim::chance(300) {
            continue;
        }
        if let Err(why) = world.start(node).await {
            world.checks.violation(format!("{node} does not start again: {why}"));
        }
    }
}
