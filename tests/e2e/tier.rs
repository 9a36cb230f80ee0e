//! The disk tier of a whole cluster: hits beyond the memory and after restarts, and disks that go bad.

use crate::blocks::{connect, engine, hits, keys, load, metric, store};
use quarry_client::{
    Key, PutItem,
    blocks::{Group, PART_BYTES},
};
use quarry_tests::{
    Signal, TestCluster,
    cluster::{create_namespace, small},
    seed::pattern,
    soon,
    wait::TIMEOUT,
};
use std::fs;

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

#[tokio::test]
async fn evicted_values_return_from_disk_also_after_a_crash_unless_they_were_deleted_or_damaged() {
    let mut cluster = start(64 << 20).await;
    let node = cluster.data_nodes()[0];
    let client = cluster.patient_client().await;
    let values = create_namespace(&client, 1, None).await;
    let key = |number: u64| Key::new(format!("key-{number}")).unwrap();
    for round in 0..10 {
        let items = (round * 8..round * 8 + 8).map(|it| PutItem::replace(key(it), pattern(it, 1_000_000)));
        assert!(values.put_many(items.collect()).await.iter().all(Result::is_ok));
        wait_for_disk(&cluster, round * 8).await;
    }
    let found = async |number| {
        let value = values.get(&key(number)).await.unwrap();
        value.inspect(|value| assert!(value.bytes == pattern(number, 1_000_000))).is_some()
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
    let (kept, cleared, parts) = (Group::new("kept"), Group::new("cleared"), [23, PART_BYTES + 1]);
    store(&blocks, 0..4, &parts, Some(kept)).await;
    store(&blocks, 4..8, &[1_000], Some(cleared)).await;
    blocks.close().await;
    cluster.stop().await.unwrap();
    cluster.start(TIMEOUT).await.unwrap();

    let blocks = connect(&cluster, &name).await.unwrap();
    soon("the disk is back", async || (hits(&blocks.lookup(&keys(0..4), Some(kept)).await) == 4).then_some(())).await;
    assert_eq!(hits(&load(&blocks, 0..4, &parts, Some(kept)).await), 4);
    assert_eq!(hits(&load(&blocks, 4..8, &[1_000], Some(cleared)).await), 4);
    blocks.clear(cleared).await.unwrap();
    blocks.close().await;
    let node = cluster.data_nodes()[0];
    cluster.restart(node).unwrap();
    cluster.wait_ready(TIMEOUT).await.unwrap();
    let blocks = connect(&cluster, &name).await.unwrap();
    soon("the disk is back", async || (hits(&load(&blocks, 0..4, &parts, Some(kept)).await) == 4).then_some(())).await;
    assert_eq!(hits(&load(&blocks, 4..8, &[1_000], Some(cleared)).await), 0);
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
