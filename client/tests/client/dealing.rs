//! Large writes are dealt over slabs on nodes with distinct addresses.

use crate::{TIMEOUT, content, fake_cluster::FakeCluster, patiently, timeless, unhedged, until};
use futures::future::join_all;
use quarry_client::{Client, Key, Namespace, Options, PutItem, PutMode};
use std::collections::BTreeSet;

/// Four blocks make the smallest share.
const BLOCK: usize = 256 << 10;

async fn connect(fake: &FakeCluster) -> (Client, Namespace) {
    let client = fake.connect(Options { timeout: TIMEOUT, attempt_timeout: TIMEOUT, ..timeless() }).await;
    let blocks = patiently(client.create_namespace(unhedged())).await.unwrap();
    (client, blocks)
}

fn keys(name: &str, count: usize) -> Vec<Key> {
    (0..count).map(|at| Key::new(format!("{{tag}}{name}-{at}")).unwrap()).collect()
}

async fn put(blocks: &Namespace, keys: &[Key]) {
    let items = (0..).zip(keys).map(|(seed, key)| PutItem::create(key.clone(), content(seed, BLOCK)));
    for result in blocks.put_many(items.collect()).await {
        result.unwrap();
    }
}

async fn assert_stored(blocks: &Namespace, keys: &[Key]) {
    for (seed, value) in (0..).zip(blocks.get_many(keys).await) {
        assert!(value.unwrap().unwrap().bytes == content(seed, BLOCK), "block {seed} differs");
    }
}

/// The nodes of the first `count` grants. All of them must have `slots` slots.
async fn first_holders(fake: &FakeCluster, count: usize, slots: u32) -> BTreeSet<u64> {
    until("the slabs are granted", || fake.grants().len() >= count).await;
    assert_eq!(fake.grants()[..count], vec![slots; count]);
    fake.first_holders().into_iter().take(count).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_write_gets_one_slab_per_address() {
    let fake = FakeCluster::start_on(&[1, 2, 3]).await;
    let (client, blocks) = connect(&fake).await;
    let keys = keys("a", 18);
    put(&blocks, &keys).await;
    assert_eq!(first_holders(&fake, 3, 6).await.len(), 3);
    assert_stored(&blocks, &keys).await;
    client.close().await.unwrap();
    assert_eq!(fake.seals().1, 0, "no grant stays open");
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_on_one_address_get_one_slab() {
    let fake = FakeCluster::start_on(&[1, 1, 1]).await;
    let (client, blocks) = connect(&fake).await;
    put(&blocks, &keys("a", 18)).await;
    assert_eq!(fake.grants(), [18]);
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn frames_that_were_filled_in_place_are_dealt_too() {
    let fake = FakeCluster::start_on(&[1, 2]).await;
    let (client, blocks) = connect(&fake).await;
    let keys = keys("a", 18);
    let wanted: Vec<_> = keys.iter().map(|key| (key.clone(), BLOCK)).collect();
    let mut frames = blocks.reserve_many(&wanted).await.unwrap();
    for (seed, index) in (0..).zip(0..keys.len()) {
        frames.payload_mut(index).copy_from_slice(&content(seed, BLOCK));
    }
    assert!(frames.put(PutMode::Create).await.iter().all(Result::is_ok));
    assert_eq!(first_holders(&fake, 2, 9).await.len(), 2);
    assert_stored(&blocks, &keys).await;
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_writes_survive_a_holder_that_cannot_be_armed_and_a_closed_lane() {
    let fake = FakeCluster::start_on(&[1, 2, 3]).await;
    let (client, blocks) = connect(&fake).await;
    fake.faults().no_arm.insert(12);
    for round in 0..2 {
        let calls = [1, 5, 12, 13].map(|count| keys(&format!("{round}-{count}"), count));
        join_all(calls.iter().map(|keys| put(&blocks, keys))).await;
        for keys in &calls {
            assert_stored(&blocks, keys).await;
        }
        fake.close_lane(0);
    }
    client.close().await.unwrap();
}
