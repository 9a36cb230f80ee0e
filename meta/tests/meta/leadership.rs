//! Leadership balancing and draining.

use crate::cluster::{Cluster, Node, TIMEOUT, refusal, unique_number, until};
use quarry_meta::{MetaConfig, Timing};
use quarry_proto::{
    protocol::Announce,
    refusal::Refusal,
    v1::{self, control_client::ControlClient},
};
use quarry_wire::ids::NodeId;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tonic::transport::Endpoint;

const SHARDS: u32 = 8;

/// A cluster of 27 replicas shares the cores with other tests. Shorter timeouts cause elections, which undo the balance.
fn fast_balancing(config: &mut MetaConfig) {
    config.timing = Timing {
        heartbeat: Duration::from_millis(300),
        election_min: Duration::from_millis(1_500),
        election_max: Duration::from_millis(2_000),
    };
    config.balance_every = Some(Duration::from_millis(50));
}

/// The number of groups that each running node leads, if all nodes agree on every leader.
async fn loads(cluster: &Cluster) -> Option<BTreeMap<u64, usize>> {
    let mut loads: BTreeMap<u64, usize> = cluster.running().map(|node| (node.id.0, 0)).collect();
    let mut views = Vec::new();
    for node in cluster.running() {
        let status = node.admin().status(v1::StatusRequest {}).await.ok()?.into_inner();
        views.push(status.groups.iter().map(|it| it.leader).collect::<Vec<_>>());
    }
    for leader in views.first()? {
        *loads.get_mut(leader)? += 1;
    }
    views.iter().all(|leaders| *leaders == views[0]).then_some(loads)
}

async fn wait_for_balance(cluster: &Cluster, nodes: &[u64], groups: usize) {
    until("balanced leaderships", async || {
        // A status is costly, and polling for it must not cause elections.
        sleep(Duration::from_millis(200)).await;
        let loads = loads(cluster).await?;
        let among: Vec<usize> = nodes.iter().map(|node| loads[node]).collect();
        let even = among.iter().max()? - among.iter().min()? <= 1 && among.iter().sum::<usize>() == groups;
        even.then_some(())
    })
    .await;
}

async fn drain(node: &Node, undo: bool) -> Vec<v1::LedGroup> {
    node.admin().drain(v1::DrainRequest { undo }).await.unwrap().into_inner().led
}

#[tokio::test(flavor = "multi_thread")]
async fn leaderships_are_balanced_after_bootstrap_failure_and_restart() {
    let mut cluster = Cluster::with(SHARDS, fast_balancing).await;
    wait_for_balance(&cluster, &[1, 2, 3], 9).await;
    cluster.node(NodeId(2)).kill();
    wait_for_balance(&cluster, &[1, 3], 9).await;
    cluster.restart(NodeId(2)).await;
    wait_for_balance(&cluster, &[1, 2, 3], 9).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_draining_node_leads_no_group_until_the_drain_is_undone() {
    let mut cluster = Cluster::with(SHARDS, fast_balancing).await;
    let drained = cluster.leader(3).await;
    let other = NodeId(drained.0 % 3 + 1);
    let node = cluster.nodes.iter().find(|node| node.id == drained).unwrap();
    // On a busy machine a transfer may time out. Repeating the drain transfers the rest.
    until("the drain to complete", async || drain(node, false).await.is_empty().then_some(())).await;
    let others: Vec<u64> = (1..=3).filter(|id| *id != drained.0).collect();
    // The draining node may still win an election, but then transfers that leadership too.
    wait_for_balance(&cluster, &others, 9).await;
    let status = node.admin().status(v1::StatusRequest {}).await.unwrap().into_inner();
    assert!(status.draining, "{status:?}");
    // Its peers refuse to transfer a leadership to it.
    let request = v1::TransferLeaderRequest { group: 3, to: drained.0 };
    until("the leader's refusal", async || {
        let leader = cluster.leader(3).await;
        let leader = cluster.nodes.iter().find(|node| node.id == leader).unwrap();
        match refusal(leader.admin().transfer_leader(request).await) {
            Refusal::NotReady(it) if it.why.contains("is draining") => Some(()),
            Refusal::NotLeader(_) => None,
            other => panic!("{other:?}"),
        }
    })
    .await;
    // After one peer fails, the other leads every group.
    cluster.node(other).kill();
    let last = NodeId(others.iter().copied().find(|id| *id != other.0).unwrap());
    wait_for_balance(&cluster, &[last.0], 9).await;
    cluster.restart(other).await;
    let node = cluster.nodes.iter().find(|node| node.id == drained).unwrap();
    assert_eq!(drain(node, true).await, []);
    wait_for_balance(&cluster, &[1, 2, 3], 9).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn draining_nodes_lead_if_no_other_voter_is_left() {
    let mut cluster = Cluster::with(1, fast_balancing).await;
    for node in &cluster.nodes[..2] {
        drain(node, false).await;
    }
    wait_for_balance(&cluster, &[3], 2).await;
    let led = drain(&cluster.nodes[2], false).await;
    assert_eq!(led.iter().map(|it| it.group).collect::<Vec<_>>(), [0, 1]);
    assert!(led.iter().all(|it| it.why.contains("no other voter")), "{led:?}");
    cluster.node(NodeId(3)).kill();
    cluster.create_namespace("all-the-same", 1).await;
    cluster.leader(1).await;
}

/// Creates a namespace, retrying on each node with the same request ID until the outcome is definite.
async fn create(addresses: &[SocketAddr], name: &str) -> Result<(), String> {
    let deadline = Instant::now() + TIMEOUT;
    let mut request = None;
    let mut attempt = 0;
    loop {
        attempt += 1;
        let endpoint = Endpoint::from_shared(format!("http://{}", addresses[attempt % addresses.len()])).unwrap();
        let channel = endpoint.timeout(Duration::from_secs(5)).connect_lazy();
        let mut control = ControlClient::with_interceptor(channel, Announce);
        // A node that is starting may fail one call and serve the next, so a failed `Describe` ends the attempt.
        let attempted = async {
            if request.is_none() {
                let described = control.describe(v1::DescribeRequest { seen: None }).await?.into_inner();
                request = Some(v1::RequestId { applied_ms: described.groups[0].applied_ms, random: unique_number() });
            }
            let (name, class) = (name.to_owned(), v1::Class::Cache.into());
            let message = v1::CreateNamespaceRequest { request, name, class, copies: 1, ..Default::default() };
            control.create_namespace(message).await
        };
        let Err(status) = attempted.await else { return Ok(()) };
        match Refusal::from_status(&status) {
            None | Some(Refusal::NotLeader(_) | Refusal::NotReady(_) | Refusal::Indeterminate(_)) => {}
            Some(refusal) => return Err(format!("{name}: {refusal}")),
        }
        if Instant::now() > deadline {
            return Err(format!("{name}: {status}"));
        }
        sleep(Duration::from_millis(5)).await;
    }
}

/// The nodes restart gracefully one by one while a writer runs.
#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_restart_neither_fails_nor_loses_writes() {
    let mut cluster = Cluster::with(SHARDS, fast_balancing).await;
    let addresses: Vec<_> = cluster.nodes.iter().map(|node| node.address).collect();
    let (created, stop) = (Arc::new(AtomicU64::new(0)), CancellationToken::new());
    let (counted, stopped) = (Arc::clone(&created), stop.clone());
    let writing = tokio::spawn(async move {
        let mut names = BTreeSet::new();
        while !stopped.is_cancelled() {
            let name = format!("ns-{}", names.len());
            create(&addresses, &name).await.unwrap();
            names.insert(name);
            counted.fetch_add(1, Ordering::Relaxed);
            // At full speed the writer can delay heartbeats on a busy machine, which pauses balancing.
            sleep(Duration::from_millis(20)).await;
        }
        names
    });
    for id in [1, 2, 3] {
        let before = created.load(Ordering::Relaxed);
        until("writes before a stop", async || (created.load(Ordering::Relaxed) > before + 3).then_some(())).await;
        cluster.node(NodeId(id)).shut_down().await;
        let before = created.load(Ordering::Relaxed);
        until("writes without it", async || (created.load(Ordering::Relaxed) > before + 3).then_some(())).await;
        cluster.restart(NodeId(id)).await;
        wait_for_balance(&cluster, &[1, 2, 3], 9).await;
    }
    stop.cancel();
    let created = writing.await.unwrap();
    // The replying node may not have applied the last write yet.
    until("exactly the acknowledged namespaces", async || {
        let namespaces = cluster.describe().await.changes?.namespaces;
        let known: Vec<String> = namespaces.into_iter().map(|it| it.name).collect();
        (known.len() == created.len() && known.into_iter().collect::<BTreeSet<_>>() == created).then_some(())
    })
    .await;
}
