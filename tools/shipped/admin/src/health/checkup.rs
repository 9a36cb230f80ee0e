//! The full health check: meta node status, a new connection to each data node, objects and replicas.
//!
//! Heartbeats use established connections, which stay open after a certificate expires. Only a new connection shows
//! whether clients can still call a node.

use crate::{
    CallError, DIRECTORY, Health, ObjectCounts, State, durable, encryption, enforcement::Gap, leader_of, node_status,
    reach, regions, replicas, replicas::Verdict, usage,
};
use quarry_client::{Clock as _, SystemClock};
use quarry_proto::{refusal::Refusal, v1};
use quarry_tools_common::output::plural;
use quarry_trust::{Names, Trust};
use quarry_wire::ids::NodeId;
use serde::Serialize;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::task::JoinSet;

/// A data node as the directory knows it, and its own reply.
type DataReply = (v1::DataNodeStatus, Result<v1::NodeStatusReply, CallError>);

/// The result of a full health check.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[non_exhaustive]
pub struct Checkup {
    /// The state and its reasons.
    #[serde(flatten)]
    pub health: Health,
    /// Certificates that expire within 14 days. They do not change the state: short-lived certificates are legitimate.
    pub expiring: Vec<String>,
    /// Checks that could not be made. They do not change the state.
    pub unchecked: Vec<String>,
    /// Drained data nodes, journals that are slow, nearly full or have found damage, bad disk tiers, origins without conditional writes, a fabric on a
    /// loopback address, rails that share an interface, slow clients, servers of live weights that lag or are silent, and an upgrade or encryption that is not finished. They do not change the state.
    pub warnings: Vec<String>,
    /// What each warning is about.
    #[serde(skip)]
    topics: Vec<&'static str>,
}

impl Checkup {
    /// Evaluates `answers` with [`Health::judge`], then checks credentials, data nodes, objects and replicas.
    pub async fn run(
        trust: &Trust,
        addresses: &[String],
        answers: &[Result<v1::StatusReply, CallError>],
        deadline: Duration,
    ) -> Self {
        let mut checkup = Self::new(Health::judge(addresses, answers));
        let replies = addresses.iter().zip(answers).filter_map(|(address, it)| Some((address, it.as_ref().ok()?)));
        let metas: Vec<_> = replies.collect();
        let leader = leader_of(metas.iter().map(|(_, reply)| *reply), DIRECTORY);
        let leader = metas.iter().map(|(_, reply)| *reply).find(|reply| Some(NodeId(reply.node)) == leader);
        let data_nodes = leader.map_or(&[][..], |reply| &reply.data_nodes);
        checkup.warn("journal", durable::warnings(data_nodes));
        if let Some(leader) = leader {
            let footprints = usage::footprints(metas.iter().map(|(_, reply)| *reply));
            checkup.warn("space", super::largest_users::warnings(leader, footprints));
            checkup.warn("weights", super::weights::warnings(&leader.models));
        }
        checkup.warn("meta disk", metas.iter().filter_map(|(_, reply)| reply.disk_warning.clone()));
        checkup.warn("meta disk", durable::volatile_folders(&Vec::from_iter(metas.iter().map(|(_, reply)| *reply))));
        let slow_hosts = super::clients::slow_hosts(metas.iter().map(|(_, reply)| *reply));
        checkup.warn("slow client", slow_hosts.into_iter().map(super::clients::slow_host_warning));
        checkup.warn("drain", data_nodes.iter().filter_map(drain_warning));
        if !metas.is_empty() && metas.iter().all(|(_, reply)| reply.upgrade_unfinished) {
            checkup.warn("upgrade", [UNFINISHED_UPGRADE.to_owned()]);
        }
        let (data_nodes, verdicts, objects, encrypted) = tokio::join!(
            call_data_nodes(trust, data_nodes, deadline),
            replicas::sample(trust, &metas, deadline),
            ObjectCounts::fetch(trust, metas.clone(), deadline),
            encryption::Report::if_in_use(trust, addresses, answers, deadline),
        );
        checkup.warn("encryption", encryption::warnings(&encrypted));
        match objects {
            Ok(objects) => {
                objects.problems().into_iter().for_each(|it| checkup.health.add(State::Degraded, it));
                checkup.warn("origin", objects.warnings());
            }
            Err(error) => checkup.unchecked.push(format!("the states of objects: {error}")),
        }
        checkup.revocations(&metas, &data_nodes);
        let replies = || data_nodes.iter().filter_map(|(_, reply)| reply.as_ref().ok());
        if replies().any(|reply| reply.disk.as_ref().is_some_and(|disk| !disk.memory_only.is_empty()))
            && let Some((address, _)) = metas.first()
            && let Ok(v1::DescribeReply { changes: Some(all), .. }) = reach::describe(trust, address, deadline).await
        {
            checkup.warn("disk tier", replies().filter_map(|it| super::disks::unknown_names(it, &all.namespaces)));
        }
        let now_ms = SystemClock.wall_ms();
        checkup.expiring.extend(super::clients::expiring(now_ms, metas.iter().map(|(_, reply)| *reply)));
        for (address, reply) in metas {
            checkup.credentials(now_ms, &format!("meta node {} at {address}", reply.node), reply.credentials.as_ref());
        }
        checkup.data_nodes(now_ms, trust.names(), &data_nodes, leader.and_then(|reply| reply.neediest.as_ref()));
        checkup.credentials(now_ms, "this client", trust.status().as_ref());
        checkup.replicas(&verdicts);
        checkup
    }

    /// The warnings, each after its topic: `disk tier`, `drain`, `encryption`, `fabric.bind`, `fabric.rails`, `journal`,
    /// `meta disk`, `origin`, `slow client`, `space`, `upgrade` or `weights`.
    pub fn warnings_by_topic(&self) -> impl Iterator<Item = (&'static str, &String)> {
        self.topics.iter().copied().zip(&self.warnings)
    }

    const fn new(health: Health) -> Self {
        Self { health, expiring: Vec::new(), unchecked: Vec::new(), warnings: Vec::new(), topics: Vec::new() }
    }

    fn warn(&mut self, topic: &'static str, warnings: impl IntoIterator<Item = String>) {
        self.warnings.extend(warnings);
        self.topics.resize(self.warnings.len(), topic);
    }

    fn credentials(&mut self, now_ms: u64, owner: &str, status: Option<&v1::CredentialsStatus>) {
        let Some(v1::CredentialsStatus { expires_at_ms, reload_error, .. }) = status else { return };
        if !reload_error.is_empty() {
            let problem = format!("{owner} keeps its old credentials and would not start again: {reload_error}");
            self.health.add(State::Degraded, problem);
        }
        self.expiring.extend(super::clients::expiry_warning(now_ms, owner, *expires_at_ms));
    }

    /// Reports each node that accepts credentials which another node refuses. The meta nodes' list is not enough for
    /// this, because after a restore only the data nodes may remember a revocation.
    fn revocations(&mut self, metas: &[(&String, &v1::StatusReply)], data_nodes: &[DataReply]) {
        let metas = metas.iter().map(|(_, it)| (format!("meta node {}", it.node), it.credentials.as_ref()));
        let data_nodes = data_nodes.iter().filter_map(|(_, reply)| reply.as_ref().ok());
        let data_nodes = data_nodes.map(|it| (format!("data node {}", it.node), it.credentials.as_ref()));
        let nodes: Vec<_> = metas.chain(data_nodes).collect();
        let refused = nodes.iter().filter_map(|(_, status)| status.as_ref()?.revoked.as_ref());
        let revoked: BTreeSet<u64> = refused.flat_map(|it| it.serials.iter().copied()).collect();
        for (node, status) in nodes {
            if let Some(gap) = Gap::of(status, &revoked) {
                self.health.add(State::Degraded, format!("{node} {gap}"));
            }
        }
    }

    /// Judges each data node's own reply, and whether enough nodes can be called to store values. `neediest` is the
    /// namespace whose puts need the most copies, and its `least` is that number.
    fn data_nodes(&mut self, now_ms: u64, names: &Names, replies: &[DataReply], neediest: Option<&v1::Namespace>) {
        let mut in_use = 0;
        let mut untrusted = 0;
        for (node, reply) in replies {
            let serves = u32::from(node.alive && node.standing() == v1::Standing::Serving);
            in_use += serves;
            let name = format!("data node {}", node.node);
            match reply {
                Ok(reply) if reply.node == node.node => {
                    self.credentials(now_ms, &format!("{name} at {}", node.address), reply.credentials.as_ref());
                    self.warn("disk tier", super::disks::problem(reply));
                    self.warn("disk tier", super::disks::write_limit(reply));
                    for problem in super::paths::failed_rails(reply) {
                        self.health.add(State::Degraded, problem);
                    }
                    if !reply.rail_warning.is_empty() {
                        self.warn("fabric.rails", [format!("on {name}, {}", reply.rail_warning)]);
                    }
                    let records = quarry_proto::records::unverified(&reply.records, &reply.keyless_records);
                    self.warn(
                        "fabric.bind",
                        records.first().and_then(|it| regions::loopback_warning(&node.address, it)),
                    );
                }
                Ok(reply) => {
                    untrusted += serves;
                    let problem =
                        format!("{name} cannot be called: data node {} answers at {}", reply.node, node.address);
                    self.health.add(State::Degraded, problem);
                }
                Err(error) if matches!(error.refusal(), Some(Refusal::Untrusted(_))) => {
                    untrusted += serves;
                    self.health.add(State::Degraded, format!("{name} cannot be called: {error}"));
                }
                // Clients may use other name servers, so this does not make the cluster unavailable.
                Err(_)
                    if node.alive
                        && let Some(error) = names.failure(&node.address) =>
                {
                    let problem = format!("{name} cannot be called: {error}; correct its node.advertise, or the DNS");
                    self.health.add(State::Degraded, problem);
                }
                // The node still sends heartbeats, so this machine may just have no route to it.
                Err(error) if node.alive => self.unchecked.push(format!("the credentials of {name}: {error}")),
                Err(_) => {}
            }
        }
        let Some(namespace) = neediest else { return };
        let name = &namespace.name;
        let needed = namespace.least.max(1);
        let usable = in_use - untrusted;
        // `Health::judge` already reports the case `in_use < needed`.
        if usable < needed && needed <= in_use {
            let problem = format!(
                "no value can be put into namespace {name}: it needs {}, {usable} can be called",
                plural(needed, "data node")
            );
            self.health.add(State::Unavailable, problem);
        }
    }

    fn replicas(&mut self, verdicts: &BTreeMap<u32, Option<Verdict>>) {
        let mut skipped = Vec::new();
        for (group, verdict) in verdicts {
            match verdict {
                Some(Verdict::Same { .. }) => {}
                Some(Verdict::Differs { applied, states }) => {
                    let nodes = replicas::outliers(states);
                    let problem = format!(
                        "the replicas of group {group} differ at index {applied}: look at meta nodes {nodes:?}; raft-admin hash shows the states; \
                         keep all folders, because the minority is right if the others were rolled back"
                    );
                    self.health.add(State::Degraded, problem);
                }
                Some(Verdict::Apart { .. }) | None => skipped.push(group),
            }
        }
        if !skipped.is_empty() {
            self.unchecked
                .push(format!("the replicas of groups {skipped:?}: too large, busy or lagging; run raft-admin hash"));
        }
    }
}

/// Calls all data nodes that are not decommissioned, concurrently. The replies are ordered by node.
async fn call_data_nodes(trust: &Trust, nodes: &[v1::DataNodeStatus], deadline: Duration) -> Vec<DataReply> {
    let mut calls = JoinSet::new();
    for node in nodes.iter().filter(|node| node.standing() != v1::Standing::Decommissioned) {
        let trust = trust.clone();
        let node = node.clone();
        calls.spawn(async move {
            let reply = node_status(&trust, &node.address, deadline).await;
            (node, reply)
        });
    }
    let mut replies = calls.join_all().await;
    replies.sort_by_key(|(node, _)| node.node);
    replies
}

/// A drain outlasts restarts, so it is easily forgotten after maintenance.
fn drain_warning(status: &v1::DataNodeStatus) -> Option<String> {
    if status.standing() != v1::Standing::Draining {
        return None;
    }
    let v1::DataNodeStatus { node, address, .. } = status;
    if status.stopping {
        return Some(format!("data node {node} at {address} is stopping, and first moves its values to other nodes"));
    }
    Some(format!(
        "data node {node} at {address} is draining and takes no new values: to return it to service, run raft-admin node drain --undo {node}"
    ))
}

const UNFINISHED_UPGRADE: &str =
    "the upgrade is not finished: once all nodes are updated and no rollback is needed, run raft-admin finish-upgrade";

#[cfg(test)]
mod tests {
    use super::*;

    fn healthy() -> Checkup {
        Checkup::new(Health { state: State::Healthy, problems: Vec::new() })
    }

    #[test]
    fn the_expiry_warning_starts_14_days_ahead_and_keeps_the_state() {
        let status = v1::CredentialsStatus { expires_at_ms: 14 * 24 * 60 * 60 * 1_000, ..Default::default() };
        let mut checkup = healthy();
        checkup.credentials(0, "node 1", Some(&status));
        checkup.credentials(1, "a node without TLS", None);
        assert_eq!(checkup, healthy());
        checkup.credentials(1, "node 1", Some(&status));
        assert_eq!(checkup.expiring, ["the certificate of node 1 expires at 1970-01-15T00:00:00Z"]);
        assert_eq!(checkup.health, healthy().health);
    }

    #[test]
    fn checks_that_could_not_be_made_are_listed_and_keep_the_state() {
        let mut checkup = healthy();
        let node = v1::DataNodeStatus { node: 101, alive: true, ..Default::default() };
        let error = CallError::Unreachable { address: "d:1".into(), why: "no route".into() };
        checkup.data_nodes(0, &Names::default(), &[(node, Err(error))], Some(&v1::Namespace::default()));
        checkup.replicas(&BTreeMap::from([(0, Some(Verdict::Apart { furthest: 7 })), (1, None)]));
        assert_eq!(checkup.health, healthy().health);
        assert!(checkup.unchecked[0].contains("101") && checkup.unchecked[1].contains("[0, 1]"), "{checkup:?}");
    }
}
