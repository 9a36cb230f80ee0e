//! The disk tier of a whole cluster: hits beyond the memory and after restarts, and disks that go bad.

use crate::{
    blocks::{PARTS, connect, engine, hits, keys, load, metric, store},
    whole_blocks,
};
use quarry_admin::scrape::Scrape;
use quarry_client::{
    Key, Namespace, PutItem,
    blocks::{Group, PART_BYTES},
    with_deadline,
};
use quarry_tests::{
    Signal, TestCluster,
    cluster::{create_namespace, small},
    seed::pattern,
    soon,
    wait::TIMEOUT,
};
use serde_json::Value;
use std::{fs, ops::Range, time::Duration};
use tokio::time::Instant;

const ON_DISK: &str = "quarry_meta_disk_values";

async fn start(region_bytes: u64) -> TestCluster {
    TestCluster::start_configured(&[("cache.size", r#""512MiB""#)], |spec| {
        let eviction = spec.eviction.clone();
        small(spec, 1, region_bytes);
        spec.eviction = eviction;
    })
    .await
}

async fn wait_for_disk(cluster: &TestCluster, values: u64) {
    soon("the values are on disk", async || (metric(cluster, ON_DISK, &[]).await >= values as f64).then_some(())).await;
}

fn key(number: u64) -> Key {
    Key::new(format!("key-{number}")).unwrap()
}

async fn put(values: &Namespace, numbers: Range<u64>, bytes: usize) {
    let items = numbers.map(|it| PutItem::replace(key(it), pattern(it, bytes)));
    assert!(values.put_many(items.collect()).await.iter().all(Result::is_ok));
}

/// A load that is late on a busy machine is a miss, and continues.
async fn assert_return(values: &Namespace, numbers: Range<u64>, bytes: usize) {
    for number in numbers {
        let value = soon("the value returns", async || values.get(&key(number)).await.ok().flatten()).await;
        assert!(value.bytes == pattern(number, bytes));
    }
}

/// Waits until `node list` shows `value` in this field of a node's disk tier.
async fn wait_for_listed(cluster: &TestCluster, node: usize, field: &str, value: impl Into<Value>) {
    let value = value.into();
    soon(&format!("the disk tier has {field} {value}"), async || {
        let listed = cluster.raft_admin(&["node", "list"]).await.expect_success();
        (listed["data_nodes"][node]["disk_tier"][field] == value).then_some(())
    })
    .await;
}

/// Leaves the values of the first data node only on its disk.
async fn restart_in_order(cluster: &mut TestCluster) {
    let node = cluster.data_nodes()[0];
    cluster.kill(node, Signal::TERM).await.unwrap();
    cluster.restart(node).unwrap();
    cluster.wait_ready(TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn retiring_a_node_asks_about_its_disk_and_can_move_it() {
    let mut cluster = TestCluster::start_configured(&[("cache.size", r#""512MiB""#)], |spec| {
        small(spec, 2, 128 << 20);
        spec.plaintext = false;
    })
    .await;
    let values = create_namespace(&cluster.patient_client().await, 1, None).await;
    cluster.raft_admin(&["node", "drain", "102", "--wait", "60s"]).await.expect_success();
    put(&values, 0..20, 1_000_000).await;
    wait_for_disk(&cluster, 20).await;
    restart_in_order(&mut cluster).await;
    wait_for_listed(&cluster, 0, "used_bytes", 20_000_000).await;
    assert_eq!(metric(&cluster, "quarry_meta_namespace_disk_tier_bytes", &[]).await, 20e6);
    assert_return(&values, 0..2, 1_000_000).await;
    cluster.raft_admin(&["node", "drain", "102", "--undo"]).await.expect_success();

    let drained = cluster.raft_admin(&["node", "drain", "101", "--wait", "60s"]).await.expect_success();
    assert_eq!([&drained["moved"], &drained["disk_values"]], [2, 18]);
    wait_for_listed(&cluster, 1, "values", 2).await;
    for command in ["decommission", "forget"] {
        let refused = cluster.raft_admin(&["node", command, "101"]).await;
        assert_eq!(refused.code, Some(1));
        assert!((refused.stdout + &refused.stderr).contains("the only copy of 18 cache values"));
    }

    let retired = cluster.raft_admin(&["node", "decommission", "101", "--move-disk"]).await.expect_success();
    assert_eq!(retired["disk_values"], 0);
    wait_for_listed(&cluster, 1, "values", 20).await;
    assert_return(&values, 0..20, 1_000_000).await;
}

#[tokio::test]
async fn an_overloaded_node_serves_a_waiting_caller_and_drops_the_loads_of_those_that_left() {
    let mut cluster = start(64 << 20).await;
    let node = cluster.data_nodes()[0];
    let values = create_namespace(&cluster.patient_client().await, 1, None).await;
    for first in (0..120).step_by(8) {
        put(&values, first..first + 8, 1_000_000).await;
        wait_for_disk(&cluster, first).await;
    }
    restart_in_order(&mut cluster).await;
    assert_return(&values, 0..1, 1_000_000).await;

    // The loads of both callers queue up while the node is frozen.
    cluster.pause(node).await.unwrap();
    for numbers in [1..110, 110..112] {
        let keys = Vec::from_iter(numbers.map(key));
        let late = with_deadline(Instant::now() + Duration::from_secs(1), values.get_many(&keys)).await;
        assert!(!late.iter().any(|it| matches!(it, Ok(Some(_)))));
    }
    cluster.kill(node, Signal::CONT).await.unwrap();
    assert_return(&values, 110..112, 1_000_000).await;
    let metrics = Scrape::of(&cluster.admin_address(node).await, TIMEOUT).await.unwrap();
    let read = metrics.sum("quarry_datanode_disk_read_bytes_total", &[]);
    assert!((3e6..70e6).contains(&read), "read {read} bytes, but only the loads that fit into memory had started");
}

#[tokio::test]
async fn a_disk_that_cannot_be_written_is_still_read() {
    let mut cluster = start(64 << 20).await;
    let values = create_namespace(&cluster.patient_client().await, 1, None).await;
    put(&values, 0..9, 1_000_000).await;
    wait_for_disk(&cluster, 9).await;
    restart_in_order(&mut cluster).await;
    // As on a full file system, the label for the next segment cannot be created.
    let obstacle = cluster.member_dir(cluster.data_nodes()[0]).join("data/cache/ring.new");
    fs::create_dir(&obstacle).unwrap();
    put(&values, 9..18, 1_000_000).await;
    wait_for_listed(&cluster, 0, "state", "read-only").await;
    assert_return(&values, 0..9, 1_000_000).await;
    assert!(cluster.raft_admin(&["health"]).await.stdout.contains("cannot be written"));
    fs::remove_dir(obstacle).unwrap();
    wait_for_disk(&cluster, 18).await;
    wait_for_listed(&cluster, 0, "state", "working").await;
}

#[tokio::test]
async fn a_flood_that_reaches_the_write_limit_leaves_another_namespace_its_share() {
    // The node starts with 16 MiB, and gets 114 KiB every ten minutes.
    let settings = [("cache.size", r#""64MiB""#), ("cache.writes_per_day", "0.25")];
    let mut cluster = TestCluster::start_configured(&settings, |spec| small(spec, 1, 128 << 20)).await;
    let client = cluster.patient_client().await;
    let (flood, quiet) = (create_namespace(&client, 1, None).await, create_namespace(&client, 1, None).await);
    put(&flood, 0..700, 30_000).await;
    let is_reported = async || cluster.raft_admin(&["health"]).await.stdout.contains("write limit of 16.0 MiB a day");
    soon("health names the limit", async || is_reported().await.then_some(())).await;
    put(&quiet, 0..3, 1_001).await;
    soon("the small values are on disk", async || {
        let listed = cluster.raft_admin(&["node", "list"]).await.expect_success();
        (listed["data_nodes"][0]["disk_tier"]["used_bytes"].as_u64()? % 30_000 == 3_003).then_some(())
    })
    .await;
    let node = cluster.data_nodes()[0];
    cluster.restart(node).unwrap();
    assert_return(&quiet, 0..3, 1_001).await;
}

#[tokio::test]
async fn evicted_values_return_from_disk_also_after_a_crash_unless_they_were_deleted_or_damaged() {
    let mut cluster = start(64 << 20).await;
    let node = cluster.data_nodes()[0];
    let client = cluster.patient_client().await;
    let values = create_namespace(&client, 1, None).await;
    for round in 0..10 {
        put(&values, round * 8..round * 8 + 8, 1_000_000).await;
        wait_for_disk(&cluster, round * 8).await;
    }
    let found = async |number| {
        let value = values.get(&key(number)).await.unwrap();
        assert!(value.as_ref().is_none_or(|value| value.bytes == pattern(number, 1_000_000)));
        value.is_some()
    };
    // A load that is late on a busy machine is a miss, and continues.
    let returns = async |number| soon("the value returns", async || found(number).await.then_some(())).await;
    returns(0).await;

    cluster.kill(node, Signal::KILL).await.unwrap();
    values.delete(&key(1)).await.unwrap();
    let segment = cluster.member_dir(node).join("data/cache/segment-000");
    let mut bytes = fs::read(&segment).unwrap();
    let damaged = pattern(2, 1_000_000);
    let at = bytes.windows(64).position(|window| *window == damaged[5_000..5_064]).unwrap();
    bytes[at] ^= 1;
    fs::write(&segment, bytes).unwrap();
    cluster.restart(node).unwrap();
    soon("the disk is back", async || values.get(&key(3)).await.ok().flatten()).await;
    for number in 3..24 {
        returns(number).await;
    }
    assert!(metric(&cluster, "quarry_meta_namespace_values_found_total", &[("tier", "disk")]).await >= 1.0);
    soon("health names the damage", async || {
        assert!(!found(1).await && !found(2).await);
        let health = cluster.raft_admin(&["health"]).await.stdout;
        health.contains("the disk tier of data node 101 has recently lost 1 damaged value").then_some(())
    })
    .await;
}

#[tokio::test]
async fn an_orderly_restart_of_the_cluster_keeps_blocks_with_parts_and_a_crash_keeps_a_clear() {
    let mut cluster = start(128 << 20).await;
    let (blocks, name) = engine(&cluster).await;
    let (kept, cleared, parts) = (Group::new("kept"), whole_blocks::group(), [23, PART_BYTES + 1]);
    store(&blocks, 0..4, &parts, Some(kept)).await;
    store(&blocks, 4..8, PARTS, Some(cleared)).await;
    whole_blocks::store(&blocks, 0..4, &[1_000, 1_000]).await;
    blocks.close().await;
    cluster.stop().await.unwrap();
    cluster.start(TIMEOUT).await.unwrap();

    let blocks = connect(&cluster, &name).await.unwrap();
    soon("the disk is back", async || (hits(&blocks.lookup(&keys(0..4), Some(kept)).await) == 4).then_some(())).await;
    assert_eq!(hits(&load(&blocks, 0..4, &parts, Some(kept)).await), 4);
    assert_eq!(hits(&load(&blocks, 4..8, PARTS, Some(cleared)).await), 4);
    // The other two are only on disk when they are cleared.
    assert_eq!(hits(&whole_blocks::load(&blocks, 0..2, &[1_000, 1_000]).await), 2);
    blocks.clear(cleared).await.unwrap();
    blocks.close().await;
    let node = cluster.data_nodes()[0];
    cluster.restart(node).unwrap();
    cluster.wait_ready(TIMEOUT).await.unwrap();
    let blocks = connect(&cluster, &name).await.unwrap();
    soon("the disk is back", async || (hits(&load(&blocks, 0..4, &parts, Some(kept)).await) == 4).then_some(())).await;
    assert_eq!(hits(&load(&blocks, 4..8, PARTS, Some(cleared)).await), 0);
    assert_eq!(hits(&whole_blocks::load(&blocks, 0..4, &[1_000, 1_000]).await), 0);
}

#[tokio::test]
async fn health_names_a_foreign_or_failed_disk_and_puts_go_on() {
    let folder = tempfile::tempdir().unwrap();
    let settings = [
        ("cache.size", r#""64MiB""#),
        ("cache.folder", &format!("{:?}", folder.path().join("shared"))),
        ("cache.memory_only", r#""typo""#),
    ];
    fs::create_dir(folder.path().join("shared")).unwrap();
    let mut cluster = TestCluster::start_configured(&settings, |spec| small(spec, 1, 32 << 20)).await;
    soon("the disk is labelled", async || folder.path().join("shared/ring").exists().then_some(())).await;
    cluster.stop().await.unwrap();
    drop(cluster);
    let cluster = TestCluster::start_configured(&settings, |spec| small(spec, 1, 32 << 20)).await;
    let says = async |text: &str| cluster.raft_admin(&["health"]).await.stdout.contains(text).then_some(());
    soon("health names the owner", async || says("its folder belongs to data node 101 of cluster").await).await;
    fs::remove_dir_all(folder.path().join("shared")).unwrap();
    soon("health names the failure", async || says("the disk tier of data node 101 has failed").await).await;
    assert!(says("names no existing namespace").await.is_some() && !folder.path().join("shared").exists());
    let (blocks, _) = engine(&cluster).await;
    store(&blocks, 0..4, &[1_000], None).await;
    assert_eq!(hits(&load(&blocks, 0..4, &[1_000], None).await), 4);
}
