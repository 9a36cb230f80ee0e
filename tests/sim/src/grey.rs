//! One-way and partial faults between data nodes and meta nodes, under the production failure detector and its
//! leadership transfers. Clients keep working meanwhile.
//!
//! Faults come one at a time. None of them may void memory (*No needless death*), and the groups must end up on meta
//! nodes that hear every data node. At the end a data node really crashes, and must be declared dead.

use crate::{
    client::{Client, ClientLog, KEYS},
    run::{FAULT_DURATION, bootstrap_with, finish_clients},
    scenario::Mutant,
    world::{SHARDS, World},
};
use quarry_meta::sim::SimDetector;
use quarry_meta_state::directory::Policy;
use quarry_proto::v1::SilencesReply;
use quarry_raft::{RaftNodeId, sim};
use quarry_wire::{grant::Class, ids::NodeId};
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};
use tokio::{
    task::spawn_local,
    time::{Instant, sleep},
};

const DATA_NODES: [u64; 4] = [11, 12, 13, 14];
/// The silence after which a data node is dead, and its heartbeat interval. Both are a fifth of the defaults.
const TIMEOUT: Duration = Duration::from_secs(2);
const HEARTBEAT: Duration = Duration::from_millis(200);
/// How long the cluster may take to reach an expected state.
const PATIENCE: Duration = Duration::from_secs(20);
/// The cases of [`Fleet::inject_fault`].
const FAULT_DRAWS: u64 = 7;

struct Fleet {
    world: Rc<World>,
    /// The detector of each running meta node.
    detectors: RefCell<BTreeMap<RaftNodeId, Rc<SimDetector>>>,
    /// The pairs of data node and meta node between which heartbeats are lost.
    cuts: RefCell<BTreeSet<(u64, RaftNodeId)>>,
}

/// The digits of `seed` in base [`FAULT_DRAWS`] choose the first two faults, so a seed has them in every build.
pub(crate) async fn scenario(world: &Rc<World>, log: &Rc<ClientLog>, seed: u64) {
    let policy = Policy { least: 1, ..Policy::new(Class::Cache, 2) };
    if let Err(why) = bootstrap_with(world, &DATA_NODES, policy).await {
        return world.checks.violation(format!("bootstrap failed: {why}"));
    }
    let fleet = Rc::new(Fleet { world: Rc::clone(world), detectors: RefCell::default(), cuts: RefCell::default() });
    for meta in world.ids() {
        spawn_local(Rc::clone(&fleet).detect(meta));
        for node in DATA_NODES {
            spawn_local(Rc::clone(&fleet).send_heartbeats(node, meta));
        }
    }
    let clients = (1..=2).map(|number| spawn_local(Client::new(number, world, log).work(KEYS))).collect();
    let end = Instant::now() + FAULT_DURATION;
    let mut chosen = [seed, seed / FAULT_DRAWS].map(|it| it % FAULT_DRAWS).into_iter();
    while Instant::now() < end && !world.checks.has_violation() {
        // The longer pauses outlast a new leader's grace, which would hide a needless death.
        sleep(sim::between(TIMEOUT, 3 * TIMEOUT)).await;
        fleet.inject_fault(chosen.next().unwrap_or_else(|| sim::roll(FAULT_DRAWS))).await;
        fleet.heal().await;
        fleet.check_deaths(&[]);
    }
    finish_clients(world, log, clients).await;
    fleet.crash_data_node().await;
}

/// A random selection of at least one data node.
fn some_nodes() -> Vec<u64> {
    let mask = 1 + sim::roll((1 << DATA_NODES.len()) - 1);
    (0..).zip(DATA_NODES).filter(|(bit, _)| (mask >> bit) & 1 == 1).map(|(_, node)| node).collect()
}

fn delay() -> Duration {
    sim::between(Duration::from_micros(500), Duration::from_millis(20))
}

impl Fleet {
    /// Runs a new detector in each life of a meta node.
    async fn detect(self: Rc<Self>, meta: RaftNodeId) {
        loop {
            if let Some((detector, down)) = self.world.detector(meta, TIMEOUT) {
                let detector = Rc::new(detector);
                self.detectors.borrow_mut().insert(meta, Rc::clone(&detector));
                down.run_until_cancelled(detector.run(|peer| self.ask(meta, RaftNodeId(peer.0)))).await;
                self.detectors.borrow_mut().remove(&meta);
            }
            sleep(HEARTBEAT).await;
        }
    }

    /// Calls `Silences` over the links that Raft uses.
    async fn ask(&self, from: RaftNodeId, to: RaftNodeId) -> Option<SilencesReply> {
        let net = &self.world.net;
        sleep(delay()).await;
        let asked = if self.world.mutant() == Some(Mutant::LeaderVotesForAll) { from } else { to };
        let mut reply = self.detectors.borrow().get(&asked)?.silences();
        if self.world.mutant() == Some(Mutant::DeafLeaderStays) {
            for silence in &mut reply.nodes {
                silence.third_last_ms = None;
            }
        }
        let arrives = net.passes(from, to) && net.passes(to, from);
        sleep(if arrives { delay() } else { TIMEOUT / 5 }).await;
        arrives.then_some(reply)
    }

    async fn send_heartbeats(self: Rc<Self>, node: u64, meta: RaftNodeId) {
        loop {
            sleep(HEARTBEAT + delay()).await;
            if !self.cuts.borrow().contains(&(node, meta))
                && let Some(detector) = self.detectors.borrow().get(&meta)
            {
                detector.heartbeat(NodeId(node));
            }
        }
    }

    fn cut(&self, nodes: &[u64], meta: RaftNodeId) {
        sim::note(format_args!("node {meta} does not hear {nodes:?}"));
        self.cuts.borrow_mut().extend(nodes.iter().map(|node| (*node, meta)));
    }

    async fn inject_fault(&self, draw: u64) {
        let world = &self.world;
        let group = if sim::chance(600) { 0 } else { 1 };
        let leader = world.leader(group).unwrap_or_else(|| world.any_node());
        let peer = RaftNodeId((leader.0 + sim::roll(2)) % 3 + 1);
        let mut deaf = vec![leader];
        let (fault, nodes) = match draw {
            0 => ("deaf leader", DATA_NODES.to_vec()),
            1 | 2 => ("partly deaf leader", some_nodes()),
            3 => {
                deaf.push(peer);
                ("two deaf meta nodes", some_nodes())
            }
            4 => {
                world.crash(peer);
                ("deaf leader with a crashed peer", some_nodes())
            }
            5 => {
                let (from, to) = if sim::chance(500) { (leader, peer) } else { (peer, leader) };
                world.net.cut(from, to);
                ("deaf leader with a one-way link", some_nodes())
            }
            _ => {
                deaf = world.ids().collect();
                ("outage", DATA_NODES.to_vec())
            }
        };
        world.checks.count(fault);
        for meta in &deaf {
            self.cut(&nodes, *meta);
        }
        sleep(sim::between(3 * TIMEOUT / 2, 3 * TIMEOUT)).await;
        self.check_deaths(&[]);
        // Over a broken link, the only other node that can take over may be the one at its far end.
        let is_linked = world.net.passes(leader, peer) && world.net.passes(peer, leader);
        // This mutant never finds itself deaf either, and this check would hide its deaths.
        if deaf.len() < 3 && is_linked && world.mutant() != Some(Mutant::LeaderVotesForAll) {
            let hears = |group| world.leader(group).is_some_and(|leader| !deaf.contains(&leader));
            self.expect("no deaf meta node leads", || (0..=SHARDS as usize).all(hears)).await;
        }
    }

    /// Ends all faults. The data nodes return one after another.
    async fn heal(&self) {
        self.world.net.heal();
        for meta in self.world.ids() {
            if let Err(why) = self.world.start(meta).await {
                self.world.checks.violation(format!("{meta} does not start again: {why}"));
            }
        }
        for node in DATA_NODES {
            self.cuts.borrow_mut().retain(|(other, _)| *other != node);
            sleep(sim::between(Duration::ZERO, TIMEOUT / 4)).await;
        }
        sim::note(format_args!("all faults are healed"));
        self.expect("no meta node drains", || !self.world.ids().any(|meta| self.world.is_draining(meta))).await;
    }

    /// Crashes a data node, in half of the seeds with a meta node: the other two are still a majority.
    async fn crash_data_node(&self) {
        let node = some_nodes()[0];
        self.world.ids().for_each(|meta| self.cut(&[node], meta));
        if sim::chance(500) {
            self.world.crash(self.world.any_node());
        }
        self.expect("the crashed data node is dead", || self.dead_nodes().contains(&node)).await;
        self.check_deaths(&[node]);
        self.world.checks.count("declared dead");
    }

    /// The data nodes that are dead on any replica.
    fn dead_nodes(&self) -> BTreeSet<u64> {
        let mut dead = BTreeSet::new();
        for meta in self.world.metas() {
            meta.read_directory(|state| {
                dead.extend(state.regions().filter(|it| !it.state.up).map(|it| it.state.region.node.0));
            });
        }
        dead
    }

    fn check_deaths(&self, crashed: &[u64]) {
        if let Some(node) = self.dead_nodes().into_iter().find(|node| !crashed.contains(node)) {
            self.world.checks.violation(format!("No needless death: data node {node} runs and was declared dead"));
        }
    }

    async fn expect(&self, what: &str, holds: impl Fn() -> bool) {
        let until = Instant::now() + PATIENCE;
        while !holds() && !self.world.checks.has_violation() {
            if Instant::now() >= until {
                return self.world.checks.violation(format!("expected within {PATIENCE:?}: {what}"));
            }
            sleep(HEARTBEAT).await;
        }
    }
}
