//! Judges a cluster's health from the status of its meta nodes, as the first step of the health check. No I/O.
//!
//! It checks the meta nodes, then the Raft groups, and then the data nodes as the directory's leader sees them. A data
//! node is *in use* if it is alive and serving. It is *late* if it has missed several heartbeats, and *overdue* if it
//! is past the liveness timeout but not yet declared dead. `neediest` is the namespace whose puts need the most copies,
//! and its `least` is that number.

use super::outsiders::{outsider_advice, refused_starts};
use crate::{
    CallError, DIRECTORY, durable,
    durable::DurableShard,
    health::{Health, STOPPED, State, Support, VOTERS_MIN, late_after_ms, paths},
    leader_of,
};
use quarry_meta::StateVersion;
use quarry_proto::v1;
use quarry_tools_common::output::plural;
use quarry_wire::ids::NodeId;
use std::collections::BTreeSet;

impl Health {
    /// Evaluates the replies of all meta nodes, given in the order of `addresses`.
    #[must_use]
    pub fn judge(addresses: &[String], answers: &[Result<v1::StatusReply, CallError>]) -> Self {
        let mut health = Self { state: State::Healthy, problems: Vec::new() };
        let replies: Vec<&v1::StatusReply> = answers.iter().filter_map(|answer| answer.as_ref().ok()).collect();
        for (address, answer) in addresses.iter().zip(answers) {
            match answer {
                Err(error) => health.add(State::Degraded, format!("meta node {error}")),
                Ok(reply) if let Some(advice) = outsider_advice(reply, &replies) => {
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
                    let cause = impairment(reply).or_else(|| deafness(&reply.unheard));
                    let cause = cause.unwrap_or_else(|| "is draining".to_owned());
                    health.add(State::Degraded, format!("{} at {address} {cause}: {leads}", NodeId(reply.node)));
                }
                Ok(reply) if let Some(cause) = impairment(reply) => {
                    health.add(State::Degraded, format!("{} at {address} {cause}", NodeId(reply.node)));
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
            if reply.state_version_read < StateVersion::BASELINE.number().into() {
                let problem = "runs a release that is too old for a rolling update: stop all nodes, and upgrade them";
                health.add(State::Degraded, format!("{} {problem}", NodeId(reply.node)));
            }
            for stopped in reply.groups.iter().filter(|it| it.role == STOPPED) {
                let problem = format!("group {} has stopped on {}", stopped.group, NodeId(reply.node));
                health.add(State::Degraded, problem);
            }
        }
        let mut voter_counts = Vec::new();
        let mut cut_links = BTreeSet::new();
        for group in groups {
            let Some(leader) = leader_of(replies.iter().copied(), group) else {
                health.add(State::Unavailable, format!("group {group} has no leader"));
                continue;
            };
            let support = Support::of(&replies, group, leader).expect("the leader was found among these replies");
            let Support { voters, following } = support;
            if !support.is_majority() {
                let problem =
                    format!("{leader} is followed by only {following} of {} of group {group}", plural(voters, "voter"));
                health.add(State::Unavailable, problem);
            } else if let Some(led) = replica(&replies, leader.0, group) {
                if led.lacks_majority {
                    let problem = format!("group {group} cannot commit: its leader {leader} reaches no majority");
                    health.add(State::Unavailable, problem);
                }
                // A node that is down has a finding of its own, and so has one that knows no leader.
                let follows = |node: &&u64| replica(&replies, **node, group).is_some_and(|it| it.leader == leader.0);
                cut_links.extend(led.unreached.iter().filter(follows).map(|node| (leader, NodeId(*node))));
            }
            voter_counts.push(voters);
        }
        for (leader, node) in cut_links {
            // An impairment, such as a hanging disk, also keeps a node from answering its leader. It is reported above,
            // so the network is not blamed.
            if replies.iter().any(|reply| reply.node == node.0 && !reply.impairments.is_empty()) {
                continue;
            }
            let problem = format!(
                "{leader} gets no answer from {node}: check the route and the firewall between them, and the disk of {node}"
            );
            health.add(State::Degraded, problem);
        }
        for problem in super::clients::unreachable_metas(&replies) {
            health.add(State::Degraded, problem);
        }
        if let Some(fewest_voters) = voter_counts.into_iter().min()
            && fewest_voters < VOTERS_MIN
        {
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
        health.judge_budget(&directory.metadata);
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
                    crate::revocations::new_key_hint(node.node)
                )
            } else if node.stopped {
                format!("{at} was stopped")
            } else {
                format!("{at} is silent for {} ms and declared dead", node.silent_ms)
            };
            health.add(State::Degraded, problem);
        }
        for problem in directory.data_nodes.iter().flat_map(duplicates).chain(refused_starts(directory, &replies)) {
            health.add(State::Degraded, problem);
        }
        let late_after = late_after_ms(directory);
        let is_late = |node: &&v1::DataNodeStatus| node.alive && node.silent_ms > late_after;
        let mut late = 0;
        let mut overdue = 0;
        for node in directory.data_nodes.iter().filter(is_late).filter(|node| !is_out(node)) {
            let silent = node.silent_ms / 1_000;
            let mut problem =
                format!("data node {} at {} does not answer: silent for {silent} s", node.node, node.address);
            let timeout_ms = directory.node_silence_ms.max(directory.outage_timeout_ms);
            if node.silent_ms > timeout_ms {
                problem += ", not yet declared dead";
            } else {
                problem += &format!(", declared dead after {} s", timeout_ms.div_ceil(1_000));
            }
            health.add(State::Degraded, problem);
            if node.standing() == v1::Standing::Serving {
                late += 1;
                // An outage or an election delays the death, but the node is no more usable for that.
                overdue += usize::from(node.silent_ms > directory.node_silence_ms);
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
                    "values for namespace {name} need {}, {answer} responding: puts fail until enough respond",
                    plural(needed, "data node")
                );
                let may_return = answer + late - overdue >= needed as usize;
                health.add(if may_return { State::Degraded } else { State::Unavailable }, problem);
            }
        }
        for problem in paths::problems(directory, &super::clients::slow_hosts(replies.iter().copied())) {
            health.add(State::Degraded, problem);
        }
        for problem in durable::problems(&DurableShard::all(replies.iter().copied()), &directory.data_nodes) {
            health.add(State::Degraded, problem);
        }
        for problem in super::weights::problems(&directory.models) {
            health.add(State::Degraded, problem);
        }
        health
    }

    /// Adds a message without changing the state.
    pub(super) fn note(&mut self, note: String) {
        self.problems.push(note);
    }

    pub(super) fn add(&mut self, state: State, problem: String) {
        self.state = self.state.max(state);
        self.problems.push(problem);
    }
}

/// What `node` has reported of `group`, unless it takes no part in the cluster.
fn replica<'a>(replies: &[&'a v1::StatusReply], node: u64, group: u32) -> Option<&'a v1::GroupStatus> {
    let reply = replies.iter().find(|reply| reply.node == node && outsider_advice(reply, replies).is_none())?;
    reply.groups.iter().find(|it| it.group == group && it.role != STOPPED)
}

fn impairment(reply: &v1::StatusReply) -> Option<String> {
    if reply.impairments.is_empty() {
        return None;
    }
    Some(format!("is impaired ({})", reply.impairments.join("; ")))
}

/// Describes the data nodes that a meta node does not hear although its peers do; `None` if there are none.
fn deafness(unheard: &[u64]) -> Option<String> {
    const NAMED_MAX: usize = 8;
    let named: Vec<String> = unheard.iter().take(NAMED_MAX).map(u64::to_string).collect();
    let more = if unheard.len() > NAMED_MAX { " and more" } else { "" };
    let nodes = plural(unheard.len(), "data node");
    if named.is_empty() {
        return None;
    }
    Some(format!("cannot hear {nodes} ({}{more}) that its peers hear", named.join(", ")))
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
    let drain = count(&|node| node.alive && !node.stopping && node.standing() == v1::Standing::Draining);
    let gone = count(&|node| (!node.alive || node.stopping) && node.standing() != v1::Standing::Decommissioned);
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
