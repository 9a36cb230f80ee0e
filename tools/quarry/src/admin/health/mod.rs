//! Derives the cluster's health and a list of problems from the meta nodes' status replies.

pub(super) mod checkup;
pub(super) mod objects;
pub(super) mod outsiders;
mod paths;

use super::{
    CallError, DIRECTORY,
    durable::{self, DurableShard},
    leader_of,
};
use crate::output::plural;
use quarry_proto::v1;
use quarry_wire::ids::NodeId;
use serde::Serialize;
use std::collections::BTreeSet;

/// The role of a group whose disk or log failed on a node.
const STOPPED: &str = "stopped";

/// The fewest voters that keep a majority when one fails.
const VOTERS_MIN: usize = 3;

/// A data node is late after this many tenths of the liveness timeout. By default that is three heartbeats (3 s of 10
/// s), so one lost heartbeat has no effect.
const LATE_TENTHS: u64 = 3;
/// Lower bound of the lateness threshold.
const LATE_MS_MIN: u64 = 1_000;
/// The lateness threshold if the leader reports no liveness timeout.
const LATE_MS: u64 = 3_000;

/// Milliseconds without a heartbeat after which a data node is late, given the directory leader's status.
#[must_use]
pub fn late_after_ms(directory: &v1::StatusReply) -> u64 {
    if directory.node_silence_ms == 0 {
        LATE_MS
    } else {
        (directory.node_silence_ms / 10 * LATE_TENTHS).max(LATE_MS_MIN)
    }
}

/// The overall health of a cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// No problem was found.
    Healthy,
    /// The cluster serves requests, but has a fault or tolerates no failure.
    Degraded,
    /// A group has no leader and accepts no writes, or a namespace has too few data nodes in use.
    Unavailable,
}

/// The health of a cluster, with the reasons.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Health {
    /// The overall state.
    pub state: State,
    /// One sentence per problem.
    pub problems: Vec<String>,
}

impl Health {
    /// Evaluates the replies of all meta nodes, given in the order of `addresses`.
    #[must_use]
    pub fn judge(addresses: &[String], answers: &[Result<v1::StatusReply, CallError>]) -> Self {
        let mut health = Self { state: State::Healthy, problems: Vec::new() };
        let replies: Vec<&v1::StatusReply> = answers.iter().filter_map(|answer| answer.as_ref().ok()).collect();
        for (address, answer) in addresses.iter().zip(answers) {
            match answer {
                Err(error) => health.add(State::Degraded, format!("meta node {error}")),
                Ok(reply) if let Some(advice) = super::outsider_advice(reply, &replies) => {
                    health.add(State::Degraded, format!("meta node {address}: {advice}"));
                }
                Ok(reply) if reply.draining => {
                    let led = reply.groups.iter().filter(|it| it.role == "leader").count();
                    let leads = match led {
                        0 => "it leads nothing".to_owned(),
                        led => format!(
                            "it still leads {led} of {} groups: no other voter can take over",
                            reply.groups.len()
                        ),
                    };
                    let cause = deafness(&reply.unheard).unwrap_or_else(|| "is draining".to_owned());
                    health.add(State::Degraded, format!("{} at {address} {cause}: {leads}", NodeId(reply.node)));
                }
                Ok(reply) => {
                    let is_cut_off = |it: &&v1::GroupStatus| {
                        it.leader == 0 && it.role != STOPPED && leader_of(replies.iter().copied(), it.group).is_some()
                    };
                    if let Some(it) = reply.groups.iter().find(is_cut_off) {
                        let problem = format!(
                            "{} at {address} does not follow the leader of group {}",
                            NodeId(reply.node),
                            it.group
                        );
                        health.add(State::Degraded, problem);
                    }
                }
            }
        }
        let groups: BTreeSet<u32> = replies.iter().flat_map(|reply| reply.groups.iter().map(|it| it.group)).collect();
        if groups.is_empty() {
            health.add(State::Unavailable, "no meta node answers for any group".to_owned());
        }
        for reply in &replies {
            for stopped in reply.groups.iter().filter(|it| it.role == STOPPED) {
                let problem = format!("group {} has stopped on {}", stopped.group, NodeId(reply.node));
                health.add(State::Degraded, problem);
            }
        }
        let mut fewest_voters = usize::MAX;
        for group in groups {
            let Some(leader) = leader_of(replies.iter().copied(), group) else {
                health.add(State::Unavailable, format!("group {group} has no leader"));
                continue;
            };
            let support = Support::of(&replies, group, leader);
            let Support { voters, following } = support;
            if !support.is_majority() {
                let problem =
                    format!("{leader} is followed by only {following} of {} of group {group}", plural(voters, "voter"));
                health.add(State::Unavailable, problem);
            }
            fewest_voters = fewest_voters.min(voters);
        }
        if fewest_voters < VOTERS_MIN {
            let voters = plural(fewest_voters, "voter");
            let problem = format!(
                "with {voters} the cluster tolerates no meta node failure: it needs {VOTERS_MIN}; use raft-admin member add"
            );
            health.add(State::Degraded, problem);
        }
        for change in replies.iter().filter_map(|reply| reply.change_under_way.as_ref()).take(1) {
            health.note(format!("a membership change is in progress: {}", change.what));
        }
        // Only the directory leader decides whether data nodes are alive.
        let directory = leader_of(replies.iter().copied(), DIRECTORY);
        let Some(directory) = replies.iter().find(|reply| Some(NodeId(reply.node)) == directory) else { return health };
        if let Some(problem) =
            directory.neediest.as_ref().and_then(|namespace| node_shortage(namespace, &directory.data_nodes))
        {
            health.add(State::Unavailable, problem);
        }
        if directory.neediest.is_none() && !directory.data_nodes.iter().any(|it| it.standing() == v1::Standing::Serving)
        {
            health.add(State::Degraded, "no data node is in use, so no value can be stored: start one".to_owned());
        }
        let is_out = |node: &&v1::DataNodeStatus| node.standing() == v1::Standing::Decommissioned;
        for node in directory.data_nodes.iter().filter(|it| !it.alive && !is_out(it) && it.missing_disk.is_none()) {
            let at = format!("data node {} at {}", node.node, node.address);
            let problem = if node.revoked {
                format!(
                    "{at}: its certificate is revoked, nothing that it holds can be read; make another with {}",
                    crate::admin::revocations::new_key_hint(node.node)
                )
            } else if node.stopped {
                format!("{at} was stopped")
            } else {
                format!("{at} is silent for {} ms and declared dead", node.silent_ms)
            };
            health.add(State::Degraded, problem);
        }
        for problem in directory.data_nodes.iter().flat_map(duplicates) {
            health.add(State::Degraded, problem);
        }
        let late_after = late_after_ms(directory);
        let is_late = |node: &&v1::DataNodeStatus| node.alive && node.silent_ms > late_after;
        let (mut late, mut overdue) = (0, 0);
        for node in directory.data_nodes.iter().filter(is_late).filter(|node| !is_out(node)) {
            let silent = node.silent_ms / 1_000;
            let mut problem =
                format!("data node {} at {} does not answer: silent for {silent} s", node.node, node.address);
            // Older releases do not report the timeout.
            if directory.node_silence_ms > 0 {
                let timeout_ms = directory.node_silence_ms.max(directory.outage_timeout_ms);
                problem += &format!(", declared dead after {} s", timeout_ms.div_ceil(1_000));
            }
            health.add(State::Degraded, problem);
            if node.standing() == v1::Standing::Serving {
                late += 1;
                // An outage delays the death, but the node is no more usable for that.
                overdue += usize::from(directory.outage_timeout_ms > 0 && node.silent_ms > directory.node_silence_ms);
            }
        }
        if late > 0
            && let Some(namespace) = &directory.neediest
        {
            let serves = |node: &&v1::DataNodeStatus| node.alive && node.standing() == v1::Standing::Serving;
            let answer = directory.data_nodes.iter().filter(serves).count() - late;
            let needed = namespace.least.max(1);
            if answer < needed as usize {
                let name = &namespace.name;
                let problem = format!(
                    "values for namespace {name} need {}, {answer} responding: puts may fail",
                    plural(needed, "data node")
                );
                let may_return = answer + late - overdue >= needed as usize;
                health.add(if may_return { State::Degraded } else { State::Unavailable }, problem);
            }
        }
        for problem in paths::problems(directory) {
            health.add(State::Degraded, problem);
        }
        for problem in durable::problems(&DurableShard::all(replies.iter().copied()), &directory.data_nodes) {
            health.add(State::Degraded, problem);
        }
        health
    }

    /// Adds a message without changing the state.
    fn note(&mut self, note: String) {
        self.problems.push(note);
    }

    fn add(&mut self, state: State, problem: String) {
        self.state = self.state.max(state);
        self.problems.push(problem);
    }
}

/// How many voters of a group confirm a leader. A leader that lost its majority still reports itself as leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Support {
    /// The voters, as the leader knows them; 0 if it did not reply.
    pub voters: usize,
    /// The voters that replied and name it as their leader, itself included.
    pub following: usize,
}

impl Support {
    /// Counts the support for `leader` in `group` among these replies.
    #[must_use]
    pub fn of(replies: &[&v1::StatusReply], group: u32, leader: NodeId) -> Self {
        let replicas =
            || replies.iter().filter_map(|reply| Some((reply.node, reply.groups.iter().find(|it| it.group == group)?)));
        let voters: BTreeSet<u64> = replicas()
            .filter(|(node, _)| *node == leader.0)
            .flat_map(|(_, it)| it.members.iter().copied().filter(|node| !it.learners.contains(node)))
            .collect();
        let following =
            replicas().filter(|(node, it)| voters.contains(node) && it.leader == leader.0 && it.role != STOPPED);
        Self { voters: voters.len(), following: following.count() }
    }

    /// Whether the leader can commit.
    #[must_use]
    pub const fn is_majority(self) -> bool {
        self.following * 2 > self.voters
    }
}

/// Describes the data nodes that a meta node does not hear although its peers do; `None` if there are none.
fn deafness(unheard: &[u64]) -> Option<String> {
    const NAMED_MAX: usize = 8;
    let named: Vec<String> = unheard.iter().take(NAMED_MAX).map(u64::to_string).collect();
    let more = if unheard.len() > NAMED_MAX { " and more" } else { "" };
    let nodes = plural(unheard.len(), "data node");
    (!named.is_empty()).then(|| format!("cannot hear {nodes} ({}{more}) that its peers hear", named.join(", ")))
}

/// Describes each process that is refused because `node` has its number.
fn duplicates(node: &v1::DataNodeStatus) -> impl Iterator<Item = String> {
    node.duplicates.iter().map(|other| {
        format!(
            "data node {} at {} has a duplicate that advertises {other}: stop one of the two processes, or the duplicate takes the number and voids the node's memory once the node is silent",
            node.node, node.address
        )
    })
}

/// Describes the shortage if too few data nodes are in use for the namespace that needs the most.
fn node_shortage(namespace: &v1::Namespace, nodes: &[v1::DataNodeStatus]) -> Option<String> {
    let count = |is: &dyn Fn(&v1::DataNodeStatus) -> bool| nodes.iter().filter(|node| is(node)).count();
    let in_use = count(&|node| node.alive && node.standing() == v1::Standing::Serving);
    let needed = namespace.least.max(1) as usize;
    if in_use >= needed {
        return None;
    }
    let drain = count(&|node| node.alive && node.standing() == v1::Standing::Draining);
    let gone = count(&|node| !node.alive && node.standing() != v1::Standing::Decommissioned);
    let why = match (drain, gone) {
        (0, 0) => "start more".to_owned(),
        (0, gone) => format!("{gone} cannot be used now"),
        (drain, 0) => format!("{drain} draining: return them to service with raft-admin node drain --undo"),
        (drain, gone) => format!("{drain} draining, {gone} cannot be used now"),
    };
    let name = &namespace.name;
    Some(format!(
        "no value can be put into namespace {name}: it needs {} in use, found {in_use}; {why}",
        plural(needed, "data node")
    ))
}

#[cfg(test)]
mod tests {
    use super::{
        super::tests::{addresses, gone, reply},
        *,
    };

    #[test]
    fn health_distinguishes_healthy_degraded_and_leaderless_clusters() {
        let healthy = [Ok(reply(1, "leader", 3, 1)), Ok(reply(2, "follower", 3, 1)), Ok(reply(3, "follower", 3, 1))];
        assert_eq!(Health::judge(&addresses(), &healthy), Health { state: State::Healthy, problems: Vec::new() });
        let one_gone = [gone(), Ok(reply(2, "leader", 4, 2)), Ok(reply(3, "follower", 4, 2))];
        assert_eq!(Health::judge(&addresses(), &one_gone).state, State::Degraded);
        let old_leader = [gone(), Ok(reply(2, "follower", 3, 1)), Ok(reply(3, "candidate", 4, 0))];
        assert_eq!(Health::judge(&addresses(), &old_leader).state, State::Unavailable);
        let isolated = [gone(), Ok(reply(2, "leader", 4, 2)), gone()];
        assert_eq!(Health::judge(&addresses(), &isolated).state, State::Unavailable);
        assert_eq!(Health::judge(&addresses(), &[gone(), gone(), gone()]).state, State::Unavailable);
    }

    #[test]
    fn learners_do_not_count() {
        let with_learner = |mut reply: v1::StatusReply| {
            for group in &mut reply.groups {
                (group.members, group.learners) = (vec![1, 2, 3, 4], vec![4]);
            }
            let meta = |node: u64| v1::MetaInfo { node, address: format!("127.0.0.1:{node}") };
            reply.metas = [1, 2, 3, 4].map(meta).to_vec();
            reply
        };
        let answers = [
            Ok(with_learner(reply(1, "leader", 3, 1))),
            Ok(with_learner(reply(2, "follower", 3, 1))),
            gone(),
            Ok(with_learner(reply(4, "learner", 3, 1))),
        ];
        assert_eq!(Health::judge(&addresses(), &answers).state, State::Degraded, "two of three voters");
        let alone =
            [Ok(with_learner(reply(1, "leader", 3, 1))), gone(), gone(), Ok(with_learner(reply(4, "learner", 3, 1)))];
        assert_eq!(Health::judge(&addresses(), &alone).state, State::Unavailable, "a learner makes no majority");
    }

    #[test]
    fn a_stopped_group_is_degraded_until_it_loses_quorum() {
        let mut stopped = reply(3, "follower", 3, 1);
        stopped.groups[1].role = STOPPED.to_owned();
        let mut other = reply(2, "follower", 3, 1);
        let answers = [Ok(reply(1, "leader", 3, 1)), Ok(other.clone()), Ok(stopped.clone())];
        let health = Health::judge(&addresses(), &answers);
        let problems = vec!["group 1 has stopped on node-3".to_owned()];
        assert_eq!(health, Health { state: State::Degraded, problems });
        other.groups[1].role = STOPPED.to_owned();
        let answers = [Ok(reply(1, "leader", 3, 1)), Ok(other), Ok(stopped)];
        assert_eq!(Health::judge(&addresses(), &answers).state, State::Unavailable);
    }

    #[test]
    fn a_silent_data_node_degrades_a_cluster() {
        let mut leader = reply(1, "leader", 3, 1);
        leader.data_nodes = vec![v1::DataNodeStatus { node: 101, alive: false, ..Default::default() }];
        let answers = [Ok(leader), Ok(reply(2, "follower", 3, 1)), Ok(reply(3, "follower", 3, 1))];
        let health = Health::judge(&addresses(), &answers);
        assert_eq!((health.state, health.problems.len()), (State::Degraded, 1));
    }

    #[test]
    fn a_data_node_is_late_only_after_several_missed_heartbeats() {
        let with = |silent_ms: [u64; 2], standing: v1::Standing| {
            let mut leader = reply(1, "leader", 3, 1);
            leader.node_silence_ms = 10_000;
            leader.neediest = Some(v1::Namespace { name: "kv".into(), copies: 2, least: 2, ..Default::default() });
            let node = |(node, silent_ms): (u64, u64)| v1::DataNodeStatus {
                node,
                address: format!("h:{node}"),
                alive: true,
                silent_ms,
                standing: if node == 102 { standing.into() } else { v1::Standing::Serving.into() },
                ..Default::default()
            };
            leader.data_nodes = (101..).zip(silent_ms).map(node).collect();
            let answers = [Ok(leader), Ok(reply(2, "follower", 3, 1)), Ok(reply(3, "follower", 3, 1))];
            Health::judge(&addresses(), &answers)
        };
        assert_eq!(with([2_900, 3_000], v1::Standing::Serving).state, State::Healthy);
        let late = with([0, 4_200], v1::Standing::Serving);
        let problems = [
            "data node 102 at h:102 does not answer: silent for 4 s, declared dead after 10 s",
            "values for namespace kv need 2 data nodes, 1 responding: puts may fail",
        ];
        assert_eq!(late, Health { state: State::Degraded, problems: problems.map(str::to_owned).to_vec() });
        let out = with([0, 4_200], v1::Standing::Decommissioned);
        assert_eq!(out.problems.len(), 1, "a decommissioned node is never late: {out:?}");
        assert_eq!(late_after_ms(&v1::StatusReply { node_silence_ms: 1_000, ..Default::default() }), LATE_MS_MIN);
        assert_eq!(late_after_ms(&v1::StatusReply::default()), LATE_MS);
    }

    /// The health of a cluster with three healthy meta nodes, these data nodes, and a namespace that needs two.
    fn with_data_nodes(nodes: &[(bool, v1::Standing)]) -> Health {
        let mut leader = reply(1, "leader", 3, 1);
        leader.neediest = Some(v1::Namespace { name: "kv".into(), copies: 3, least: 2, ..Default::default() });
        let node = |(node, (alive, standing)): (u64, &(bool, v1::Standing))| v1::DataNodeStatus {
            node,
            alive: *alive,
            standing: (*standing).into(),
            ..Default::default()
        };
        leader.data_nodes = (101..).zip(nodes).map(node).collect();
        let answers = [Ok(leader), Ok(reply(2, "follower", 3, 1)), Ok(reply(3, "follower", 3, 1))];
        Health::judge(&addresses(), &answers)
    }

    #[test]
    fn draining_too_many_data_nodes_makes_the_cluster_unavailable() {
        use v1::Standing::{Decommissioned, Draining, Serving};
        assert_eq!(with_data_nodes(&[(true, Serving), (true, Serving)]).state, State::Healthy);
        assert_eq!(with_data_nodes(&[(true, Serving), (true, Serving), (true, Draining)]).state, State::Healthy);
        let out = with_data_nodes(&[(true, Serving), (true, Serving), (false, Decommissioned)]);
        assert_eq!(out, Health { state: State::Healthy, problems: Vec::new() }, "a decommissioned node is ignored");
        let drained = with_data_nodes(&[(true, Draining), (true, Draining)]);
        assert_eq!(drained.state, State::Unavailable);
        assert_eq!(
            drained.problems,
            [
                "no value can be put into namespace kv: it needs 2 data nodes in use, found 0; 2 draining: return them to service with raft-admin node drain --undo"
            ]
        );
        let few = with_data_nodes(&[(true, Serving), (false, Serving), (true, Draining)]);
        assert_eq!(few.state, State::Unavailable);
        assert!(few.problems[0].ends_with("found 1; 1 draining, 1 cannot be used now"), "{few:?}");
        assert_eq!(with_data_nodes(&[]).state, State::Unavailable, "a namespace and no data node");
    }

    #[test]
    fn a_deaf_meta_node_and_a_stopped_data_node_are_named() {
        let mut leader = reply(1, "leader", 3, 1);
        leader.data_nodes.push(v1::DataNodeStatus {
            node: 102,
            address: "h:2".into(),
            stopped: true,
            ..Default::default()
        });
        let deaf = v1::StatusReply { draining: true, unheard: vec![101, 103], ..reply(2, "follower", 3, 1) };
        let health = Health::judge(&addresses(), &[Ok(leader), Ok(deaf), Ok(reply(3, "follower", 3, 1))]);
        let problems = [
            "node-2 at 127.0.0.1:2 cannot hear 2 data nodes (101, 103) that its peers hear: it leads nothing",
            "data node 102 at h:2 was stopped",
        ];
        assert_eq!(health, Health { state: State::Degraded, problems: problems.map(str::to_owned).to_vec() });
    }

    #[test]
    fn an_outage_makes_the_cluster_unavailable_before_the_nodes_are_declared_dead() {
        let after = |silent_ms| {
            let mut leader = reply(1, "leader", 3, 1);
            (leader.node_silence_ms, leader.outage_timeout_ms) = (10_000, 120_000);
            leader.neediest = Some(v1::Namespace { name: "kv".into(), copies: 1, least: 1, ..Default::default() });
            leader.data_nodes[0].silent_ms = silent_ms;
            Health::judge(&addresses(), &[Ok(leader), Ok(reply(2, "follower", 3, 1)), Ok(reply(3, "follower", 3, 1))])
        };
        assert_eq!((after(9_000).state, after(11_000).state), (State::Degraded, State::Unavailable));
        assert!(after(11_000).problems[0].ends_with("declared dead after 120 s"), "{:?}", after(11_000));
    }

    #[test]
    fn a_draining_node_reports_its_remaining_leaderships() {
        let drains = |mut it: v1::StatusReply| {
            it.draining = true;
            Ok(it)
        };
        let answers = [drains(reply(1, "leader", 3, 1)), drains(reply(2, "follower", 3, 1)), gone()];
        let health = Health::judge(&addresses(), &answers);
        assert!(health.problems[0].contains("still leads 2 of 2 groups"), "{health:?}");
        assert!(health.problems[1].contains("leads nothing"), "{health:?}");
    }
}
