//! Checks that the drains of docs/operate/maintain.md lose no `cache` value, although each has only one copy.

use crate::duplicates::ready;
use quarry_client::{Namespace, NamespaceSpec, PutItem};
use quarry_tests::{Member, Signal, TestCluster, cluster::create_namespace, seed::pattern, soon};
use quarry_wire::key::Key;
use serde_json::Value;
use std::{cell::Cell, time::Duration};

const VALUES: usize = 60;
const NODES: [u64; 3] = [101, 102, 103];

fn keys() -> Vec<Key> {
    (0..VALUES).map(|index| Key::new(format!("value-{index}")).unwrap()).collect()
}

fn payload(index: usize) -> Vec<u8> {
    pattern(index as u64, [0, 1_000, 1_000, 70_000, 300_000, 1_100_000][index % 6]).to_vec()
}

/// Writes all values. The client stays connected, so its grants may still be open.
async fn write(cluster: &TestCluster) -> Namespace {
    let values = create_namespace(&cluster.patient_client().await, 1, None).await;
    let items = keys().into_iter().enumerate().map(|(index, key)| PutItem::replace(key, payload(index)));
    for result in values.put_many(items.collect()).await {
        result.unwrap();
    }
    values
}

async fn assert_all_readable(cluster: &TestCluster, values: &Namespace) {
    let values = cluster.patient_client().await.namespace(&values.info().name).await.unwrap();
    for (index, result) in values.get_many(&keys()).await.into_iter().enumerate() {
        assert!(result.unwrap().is_some_and(|value| value.bytes == payload(index)), "value {index} is lost");
    }
}

async fn drain(cluster: &TestCluster, node: u64) -> Value {
    let done = cluster.raft_admin(&["node", "drain", &node.to_string(), "--wait", "90s"]).await.expect_success();
    assert_eq!([&done["dropped"], &done["evicted"], &done["staying"]], [0, 0, 0], "{done}");
    done
}

async fn start(shards: u32) -> TestCluster {
    TestCluster::start_with(|spec| {
        (spec.metas, spec.data_nodes, spec.raft.shards, spec.region_bytes) = (1, 3, shards, vec![128 << 20]);
        spec.node_silence_ms = 120_000;
    })
    .await
}

#[tokio::test]
async fn a_rolling_restart_with_drains_loses_no_value() {
    // Three shards start with one extent per node, so the moves also need borrowed memory.
    let mut cluster = start(3).await;
    let values = write(&cluster).await;
    let mut moved = 0;
    for node in NODES {
        moved += drain(&cluster, node).await["moved"].as_u64().unwrap();
        cluster.kill(Member::Data(node), Signal::TERM).await.unwrap();
        cluster.restart(Member::Data(node)).unwrap();
        ready(&cluster.address(Member::Data(node))).await;
        let listed = cluster.raft_admin(&["node", "list"]).await.expect_success();
        let row = listed["data_nodes"].as_array().unwrap().iter().find(|row| row["node"] == node).unwrap();
        assert_eq!(row["state"], "draining", "a drain outlasts the restart");
        cluster.raft_admin(&["node", "drain", &node.to_string(), "--undo"]).await.expect_success();
    }
    assert!(moved >= VALUES as u64, "{moved}");
    assert_all_readable(&cluster, &values).await;
}

#[tokio::test]
async fn retiring_one_node_of_three_loses_no_value_and_fails_no_read_or_pin() {
    let mut cluster = start(1).await;
    let values = write(&cluster).await;
    let (raw, id) = (cluster.raw().await, values.info().id);
    let holder = async || raw.copies(id, "value-1").await[0].region.node.0;
    let node = holder().await;
    let name = node.to_string();
    let pin = values.pin(&keys()[1..2], Duration::from_secs(300)).await.unwrap();

    let refusal = cluster.raft_admin(&["node", "decommission", &name]).await.expect_failure();
    assert!(refusal.contains("nothing was changed") && refusal.contains("--wait"), "{refusal}");
    let late = cluster.raft_admin(&["node", "drain", &name, "--wait", "1ms"]).await;
    assert!(late.code == Some(6) && late.stderr.contains("pinned copy"), "{late:?}");
    soon("the pinned value has moved", async || (holder().await != node).then_some(())).await;
    assert!(pin.get("value-1").await.unwrap().unwrap().bytes == payload(1));
    pin.release().await.unwrap();

    let is_retired = Cell::new(false);
    let retire = async {
        assert!(drain(&cluster, node).await["moved"].as_u64() > Some(0));
        let gone = cluster.raft_admin(&["node", "decommission", &name]).await.expect_success();
        assert_eq!(gone["copies"], 0, "{gone}");
        is_retired.set(true);
    };
    let read = async {
        for index in (0..VALUES).cycle().take_while(|_| !is_retired.get()) {
            let value = values.get(format!("value-{index}")).await.unwrap();
            assert!(value.is_some_and(|value| value.bytes == payload(index)), "value {index} is lost");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::join!(retire, read);
    cluster.kill(Member::Data(node), Signal::KILL).await.unwrap();
    values.put("later", payload(1)).await.unwrap();
    assert_all_readable(&cluster, &values).await;
}

#[tokio::test]
async fn a_drain_warns_of_the_only_copy_of_a_durable_value_and_of_a_node_that_is_down() {
    let mut cluster = TestCluster::start_with(|spec| (spec.metas, spec.data_nodes) = (1, 1)).await;
    let client = cluster.patient_client().await;
    let values = client.create_namespace(NamespaceSpec { copies: 1, ..NamespaceSpec::durable("kept") }).await.unwrap();
    values.put("key", "value").await.unwrap();
    client.close().await.unwrap();
    let arguments = ["node", "drain", "101", "--wait", "90s"];
    let up = cluster.raft_admin(&arguments).await;
    assert!(up.code == Some(0) && up.stderr.contains("the only copy of 1 durable value"), "{up:?}");
    assert!(!up.stderr.contains("is down"), "{up:?}");
    cluster.kill(Member::Data(101), Signal::TERM).await.unwrap();
    soon("the drain sees the stop", async || {
        cluster.raft_admin(&arguments).await.stderr.contains("node 101 is down").then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_drain_outlasts_its_leader_and_a_dead_target() {
    let mut cluster = TestCluster::start_with(|spec| {
        (spec.data_nodes, spec.region_bytes, spec.node_silence_ms) = (3, vec![128 << 20], 120_000);
    })
    .await;
    for node in [102, 103] {
        drain(&cluster, node).await;
    }
    let values = write(&cluster).await;
    // The only target is gone but not declared dead, so the first leader's jobs fail.
    cluster.raft_admin(&["node", "drain", "102", "--undo"]).await.expect_success();
    cluster.kill(Member::Data(102), Signal::KILL).await.unwrap();
    soon("a job has failed", async || {
        let late = cluster.raft_admin(&["node", "drain", "101", "--wait", "1ms"]).await;
        late.expect_failure().contains("node-102").then_some(())
    })
    .await;
    let leader = cluster.leader(1, Duration::from_secs(60)).await.unwrap();
    cluster.kill(leader, Signal::TERM).await.unwrap();
    cluster.raft_admin(&["node", "drain", "103", "--undo"]).await.expect_success();
    drain(&cluster, 101).await;
    cluster.kill(Member::Data(101), Signal::KILL).await.unwrap();
    assert_all_readable(&cluster, &values).await;
}
