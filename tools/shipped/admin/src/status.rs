//! The status of nodes, and which of them lead and belong to the cluster.

use crate::{CallError, PROBE_TIMEOUT, call};
use quarry_proto::{rpc, v1};
use quarry_trust::{Expect, Trust};
use quarry_wire::ids::NodeId;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// Fetches the status of the meta node at `address`.
///
/// # Errors
/// [`CallError`].
pub async fn status(trust: &Trust, address: &str, deadline: Duration) -> Result<v1::StatusReply, CallError> {
    call(trust, Expect::META, address, rpc::status(&v1::StatusRequest {}), deadline).await
}

/// Fetches the status of the data node at `address`.
///
/// # Errors
/// [`CallError`].
pub async fn node_status(trust: &Trust, address: &str, deadline: Duration) -> Result<v1::NodeStatusReply, CallError> {
    call(trust, Expect::DATA_NODE, address, rpc::node_status(&v1::NodeStatusRequest {}), deadline).await
}

/// Fetches hashes of a meta node's canonical state: of the groups and indices in `at`, or of all groups if it is empty.
///
/// # Errors
/// [`CallError`].
pub async fn state_hash(
    trust: &Trust,
    address: &str,
    at: Vec<v1::GroupIndex>,
    deadline: Duration,
) -> Result<v1::StateHashReply, CallError> {
    call(trust, Expect::META, address, rpc::state_hash(&v1::StateHashRequest { at }), deadline).await
}

/// Fetches the status of all `addresses` concurrently. The results are in the same order.
pub async fn status_all(
    trust: &Trust,
    addresses: &[String],
    deadline: Duration,
) -> Vec<Result<v1::StatusReply, CallError>> {
    let requests: Vec<_> = addresses
        .iter()
        .map(|address| {
            let trust = trust.clone();
            let address = address.clone();
            tokio::spawn(async move { status(&trust, &address, deadline).await })
        })
        .collect();
    let mut answers = Vec::with_capacity(requests.len());
    for task in requests {
        answers.push(task.await.expect("the status task does not panic"));
    }
    answers
}

/// Returns the `addresses` that fail a quick probe, provided that some other address passes it.
pub(crate) async fn silent(trust: &Trust, addresses: &[String], deadline: Duration) -> BTreeSet<String> {
    let answers = status_all(trust, addresses, PROBE_TIMEOUT.min(deadline)).await;
    let requests = addresses.iter().cloned().zip(answers);
    let is_silent = |answer: Result<_, CallError>| answer.is_err_and(|error| error.is_unresponsive());
    let mut silent = BTreeSet::new();
    for (address, answer) in requests {
        if is_silent(answer) {
            silent.insert(address);
        }
    }
    // If all fail, the probe is inconclusive.
    if silent.len() < addresses.len() { silent } else { BTreeSet::new() }
}

/// Fetches the status of the current meta nodes: those in `addresses` and those that their replies name. Omits nodes
/// that were removed or have moved to another address.
pub async fn status_of_present(
    trust: &Trust,
    addresses: &[String],
    deadline: Duration,
) -> (Vec<String>, Vec<Result<v1::StatusReply, CallError>>) {
    present(status_of_known(trust, addresses, deadline).await.into_iter())
}

/// Like [`status_of_present`], but keeps a removed node that runs on an empty folder. That node cannot learn of its
/// removal, and would wait for ever to be added.
pub async fn status_for_health(
    trust: &Trust,
    addresses: &[String],
    deadline: Duration,
) -> (Vec<String>, Vec<Result<v1::StatusReply, CallError>>) {
    let known = status_of_known(trust, addresses, deadline).await;
    let replies = known.iter().filter_map(|(address, answer)| Some((address, answer.as_ref().ok()?)));
    let blank = replies.filter(|(_, reply)| reply.cluster.is_empty());
    let blank: Vec<_> = blank.map(|(address, reply)| (address.clone(), reply.clone())).collect();

    let (mut addresses, mut answers) = present(known.into_iter());
    for (address, reply) in blank {
        if !addresses.contains(&address) {
            addresses.push(address);
            answers.push(Ok(reply));
        }
    }
    (addresses, answers)
}

/// Calls the meta nodes at `addresses`, and then those that their replies name.
async fn status_of_known(
    trust: &Trust,
    addresses: &[String],
    deadline: Duration,
) -> Vec<(String, Result<v1::StatusReply, CallError>)> {
    let named = status_all(trust, addresses, deadline).await;
    let others = others(addresses, &named);
    let answers = status_all(trust, &others, deadline).await;
    addresses.iter().cloned().zip(named).chain(others.into_iter().zip(answers)).collect()
}

/// The meta nodes that the replies name and that have not been called yet.
pub(super) fn others(addresses: &[String], answers: &[Result<v1::StatusReply, CallError>]) -> Vec<String> {
    let replies = || answers.iter().filter_map(|answer| answer.as_ref().ok());
    let retired: BTreeSet<u64> = replies().flat_map(|reply| reply.retired.iter().copied()).collect();
    let answered: BTreeSet<u64> = replies().map(|reply| reply.node).collect();
    let metas = replies().flat_map(|reply| &reply.metas);
    let missing = metas.filter(|meta| !retired.contains(&meta.node) && !answered.contains(&meta.node));
    let missing: BTreeMap<u64, String> = missing.map(|meta| (meta.node, meta.address.clone())).collect();
    missing.into_values().filter(|address| !addresses.contains(address)).collect()
}

/// Drops removed nodes, and failed addresses that no reply lists as a meta node.
pub(super) fn present(
    requests: impl Iterator<Item = (String, Result<v1::StatusReply, CallError>)>,
) -> (Vec<String>, Vec<Result<v1::StatusReply, CallError>>) {
    let requests: Vec<_> = requests.collect();
    let replies = || requests.iter().filter_map(|(_, answer)| answer.as_ref().ok());
    let retired: BTreeSet<u64> = replies().flat_map(|reply| reply.retired.iter().copied()).collect();
    let metas: BTreeSet<String> = replies()
        .flat_map(|reply| &reply.metas)
        .filter(|it| !retired.contains(&it.node))
        .map(|it| it.address.clone())
        .collect();
    let keep = |address: &String, answer: &Result<v1::StatusReply, CallError>| match answer {
        Ok(reply) => !retired.contains(&reply.node),
        Err(_) => metas.is_empty() || metas.contains(address),
    };
    requests.into_iter().filter(|(address, answer)| keep(address, answer)).unzip()
}

/// The node that reports itself as leader of `group` in the highest generation and term.
#[must_use]
pub fn leader_of<'a>(answers: impl IntoIterator<Item = &'a v1::StatusReply>, group: u32) -> Option<NodeId> {
    let leads = |reply: &'a v1::StatusReply| {
        let it = reply.groups.iter().find(|it| it.group == group && it.role == "leader")?;
        Some(((reply.generation, it.term), NodeId(reply.node)))
    };
    answers.into_iter().filter_map(leads).max().map(|(_, node)| node)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{addresses, gone, reply};

    #[test]
    fn the_leader_of_the_highest_term_is_the_leader() {
        let answers = [reply(1, "leader", 3, 1), reply(2, "leader", 4, 2), reply(3, "follower", 4, 2)];
        assert_eq!(leader_of(&answers, 1), Some(NodeId(2)));
        assert_eq!(leader_of(&answers[2..], 1), None);
    }

    #[test]
    fn removed_nodes_are_not_reported_as_unreachable() {
        let mut shrunk = reply(1, "leader", 3, 1);
        shrunk.retired = vec![3];
        shrunk.metas = vec![1, 2, 4, 5]
            .into_iter()
            .map(|node| v1::MetaInfo { node, address: format!("127.0.0.1:{node}") })
            .collect();
        let answers = [Ok(shrunk), gone(), Ok(reply(3, "follower", 2, 1))];
        assert_eq!(others(&addresses(), &answers), ["127.0.0.1:4", "127.0.0.1:5"]);
        let (addresses, _) = present(addresses().into_iter().zip(answers));
        assert_eq!(addresses, ["127.0.0.1:1", "127.0.0.1:2"], "the third was removed, the second is missed");
    }
}
