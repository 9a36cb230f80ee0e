//! Arbitrary sets of cut links and crashed nodes among five meta nodes, which balance their leaderships meanwhile.
//!
//! Checks *A majority serves*: while a majority of the nodes reach each other, no group goes long without a commit.

use crate::{
    client::{Client, ClientLog, KEYS},
    run::{bootstrap, finish_clients},
    world::{SHARDS, TIMING, World},
};
use quarry_raft::{RaftNodeId, Role, sim};
use std::{rc::Rc, time::Duration};
use tokio::{
    task::spawn_local,
    time::{Instant, sleep},
};

/// The longest time without a commit. A leader notices its loss after one election timeout, and its followers after a
/// second. The rest allows for candidates that lack entries, and for a leadership transfer that fails.
const OUTAGE_MAX: Duration = TIMING.election_max.saturating_mul(8);
const FAULTS: usize = 3;
/// The balancer runs at a tenth of this.
const SILENCE: Duration = Duration::from_secs(4);

pub(crate) async fn scenario(world: &Rc<World>, log: &Rc<ClientLog>) {
    if let Err(why) = bootstrap(world).await {
        return world.checks.violation(format!("bootstrap failed: {why}"));
    }
    for node in world.ids() {
        spawn_local(balance(Rc::clone(world), node));
    }
    let clients = vec![spawn_local(Client::new(1, world, log).work(KEYS))];
    for _ in 0..FAULTS {
        inject_fault(world);
        if has_connected_majority(world) {
            world.checks.count("connected majority");
            check_service(world).await;
        } else {
            world.checks.count("no majority");
            sleep(sim::between(Duration::ZERO, OUTAGE_MAX)).await;
        }
        world.net.heal();
        for node in world.ids() {
            if let Err(why) = world.start(node).await {
                world.checks.violation(format!("{node} does not start again: {why}"));
            }
        }
        // The next fault may meet a cluster that has not recovered.
        sleep(sim::between(Duration::ZERO, OUTAGE_MAX / 2)).await;
    }
    finish_clients(world, log, clients).await;
}

/// Runs the production balancer in each life of a node.
async fn balance(world: Rc<World>, node: RaftNodeId) {
    loop {
        if let Some((detector, down)) = world.detector(node, SILENCE) {
            down.run_until_cancelled(detector.balance()).await;
        }
        sleep(TIMING.heartbeat).await;
    }
}

/// Cuts links in one or both directions, those of a leader more often, and crashes up to one node.
fn inject_fault(world: &World) {
    let (leader, per_mille) = (world.leader(1), sim::roll(300));
    for one in world.ids() {
        for other in world.ids().filter(|other| *other > one) {
            if !sim::chance(if [Some(one), Some(other)].contains(&leader) { 600 } else { per_mille }) {
                continue;
            }
            let directions = [(one, other), (other, one)];
            let directions = match sim::roll(4) {
                0 => &directions[..1],
                1 => &directions[1..],
                _ => &directions[..],
            };
            for (from, to) in directions {
                sim::note(format_args!("{from}>{to} is cut"));
                world.net.cut(*from, *to);
            }
        }
    }
    if sim::chance(500) {
        world.crash(world.any_node());
    }
}

/// Whether three running nodes reach each other in both directions.
fn has_connected_majority(world: &World) -> bool {
    let up = || world.ids().filter(|node| world.is_up(*node));
    let is_linked = |one, other| one != other && world.net.passes(one, other) && world.net.passes(other, one);
    up().any(|a| up().any(|b| is_linked(a, b) && up().any(|c| is_linked(a, c) && is_linked(b, c))))
}

async fn check_service(world: &World) {
    let end = Instant::now() + 2 * OUTAGE_MAX;
    let mut committed_at = [Instant::now(); SHARDS as usize + 1];
    while Instant::now() < end && !world.checks.has_violation() {
        for (group, at) in committed_at.iter_mut().enumerate() {
            if commits(world, group).await {
                *at = Instant::now();
            } else if at.elapsed() > OUTAGE_MAX {
                world
                    .checks
                    .violation(format!("A majority serves: group {group} has not committed for {OUTAGE_MAX:?}"));
            }
        }
        sleep(TIMING.election_min).await;
    }
}

/// Whether any node that claims to lead `group` commits an entry now.
async fn commits(world: &World, group: usize) -> bool {
    for meta in world.ids().filter_map(|node| world.meta(node)) {
        if meta.status()[group].role == Role::Leader && meta.stamp(group, Instant::now() + 2 * TIMING.heartbeat).await {
            return true;
        }
    }
    false
}
