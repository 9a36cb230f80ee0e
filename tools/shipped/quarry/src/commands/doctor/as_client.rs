//! Checks a cluster with the credentials of a reader or writer, which may be limited to namespaces.
//!
//! `quarry doctor` uses this if the caller is no administrator, and so may not ask the nodes for their status.

use super::{
    cluster::call_remedy,
    finding::{Finding, State},
    reads,
};
use futures::future::join_all;
use quarry_admin as admin;
use quarry_admin::{reach, regions, regions::Known};
use quarry_client::Cluster;
use quarry_proto::v1;
use quarry_trust::Trust;
use quarry_wire::{
    certificate::Role,
    ids::{FeedNumber, NodeId},
};
use std::time::Duration;

pub(super) async fn check(cluster: &Cluster, trust: &Trust, timeout: Duration, findings: &mut Vec<Finding>) {
    let describe = |address| reach::describe(trust, address, timeout);
    let answers = join_all(cluster.metas.iter().map(String::as_str).map(describe)).await;
    let feed = |reply: &&v1::DescribeReply| reply.changes.as_ref().and_then(|it| it.at).map(FeedNumber::from);
    let newest = answers.iter().flatten().filter(|reply| reply.cluster[..] == cluster.uuid.0).max_by_key(feed);
    for (address, answer) in cluster.metas.iter().zip(&answers) {
        findings.push(match answer {
            Ok(reply) => meta(cluster, address, reply),
            Err(_) if newest.is_some_and(|reply| reply.metas.iter().all(|it| it.address != *address)) => {
                Finding::warn(META, format!("{address} is no longer a member"), "update the cluster file")
            }
            Err(error) => Finding::fail(META, error, call_remedy(address, error)),
        });
    }
    let Some(changes) = newest.and_then(|reply| reply.changes.as_ref()) else { return };
    findings.extend(join_all(changes.data_nodes.iter().map(|node| data_node(trust, node, timeout))).await);
    findings.extend(Box::pin(reads::check(cluster, trust, timeout)).await);
    let known = Known::of(changes.clone());
    if known.are_keys_withheld && trust.identity().is_some_and(|it| !it.is(Role::Writer)) {
        // The data nodes serve all that this client does.
        for finding in findings.iter_mut().filter(|it| FABRIC_CHECKS.contains(&it.check) && it.state == State::Fail) {
            *finding = Finding::warn(
                finding.check,
                &finding.found,
                "nothing, because a limited reader does not use the fabric",
            );
        }
    }
    for node in known.nodes.iter().filter(|node| node.alive) {
        let warning = known.first_record(NodeId(node.node)).and_then(|it| regions::loopback_warning(&node.address, it));
        findings.extend(warning.map(|found| Finding::warn("fabric.bind", found, "tell an administrator")));
    }
    for name in trust.identity().iter().flat_map(|identity| identity.namespaces()) {
        findings.push(if changes.namespaces.iter().any(|it| it.name == name) {
            let may_write = trust.identity().is_some_and(|identity| identity.may_write(name));
            Finding::ok("namespace", format!("{name}, as a {}", if may_write { "writer" } else { "reader" }))
        } else {
            Finding::warn("namespace", format!("{name} does not exist"), "ask an administrator to create it")
        });
    }
    findings.push(Finding::warn("cluster", "releases, clocks and health were not checked", admin::ADMINISTRATOR));
}

/// The checks of this host's own fabric.
const FABRIC_CHECKS: [&str; 4] = ["libfabric", "provider", "card", "round trip"];
const META: &str = "meta node";

fn meta(cluster: &Cluster, address: &str, reply: &v1::DescribeReply) -> Finding {
    if reply.cluster[..] != cluster.uuid.0 {
        let found = format!("{address} belongs to cluster {}, not {}", hex::encode(&reply.cluster), cluster.uuid);
        return Finding::fail(META, found, "use the cluster file of the intended cluster");
    }
    match reply.groups.iter().find(|it| it.leader == 0) {
        Some(it) => Finding::warn(
            META,
            format!("{address} knows no leader of group {}", it.group),
            "check that a majority of the meta nodes run and can reach each other",
        ),
        None => Finding::ok(META, format!("{address} knows a leader of every group")),
    }
}

async fn data_node(trust: &Trust, node: &v1::DataNodeInfo, timeout: Duration) -> Finding {
    const CHECK: &str = "data node";
    let name = format!("{} at {}", node.node, node.address);
    if !node.alive {
        return Finding::warn(CHECK, format!("{name} is dead or decommissioned"), "tell an administrator");
    }
    match reach::data_node(trust, node, timeout).await {
        Ok(()) => Finding::ok(CHECK, name),
        Err(error) => Finding::fail(CHECK, format!("{}: {error}", node.node), call_remedy(&node.address, &error)),
    }
}
