//! Checks that a data node with `cache.drain_timeout` keeps the cache through its stop, and never waits in vain.

use crate::duplicates::ready;
use quarry_client::{Namespace, NamespaceSpec, Pin};
use quarry_tests::{Member, Signal, TestCluster, cluster::create_namespace, seed::pattern, soon};
use quarry_wire::key::Key;
use std::{cell::Cell, time::Duration};

const REGION_BYTES: u64 = 32 << 20;
const VALUE_BYTES: usize = 250_000;
/// Half of what three nodes hold: each has 16 extents with room for 7 values.
const VALUES: u64 = 3 * 16 * 7 / 2;
/// The values of each namespace in the tests with disk tiers.
const TIERED: u64 = 10;

/// The harness fails a stop that takes 30 s, so no test passes by waiting for a `timeout` of minutes.
async fn start(timeout: &str) -> TestCluster {
    TestCluster::start_configured(&[("cache.drain_timeout", timeout)], |spec| {
        (spec.metas, spec.data_nodes, spec.raft.shards, spec.region_bytes) = (1, 3, 1, vec![REGION_BYTES]);
        spec.node_silence_ms = 120_000;
    })
    .await
}

fn assert_logged(cluster: &TestCluster, node: Member, text: &str) {
    let log = std::fs::read_to_string(cluster.log_file(node)).unwrap();
    assert!(log.contains(text), "{log}");
}

/// Whether the value is still there. A failed call or wrong bytes fail the test.
async fn read(values: &Namespace, index: u64) -> bool {
    let Some(value) = values.get(format!("value-{index}")).await.unwrap() else { return false };
    assert!(value.bytes == pattern(index, VALUE_BYTES), "value {index} is wrong");
    true
}

/// Returns a node whose drain cannot end while the returned pin lives.
async fn pinned_node(cluster: &TestCluster) -> (Member, Pin) {
    let values = create_namespace(&cluster.patient_client().await, 1, None).await;
    values.put("key", "value").await.unwrap();
    let pin = values.pin(&[Key::new("key").unwrap()], Duration::from_secs(300)).await.unwrap();
    let node = cluster.raw().await.copies(values.info().id, "key").await[0].region.node.0;
    (Member::Data(node), pin)
}

/// Tells `node` to stop, by the signal after which the harness does not wait for the exit.
async fn begin_stop(cluster: &mut TestCluster, node: Member) {
    cluster.kill(node, Signal::INT).await.unwrap();
    soon("the node drains", async || {
        cluster.raft_admin(&["health"]).await.stdout.contains("is stopping").then_some(())
    })
    .await;
}

#[tokio::test]
async fn stopping_every_node_in_turn_fails_no_call_and_keeps_a_half_full_cache() {
    let mut cluster = start("4m").await;
    let values = create_namespace(&cluster.patient_client().await, 1, None).await;
    for index in 0..VALUES {
        values.put(format!("value-{index}"), pattern(index, VALUE_BYTES)).await.unwrap();
    }

    let is_done = Cell::new(false);
    let restart = async {
        for node in cluster.data_nodes() {
            assert!(cluster.kill(node, Signal::TERM).await.unwrap().unwrap().success());
            assert_logged(&cluster, node, "drain complete");
            cluster.restart(node).unwrap();
            ready(&cluster.address(node)).await;
        }
        is_done.set(true);
    };
    let load = async {
        let mut written = 0;
        while !is_done.get() {
            read(&values, written % VALUES).await;
            values.put(format!("later-{written}"), "value").await.unwrap();
            written += 1;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::join!(restart, load);

    // Eviction works by node, so one that fills up may evict a few values although another has room.
    let mut kept = 0;
    for index in 0..VALUES {
        kept += u64::from(read(&values, index).await);
    }
    assert!(kept * 100 >= VALUES * 95, "{kept} of {VALUES} values are left");
}

#[tokio::test]
async fn a_node_is_ready_during_its_drain_and_serves_again_after_a_crash_in_it() {
    let mut cluster = start("4m").await;
    let (node, _pin) = pinned_node(&cluster).await;
    begin_stop(&mut cluster, node).await;
    ready(&cluster.address(node)).await;

    cluster.restart(node).unwrap();
    ready(&cluster.address(node)).await;
    let listed = cluster.raft_admin(&["node", "list"]).await.expect_success();
    assert!(listed["data_nodes"].as_array().unwrap().iter().all(|row| row["state"] != "draining"), "{listed}");
}

#[tokio::test]
async fn a_drain_ends_when_all_other_nodes_stop_too() {
    let mut cluster = start("4m").await;
    let (node, _pin) = pinned_node(&cluster).await;
    begin_stop(&mut cluster, node).await;
    for other in cluster.data_nodes().into_iter().filter(|other| *other != node) {
        cluster.kill(other, Signal::INT).await.unwrap();
    }
    let mut ended = Vec::new();
    soon("all data nodes have stopped", async || {
        ended.extend(cluster.ended().unwrap());
        (ended.len() == 3).then_some(())
    })
    .await;
    assert_logged(&cluster, node, "no other data node serves");
}

#[tokio::test]
async fn a_drain_ends_at_its_timeout() {
    let mut cluster = start("500ms").await;
    let (node, _pin) = pinned_node(&cluster).await;
    cluster.kill(node, Signal::TERM).await.unwrap();
    assert_logged(&cluster, node, "cache.drain_timeout has passed");
}

#[tokio::test]
async fn a_drain_ends_at_a_second_signal_and_is_skipped_without_a_leader() {
    let mut cluster = start("4m").await;
    let (node, _pin) = pinned_node(&cluster).await;
    begin_stop(&mut cluster, node).await;
    cluster.kill(node, Signal::TERM).await.unwrap();
    assert_logged(&cluster, node, "a second signal");

    cluster.kill(Member::Meta(1), Signal::KILL).await.unwrap();
    let other = cluster.data_nodes().into_iter().find(|other| *other != node).unwrap();
    cluster.kill(other, Signal::TERM).await.unwrap();
    assert_logged(&cluster, other, "drain skipped");
}

/// Two data nodes with disk tiers, of which the first holds [`TIERED`] values in each of the returned namespaces. The
/// second namespace is `memory_only`.
async fn with_disk_tiers() -> (TestCluster, [Namespace; 2]) {
    let settings = [("cache.drain_timeout", "4m"), ("cache.size", "64MiB"), ("cache.memory_only", r#"["private"]"#)];
    let cluster = TestCluster::start_configured(&settings, |spec| {
        (spec.metas, spec.raft.shards, spec.region_bytes) = (1, 1, vec![REGION_BYTES]);
        (spec.heartbeat_ms, spec.node_silence_ms) = (200, 120_000);
    })
    .await;
    let client = cluster.patient_client().await;
    let mut private = NamespaceSpec::cache("private");
    private.copies = 1;
    let namespaces = [create_namespace(&client, 1, None).await, client.create_namespace(private).await.unwrap()];
    cluster.raft_admin(&["node", "drain", "102", "--wait", "60s"]).await.expect_success();
    for values in &namespaces {
        for index in 0..TIERED {
            values.put(format!("value-{index}"), pattern(index, VALUE_BYTES)).await.unwrap();
        }
    }
    cluster.raft_admin(&["node", "drain", "102", "--undo"]).await.expect_success();
    (cluster, namespaces)
}

async fn assert_kept(values: &Namespace) {
    for index in 0..TIERED {
        soon("the value is read", async || {
            let value = values.fresh().get(format!("value-{index}")).await.ok()??;
            assert!(value.bytes == pattern(index, VALUE_BYTES), "value {index} is wrong");
            Some(())
        })
        .await;
    }
}

#[tokio::test]
async fn a_node_with_a_disk_tier_drains_only_what_its_disk_does_not_keep() {
    let (mut cluster, [on_disk, memory_only]) = with_disk_tiers().await;
    let node = Member::Data(101);
    assert!(cluster.kill(node, Signal::TERM).await.unwrap().unwrap().success());
    assert_kept(&memory_only).await;
    assert!(on_disk.fresh().get("value-0").await.unwrap().is_none(), "a value on disk has taken another node's memory");

    cluster.restart(node).unwrap();
    assert_kept(&on_disk).await;
}

#[tokio::test]
async fn a_node_whose_disk_tier_has_failed_drains_everything() {
    let (mut cluster, namespaces) = with_disk_tiers().await;
    let node = Member::Data(101);
    std::fs::remove_file(cluster.log_file(node).with_file_name("data/cache/ring")).unwrap();
    soon("health names the disk", async || {
        cluster.raft_admin(&["health"]).await.stdout.contains("the disk tier of data node 101").then_some(())
    })
    .await;
    assert!(cluster.kill(node, Signal::TERM).await.unwrap().unwrap().success());
    for values in &namespaces {
        assert_kept(values).await;
    }
}
