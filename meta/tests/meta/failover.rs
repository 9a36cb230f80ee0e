//! Leader failover preserves acknowledged writes.

use crate::{
    cluster::{Cluster, Link, Node, TIMEOUT, refusal, steady, unique_number, until},
    fakes::{DataNode, Writer, entry, proven_copies},
};
use quarry_proto::{
    refusal::Refusal,
    v1::{self, commit_outcome::Code, control_client::ControlClient},
};
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::task::JoinSet;
use tonic::{Request, transport::Endpoint};
use tonic_health::pb::{
    HealthCheckRequest,
    health_check_response::ServingStatus::{NotServing, Serving},
    health_client::HealthClient,
};

#[tokio::test(flavor = "multi_thread")]
async fn request_outcomes_survive_a_failover() {
    let mut cluster = Cluster::new().await;
    let node = DataNode::join(&cluster, 11).await;
    let writer = Writer::new(&cluster.create_namespace("kv", 1).await);
    let request = writer.grant_request(&cluster, 1).await;
    let grant = writer.granted(&cluster, &request).await.unwrap();
    let entries = [entry(0, "one"), entry(1, "two")];
    let publish = writer.publish(&grant, &entries, &[node.attest(&grant, &entries)]);
    let send = async |cluster: &Cluster, publish: &v1::PublishRequest| {
        let reply =
            cluster.call_leader(async |node: &Node| node.control().publish(publish.clone()).await).await.unwrap();
        reply.outcomes.iter().map(v1::CommitOutcome::code).collect::<Vec<_>>()
    };
    assert_eq!(send(&cluster, &publish).await, [Code::Committed; 2]);
    let before =
        cluster.call_leader(async |node: &Node| node.control().resolve(writer.resolve(&["one"], 1_000)).await).await;
    assert_eq!(before.unwrap().lease_ms, 1_000);
    cluster.assert_equal_hashes(0).await;
    cluster.assert_equal_hashes(1).await;

    let killed = cluster.leader(1).await;
    cluster.node(killed).kill();
    assert_ne!(cluster.leader(1).await, killed);
    assert_eq!(send(&cluster, &publish).await, [Code::Committed; 2], "a retry returns the first outcome");
    let again = writer.granted(&cluster, &request).await.unwrap();
    assert_eq!((again.id, again.holders.clone()), (grant.id, grant.holders.clone()));
    assert_ne!(again.meta.0, 0);
    let more = [entry(2, "three")];
    let publish = writer.publish(&grant, &more, &[node.attest(&grant, &more)]);
    assert_eq!(send(&cluster, &publish).await, [Code::Committed]);
    let keys = ["one", "two", "three"];
    let reply =
        cluster.call_leader(async |node: &Node| node.control().resolve(writer.resolve(&keys, 1_000)).await).await;
    let (reply, keyring) = (reply.unwrap(), cluster.keyring().await);
    for (index, key) in keys.iter().enumerate() {
        assert_eq!(proven_copies(&keyring, &reply, index, key, writer.namespace), [node.id]);
    }

    cluster.restart(killed).await;
    cluster.assert_equal_hashes(0).await;
    cluster.assert_equal_hashes(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shutdown_transfers_leaderships_first() {
    let mut cluster = Cluster::with(1, steady).await;
    let leader = cluster.leader(1).await;
    cluster.assert_equal_hashes(1).await;
    cluster.node(leader).shut_down().await;
    // The third node may not have heard of the transfer yet.
    let mut named = Vec::new();
    for node in cluster.running() {
        let status = node.admin().status(v1::StatusRequest {}).await.unwrap().into_inner();
        named.push(status.groups[1].leader);
    }
    assert!(named.iter().any(|it| ![0, leader.0].contains(it)), "no other node has taken over: {named:?}");
    let created = cluster.create_namespace("after", 1).await;
    assert_eq!(created.name, "after");
    cluster.restart(leader).await;
    cluster.assert_equal_hashes(0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_without_a_transfer_target_shuts_down_promptly() {
    let mut cluster = Cluster::with(1, |config| config.drain = TIMEOUT).await;
    let leader = cluster.leader(1).await;
    let others: Vec<_> = cluster.nodes.iter().map(|node| node.id).filter(|id| *id != leader).collect();
    for other in others {
        cluster.node(other).kill();
    }
    tokio::time::timeout(TIMEOUT / 2, cluster.node(leader).shut_down()).await.expect("a stop before the drain is over");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leadership_is_transferred_to_the_requested_node() {
    let cluster = Cluster::with(1, steady).await;
    let leader = cluster.leader(1).await;
    let to = cluster.nodes.iter().map(|node| node.id).find(|id| *id != leader).unwrap();
    let request = v1::TransferLeaderRequest { group: 1, to: to.0 };
    cluster.call_leader(async |node: &Node| node.admin().transfer_leader(request).await).await.unwrap();
    let found = until("the new leader", async || {
        let leader = cluster.leader(1).await;
        (leader == to).then_some(leader)
    });
    assert_eq!(found.await, to);
    let unknown_node = v1::TransferLeaderRequest { group: 1, to: 99 };
    let refused = cluster.call_leader(async |node: &Node| node.admin().transfer_leader(unknown_node).await).await;
    assert!(matches!(refused, Err(Refusal::Malformed(_))), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_isolated_node_reports_its_status_and_refuses_leader_calls() {
    let mut cluster = Cluster::new().await;
    let namespace = cluster.create_namespace("kv", 1).await;
    let (alone, others) = (cluster.nodes[0].id, [cluster.nodes[1].id, cluster.nodes[2].id]);
    cluster.assert_equal_hashes(0).await;
    for other in others {
        cluster.node(other).kill();
    }
    cluster.node(alone).kill();
    cluster.restart(alone).await;
    let node = cluster.running().next().unwrap();
    let status = node.admin().status(v1::StatusRequest {}).await.unwrap().into_inner();
    assert_eq!((status.node, status.generation, status.groups.len()), (alone.0, 1, 2));
    assert_eq!(status.groups[0].members, [1, 2, 3]);
    assert!(status.groups.iter().all(|group| group.role != "leader"), "{:?}", status.groups);
    assert!(status.counters.iter().any(|it| it.method.ends_with("/Status") && it.calls >= 1));
    let described = node.control().describe(v1::DescribeRequest { seen: None }).await.unwrap().into_inner();
    assert_eq!(
        described.changes.unwrap().namespaces,
        std::slice::from_ref(&namespace),
        "the applied state is recovered"
    );
    let writer = Writer::new(&namespace);
    let refused = refusal(node.control().resolve(writer.resolve(&["key"], 0)).await);
    assert!(matches!(refused, Refusal::NotLeader(v1::NotLeader { group: 1, .. })), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_that_missed_purged_entries_gets_a_snapshot() {
    let mut cluster = Cluster::with(1, |config| {
        config.snapshot_after_entries = 20;
        config.entries_kept = 5;
    })
    .await;
    let leader = cluster.leader(0).await;
    let stopped = cluster.nodes.iter().map(|node| node.id).find(|id| *id != leader).unwrap();
    cluster.node(stopped).kill();
    for number in 0..60 {
        cluster.create_namespace(&format!("ns-{number}"), 1).await;
    }
    let snapshot = async |cluster: &Cluster| {
        let node = cluster.nodes.iter().find(|node| node.id == leader)?;
        let status = node.admin().status(v1::StatusRequest {}).await.ok()?.into_inner();
        status.groups.into_iter().find(|it| it.group == 0).filter(|it| it.purged > 0)
    };
    until("a purged log", async || snapshot(&cluster).await).await;
    cluster.restart(stopped).await;
    cluster.assert_equal_hashes(0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_is_healthy_only_while_it_knows_the_leaders_of_its_groups() {
    let mut cluster = Cluster::blank(1, |_| {}).await;
    let endpoint = Endpoint::from_shared(format!("http://{}", cluster.nodes[0].address)).unwrap();
    let health = HealthClient::new(endpoint.connect().await.unwrap());
    let check_health = async |name: &str| {
        let request = HealthCheckRequest { service: name.to_owned() };
        health.clone().check(request).await.map(|reply| reply.into_inner().status())
    };
    let names = ["", "quarry.group.0", "quarry.group.1"];
    for name in names {
        until("a health report", async || (check_health(name).await.ok()? == NotServing).then_some(())).await;
    }
    cluster.bootstrap().await;
    for name in names {
        until("a healthy node", async || (check_health(name).await.ok()? == Serving).then_some(())).await;
    }
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    until("an unhealthy node", async || (check_health("").await.ok()? == NotServing).then_some(())).await;
}

/// A caller may safely repeat a request elsewhere after a definite refusal, but not after `Indeterminate`.
#[tokio::test(flavor = "multi_thread")]
async fn a_refusal_is_definite_only_if_the_command_never_reached_the_log() {
    const CALLERS: u64 = 4;
    let mut cluster = Cluster::with(1, |config| config.call_deadline = Duration::from_secs(1)).await;
    let leader = cluster.leader(0).await;
    let others: Vec<_> = cluster.nodes.iter().map(|node| node.id).filter(|id| *id != leader).collect();
    let control = cluster.node(leader).control();
    let stamp = cluster.request(0).await.applied_ms;
    // Some calls have a longer timeout than the proposal, others do not.
    let call = move |mut control: ControlClient<Link>, name: String, long_timeout: bool| {
        let request = Some(v1::RequestId { applied_ms: stamp, random: unique_number() });
        let class = v1::Class::Cache.into();
        let message = v1::CreateNamespaceRequest { request, name, class, copies: 1, ..Default::default() };
        let mut request = Request::new(message);
        if long_timeout {
            request.set_timeout(Duration::from_secs(5));
        }
        async move { control.create_namespace(request).await }
    };
    let done: Vec<_> = (0..CALLERS).map(|_| Arc::new(AtomicU64::new(0))).collect();
    let (mut callers, is_killing) = (JoinSet::new(), Arc::new(AtomicBool::new(false)));
    for (task, done) in done.iter().enumerate() {
        let (control, done, is_killing) = (control.clone(), Arc::clone(done), Arc::clone(&is_killing));
        callers.spawn(async move {
            loop {
                let name = format!("ns-{task}-{}", unique_number());
                let Err(status) = call(control.clone(), name.clone(), task % 2 == 0).await else {
                    done.fetch_add(1, Ordering::Relaxed);
                    continue;
                };
                // A stall can fail a call before the kill, or delay a refusal until the caller has timed out.
                if is_killing.load(Ordering::Relaxed)
                    && let Some(refusal) = Refusal::from_status(&status)
                {
                    return (name, refusal);
                }
            }
        });
    }
    let all_progressed = async || done.iter().all(|done| done.load(Ordering::Relaxed) > 0).then_some(());
    until("a reply to every caller", all_progressed).await;
    is_killing.store(true, Ordering::Relaxed);
    for other in &others {
        cluster.node(*other).kill();
    }
    let mut refused = tokio::time::timeout(TIMEOUT, callers.join_all()).await.expect("a refusal for every caller");
    let is_unknown = |refusal: &Refusal| matches!(refusal, Refusal::Indeterminate(_));
    assert!(refused.iter().any(|(_, refusal)| is_unknown(refusal)), "no request reached the leader's log: {refused:?}");
    // A leader that has lost contact with its quorum stops appending, so its refusals become definite.
    let late = AtomicU64::new(0);
    let definite = until("the leader to detect the loss of quorum", async || {
        let name = format!("late-{}", late.fetch_add(1, Ordering::Relaxed));
        let refusal = refusal(call(control.clone(), name.clone(), false).await);
        (!is_unknown(&refusal)).then_some((name, refusal))
    });
    refused.push(definite.await);
    for other in others {
        cluster.restart(other).await;
    }
    let described = until("the cluster to recover", async || {
        for node in cluster.running() {
            let name = format!("after-{}", late.fetch_add(1, Ordering::Relaxed));
            if call(node.control(), name, true).await.is_ok() {
                return Some(node.control().describe(v1::DescribeRequest { seen: None }).await.ok()?.into_inner());
            }
        }
        None
    });
    let namespaces = described.await.changes.unwrap().namespaces;
    let known: Vec<String> = namespaces.into_iter().map(|namespace| namespace.name).collect();
    for (name, refusal) in refused.into_iter().filter(|(_, refusal)| !is_unknown(refusal)) {
        assert!(matches!(refusal, Refusal::NotLeader(_) | Refusal::NotReady(_)), "{refusal:?}");
        assert!(!known.contains(&name), "{name} exists despite a definite refusal: {refusal:?}");
    }
}
