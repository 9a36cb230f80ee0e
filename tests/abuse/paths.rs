//! Paths that fail while their data node keeps sending heartbeats. Like `blocked`, it runs in a network namespace.

use crate::blocked::{BLOCKED, FABRIC, bind_fabric};
use quarry_client::{Client, GetError, Key, Namespace, NodeId, Options, PathError, PutItem, Value, with_deadline};
use quarry_tests::{
    Member, TestCluster,
    cluster::{create_namespace, small},
    network::{drop_packets, is_inside, unblock},
    raw::GrantParams,
    seed::pattern,
    soon,
    wait::TIMEOUT,
};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::{Instant, timeout};

/// Far beyond the time of the test, so that only a probe ends a wait.
const NEVER: Duration = Duration::from_secs(3_600);
const SILENCE_LIMIT: Duration = Duration::from_secs(3);

/// Each size has its own slab, so the values spread over the nodes. All need more than one small packet.
fn value(number: usize) -> Vec<u8> {
    pattern(number as u64, 4_000 << (number % 8))
}

/// Puts eight more values, and returns the holders of each.
async fn put(blocks: &Namespace, keys: &mut Vec<Key>) -> Vec<BTreeSet<NodeId>> {
    let first = keys.len();
    keys.extend((first..first + 8).map(|number| Key::new(format!("key-{number}")).unwrap()));
    let items = (first..keys.len()).map(|number| PutItem::create(keys[number].clone(), value(number)));
    for result in timeout(TIMEOUT, blocks.put_many(items.collect())).await.expect("a put waits for the node") {
        result.unwrap();
    }
    let stats = blocks.stat_many(&keys[first..]).await.into_iter().map(|stat| stat.unwrap().unwrap());
    stats.map(|stat| stat.copies.iter().map(|copy| copy.node).collect()).collect()
}

/// Checks the values that can be read, and returns for each key whether it cannot.
async fn misses(blocks: &Namespace, keys: &[Key]) -> Vec<bool> {
    let results = timeout(TIMEOUT, blocks.get_many(keys)).await.expect("a get waits for the node");
    let is_miss = |(number, result)| match result {
        Ok(Some(Value { bytes, .. })) if bytes == value(number) => false,
        Err(GetError::Unreachable { node, .. }) if node == BLOCKED.node() => true,
        other => panic!("value {number}: {other:?}"),
    };
    results.into_iter().enumerate().map(is_miss).collect()
}

/// The finding of `raft-admin health` about the blocked node.
async fn finding(cluster: &TestCluster) -> Option<String> {
    let health = cluster.raft_admin(&["health"]).await.json();
    let mut problems = health["problems"].as_array().unwrap().iter().map(|it| it.as_str().unwrap().to_owned());
    problems.find(|it| it.starts_with("data node 103 "))
}

async fn unreachable(client: &Client, limit: Duration) -> Vec<(NodeId, PathError)> {
    let probes = client.probe_paths(limit).await.unwrap();
    assert_eq!(probes.len(), 3);
    probes.into_iter().filter_map(|probe| Some((probe.node, probe.outcome.err()?))).collect()
}

/// Covers the probes of `client/src/endpoints`, the pings of `datanode/src/membership/peers.rs`, and their reports.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bad_path_costs_only_its_own_values_and_health_names_it() {
    if !is_inside().await {
        return;
    }
    let cluster = TestCluster::start_prepared(|spec| small(spec, 3, 256 << 20), bind_fabric).await;
    a_wrong_mtu(&cluster).await;
    a_cut_between_holders(&cluster).await;
}

async fn a_wrong_mtu(cluster: &TestCluster) {
    // Its slabs stay open, so it writes to the blocked node again.
    let engine = cluster
        .client_with(Options { timeout: NEVER, attempt_timeout: NEVER, idle: NEVER, ..Options::default() })
        .await;
    engine.skip_silent_nodes(SILENCE_LIMIT);
    let blocks = create_namespace(&engine, 1, None).await;
    let (mut keys, mut is_lost) = (Vec::new(), Vec::new());
    while !is_lost.contains(&true) || !is_lost.contains(&false) {
        is_lost.extend(put(&blocks, &mut keys).await.iter().map(|holders| holders.contains(&BLOCKED.node())));
    }
    let old = keys.clone();
    let plain = cluster.patient_client().await;
    let plain_blocks = plain.namespace(&blocks.info().name).await.unwrap().cached();
    assert_eq!(unreachable(&plain, TIMEOUT).await, []);

    drop_packets(&format!("ip daddr {FABRIC} meta length > 1500"));
    drop_packets(&format!("ip saddr {FABRIC} meta length > 1500"));
    let lost_key = &old[is_lost.iter().position(|it| *it).unwrap()];
    // A client that does not skip nodes probes only after a timeout, and then reports too.
    let both_report = soon("health names the path", async || {
        let short = Instant::now() + Duration::from_millis(500);
        with_deadline(short, plain_blocks.get(lost_key.as_bytes())).await.unwrap_err();
        finding(cluster).await.filter(|it| it.contains("2 clients"))
    });
    let (missed, holders, probed, named) = tokio::join!(
        Box::pin(misses(&blocks, &old)),
        Box::pin(put(&blocks, &mut keys)),
        Box::pin(unreachable(&plain, SILENCE_LIMIT)),
        Box::pin(both_report),
    );
    assert_eq!(missed, is_lost);
    assert!(holders.iter().all(|it| !it.contains(&BLOCKED.node())), "{holders:?}");
    assert!(matches!(&probed[..], [(node, PathError::NoData { .. })] if *node == BLOCKED.node()), "{probed:?}");
    assert!(named.contains("moves no data over the fabric") && named.contains("127.0.0.1)"), "{named}");

    unblock();
    soon("the path works again", async || engine.silent_nodes().is_empty().then_some(())).await;
    assert!(!misses(&blocks, &keys).await.contains(&true));
    soon("the report is withdrawn", async || finding(cluster).await.is_none().then_some(())).await;
    engine.close().await.unwrap();
    plain.close().await.unwrap();
}

/// No commit has had two holders yet. Dropping new connections thus cuts off the other data nodes, but not this client.
async fn a_cut_between_holders(cluster: &TestCluster) {
    let client = cluster.patient_client().await;
    let blocks = create_namespace(&client, 2, None).await;
    assert_eq!(unreachable(&client, TIMEOUT).await, []);
    let address = cluster.address(BLOCKED);
    drop_packets(&format!("tcp dport {} tcp flags syn", address.rsplit(':').next().unwrap()));
    let reporters = async || {
        let paths = cluster.status(Member::Meta(1)).await.unwrap().failed_paths;
        paths.into_iter().filter(|it| it.node == BLOCKED.node().0).flat_map(|it| it.peers).collect::<Vec<_>>()
    };
    let mut keys = Vec::new();
    let peer = soon("a holder reports the cut", async || {
        put(&blocks, &mut keys).await;
        reporters().await.first().copied()
    })
    .await;
    let raw = cluster.raw().await;
    let params =
        GrantParams { namespace: blocks.info().id, slot_size: 4_096, slots: 1, ttl: TIMEOUT, avoid: Vec::new() };
    for _ in 0..40 {
        let grant = raw.grant(&params).await.unwrap().grant;
        let holders: BTreeSet<NodeId> = grant.holders.iter().map(|holder| holder.region.node).collect();
        assert!(holders.len() == 2 && holders != [NodeId(peer), BLOCKED.node()].into(), "{holders:?}");
    }

    unblock();
    soon("the cut is no longer reported", async || reporters().await.is_empty().then_some(())).await;
}
