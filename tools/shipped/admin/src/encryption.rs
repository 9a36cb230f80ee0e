//! Asks each node how its folder is encrypted, and rotates its keys.
//!
//! Encryption is a matter of each node: the cluster's state records nothing about it.

use crate::{CallError, DIRECTORY, call, leader_of};
use futures::future::join_all;
use quarry_proto::{
    cause::Cause,
    refusal::Refusal,
    rpc,
    v1::{self},
};
use quarry_tools_common::{machine::size, member::Member, output::table};
use quarry_trust::{Expect, Trust};
use serde_json::{Value, json};
use std::{collections::BTreeMap, fmt, time::Duration};

/// A meta node or a data node.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Node {
    /// Its role and number.
    pub member: Member,
    /// The `host:port` of its gRPC server.
    pub address: String,
    /// Whether it answered or sent heartbeats just now.
    pub is_alive: bool,
}

impl Node {
    /// The meta nodes, and the data nodes that are not decommissioned. The arguments are the result of
    /// [`status_of_present`](super::status_of_present).
    #[must_use]
    pub fn all(addresses: &[String], answers: &[Result<v1::StatusReply, CallError>]) -> Vec<Self> {
        let replies = || answers.iter().flatten();
        let mut nodes = BTreeMap::new();
        let mut add = |member, address: &String, is_alive| {
            nodes.insert(member, Self { member, address: address.clone(), is_alive });
        };
        for meta in replies().flat_map(|reply| &reply.metas).filter(|meta| addresses.contains(&meta.address)) {
            add(Member::Meta(meta.node), &meta.address, false);
        }
        for (address, answer) in addresses.iter().zip(answers) {
            if let Ok(reply) = answer {
                add(Member::Meta(reply.node), address, true);
            }
        }
        let leader = leader_of(replies(), DIRECTORY);
        let views = replies().filter(|reply| leader.is_none_or(|leader| leader.0 == reply.node));
        for it in views.flat_map(|reply| &reply.data_nodes).filter(|it| it.standing() != v1::Standing::Decommissioned) {
            add(Member::Data(it.node), &it.address, it.alive);
        }
        nodes.into_values().collect()
    }
}

impl fmt::Display for Node {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.member {
            Member::Meta(node) => write!(formatter, "meta node {node}"),
            Member::Data(node) => write!(formatter, "data node {node}"),
        }
    }
}

/// A call of the `Encryption` service. Each replies with the status after it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Request {
    /// Changes nothing.
    Status,
    /// Makes the node read its master keys again, and use the first.
    RotateMasterKey,
    /// Makes a new data key current, if this one still is.
    RotateDataKey(u32),
}

/// How a node's folder is encrypted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum State {
    /// Everything is under the current data key, and no other key exists.
    Encrypted,
    /// Plain bytes or older keys remain.
    Rewriting,
    /// They remain, and the node cannot rewrite them.
    Stalled,
    /// The node has no master key.
    Plain,
    /// The call failed.
    Unknown,
}

impl State {
    /// The name in tables and JSON.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Encrypted => "encrypted",
            Self::Rewriting => "rewriting",
            Self::Stalled => "stalled",
            Self::Plain => "plain",
            Self::Unknown => "unknown",
        }
    }
}

/// A node's answer to a [`Request`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Report {
    /// The node.
    pub node: Node,
    /// Its status.
    pub answer: Result<v1::EncryptionStatusReply, CallError>,
}

impl Report {
    /// Sends one request.
    pub async fn of(trust: &Trust, node: Node, request: Request, deadline: Duration) -> Self {
        let expect = match node.member {
            Member::Meta(_) => Expect::meta(node.member.node()),
            Member::Data(_) => Expect::data_node(node.member.node()),
        };
        let request = match request {
            Request::Status => rpc::encryption_status(&v1::EncryptionStatusRequest {}),
            Request::RotateMasterKey => rpc::rotate_master_key(&v1::RotateMasterKeyRequest {}),
            Request::RotateDataKey(replaces) => rpc::rotate_data_key(&v1::RotateDataKeyRequest { replaces }),
        };
        let answer = call(trust, expect, &node.address, request, deadline).await;
        Self { node, answer }
    }

    /// Fetches the status of `nodes` concurrently.
    pub async fn of_all(trust: &Trust, nodes: Vec<Node>, deadline: Duration) -> Vec<Self> {
        join_all(nodes.into_iter().map(|node| Self::of(trust, node, Request::Status, deadline))).await
    }

    /// Fetches the status of the nodes that are alive. Empty unless one of them encrypts.
    pub async fn if_in_use(
        trust: &Trust,
        addresses: &[String],
        answers: &[Result<v1::StatusReply, CallError>],
        deadline: Duration,
    ) -> Vec<Self> {
        let alive = Node::all(addresses, answers).into_iter().filter(|node| node.is_alive).collect();
        let reports = Self::of_all(trust, alive, deadline).await;
        if reports.iter().any(|it| it.keys().is_some()) { reports } else { Vec::new() }
    }

    /// The reply, and its current data key, if the node encrypts.
    #[must_use]
    pub fn keys(&self) -> Option<(&v1::EncryptionStatusReply, &v1::DataKeyUsage)> {
        let reply = self.answer.as_ref().ok()?;
        Some((reply, reply.data_keys.last()?))
    }

    /// Summarizes the answer.
    #[must_use]
    pub fn state(&self) -> State {
        match &self.answer {
            Err(_) => State::Unknown,
            Ok(reply) if reply.data_keys.is_empty() => State::Plain,
            Ok(reply) if !reply.stalled.is_empty() => State::Stalled,
            Ok(reply) if reply.data_keys.len() > 1 || reply.plain_bytes > 0 => State::Rewriting,
            Ok(_) => State::Encrypted,
        }
    }

    /// Why the state is not [`State::Encrypted`].
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        let node = &self.node;
        Some(match (self.state(), &self.answer) {
            (State::Encrypted, _) => return None,
            (_, Err(error)) => match failed_rotation(error) {
                Some(it) => format!("{node} keeps its {}: {}", it.field, it.found),
                None => format!("{node}: {error}"),
            },
            (State::Plain, _) => format!("{node} is not encrypted: restart it with the section [encryption]"),
            (State::Stalled, Ok(reply)) => format!("{node} cannot rewrite its files: {}", reply.stalled),
            (_, Ok(reply)) => match bytes(reply) {
                [_, 0, 0] => format!("{node} has not destroyed its older data keys yet"),
                [_, 0, plain] => format!("{node} still has {} in plain", size(plain)),
                [_, older, 0] => format!("{node} still has {} under older keys", size(older)),
                [_, older, plain] => {
                    format!("{node} still has {} in plain and {} under older keys", size(plain), size(older))
                }
            },
        })
    }

    fn json(&self) -> Value {
        let Node { member, address, .. } = &self.node;
        let role = if matches!(member, Member::Meta(_)) { "meta" } else { "datanode" };
        let reply = self.keys().map(|(reply, _)| reply);
        let data_key = |it: &v1::DataKeyUsage| json!({ "id": key_name(it), "bytes": it.bytes });
        let bytes = reply.map(bytes);
        json!({
            "node": member.node().0,
            "role": role,
            "address": address,
            "state": self.state().name(),
            "problem": self.problem(),
            "master_key": reply.map(|it| &it.master_key),
            "data_keys": reply.into_iter().flat_map(|it| &it.data_keys).map(data_key).collect::<Value>(),
            "bytes": bytes.map(|[current, older, plain]| json!({ "current": current, "older": older, "plain": plain })),
        })
    }
}

/// Returns the refusal of a node that could not rotate a key. Its `field` is the kind of key, and `found` the cause.
fn failed_rotation(error: &CallError) -> Option<&v1::Malformed> {
    let CallError::Refused { refusal, .. } = error else { return None };
    let Refusal::Malformed(it) = &**refusal else { return None };
    matches!(Cause::of(refusal), Cause::MasterKey | Cause::DataKey).then_some(it)
}

/// The bytes under the current key, under older keys, and in plain.
fn bytes(reply: &v1::EncryptionStatusReply) -> [u64; 3] {
    let mut newest_first = reply.data_keys.iter().rev().map(|key| key.bytes);
    [newest_first.next().unwrap_or(0), newest_first.sum(), reply.plain_bytes]
}

/// Formats a data key's ID as the nodes' logs and errors do.
fn key_name(key: &v1::DataKeyUsage) -> String {
    format!("{:08x}", key.id)
}

/// A size with its percentage. Only nothing is 0%, and only everything is 100%.
fn share(part: u64, whole: u64) -> String {
    if part == 0 {
        return "0".to_owned();
    }
    format!("{} ({}%)", size(part), (u128::from(part) * 100 / u128::from(whole)).max(1))
}

/// One object per node.
#[must_use]
pub fn json(reports: &[Report]) -> Value {
    reports.iter().map(Report::json).collect()
}

/// A table with one row per node.
#[must_use]
pub fn text(reports: &[Report]) -> String {
    let mut rows = table(&["node", "encryption", "master key", "data key", "under it", "under older keys", "plain"]);
    for report in reports {
        let mut row = vec![report.node.to_string(), report.state().name().to_owned()];
        if let Some((reply, current)) = report.keys() {
            let bytes = bytes(reply);
            row.extend([reply.master_key.clone(), key_name(current)]);
            row.extend(bytes.map(|part| share(part, bytes.iter().sum())));
        }
        rows.add_row(row);
    }
    rows.to_string()
}

/// A warning if the nodes use several master keys, because a copy of one would not open all folders and backups.
#[must_use]
pub fn different_master_keys(reports: &[Report]) -> Option<String> {
    let mut users: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for report in reports {
        if let Some((reply, _)) = report.keys() {
            users.entry(&reply.master_key).or_default().push(report.node.member.node().0.to_string());
        }
    }
    let keys: Vec<String> = users.iter().map(|(key, nodes)| format!("{key} on {}", nodes.join(", "))).collect();
    let remedy = "install one file on every node, and run raft-admin encryption rotate-master-key";
    if keys.len() <= 1 {
        return None;
    }
    Some(format!("the nodes use different master keys ({}): {remedy}", keys.join("; ")))
}

/// The health warnings for the result of [`Report::if_in_use`]. A rotation that makes progress is no finding.
pub(super) fn warnings(reports: &[Report]) -> Vec<String> {
    let warning = |report: &Report| match report.state() {
        State::Stalled => report.problem(),
        State::Rewriting if report.keys().is_some_and(|(reply, _)| reply.plain_bytes == 0) => None,
        State::Rewriting | State::Plain => {
            report.problem().map(|problem| format!("the cluster is only partly encrypted: {problem}"))
        }
        State::Encrypted | State::Unknown => None,
    };
    reports.iter().filter_map(warning).chain(different_master_keys(reports)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{addresses, gone, reply};

    fn report(answer: Result<v1::EncryptionStatusReply, CallError>) -> Report {
        Report { node: Node { member: Member::Data(101), address: "d:1".to_owned(), is_alive: true }, answer }
    }

    fn usage(keys: &[u64], plain_bytes: u64, stalled: &str) -> Report {
        let data_keys = keys.iter().zip(1..).map(|(&bytes, id)| v1::DataKeyUsage { id, bytes }).collect();
        let stalled = stalled.to_owned();
        report(Ok(v1::EncryptionStatusReply { data_keys, plain_bytes, stalled, ..Default::default() }))
    }

    #[test]
    fn a_node_counts_as_encrypted_only_with_one_key_and_no_plain_byte() {
        for (report, state, is_warning) in [
            (usage(&[9], 0, ""), State::Encrypted, false),
            (usage(&[0, 9], 0, ""), State::Rewriting, false),
            (usage(&[9], 1, ""), State::Rewriting, true),
            (usage(&[4, 9], 0, "the disk failed"), State::Stalled, true),
            (usage(&[], 0, ""), State::Plain, true),
            (report(Err(gone().unwrap_err())), State::Unknown, false),
        ] {
            assert_eq!((report.state(), report.problem().is_none()), (state, state == State::Encrypted));
            assert_eq!(warnings(&[report]).len(), usize::from(is_warning), "{state:?}");
        }
        let table = text(&[usage(&[1 << 30], 1, "")]);
        assert!(table.contains("1.0 GiB (99%)") && table.contains("1 byte (1%)"), "{table}");
    }

    #[test]
    fn different_master_keys_are_a_warning() {
        let under = |master_key: &str| {
            let mut report = usage(&[9], 0, "");
            master_key.clone_into(&mut report.answer.as_mut().unwrap().master_key);
            report
        };
        assert!(warnings(&[under("aa"), under("aa")]).is_empty());
        let [warning] = &warnings(&[under("aa"), under("bb")])[..] else { panic!("expected one warning") };
        assert!(warning.contains("(aa on 101; bb on 101)"), "{warning}");
    }

    #[test]
    fn a_silent_meta_node_is_among_the_nodes() {
        let mut leader = reply(1, "leader", 1, 1);
        leader.metas = addresses().into_iter().zip(1..).map(|(address, node)| v1::MetaInfo { node, address }).collect();
        let nodes = Node::all(&addresses(), &[Ok(leader), gone(), Ok(reply(3, "follower", 1, 1))]);
        let found: Vec<_> = nodes.iter().map(|it| (it.member.node().0, it.is_alive)).collect();
        assert_eq!(found, [(1, true), (2, false), (3, true), (101, true)]);
    }
}
