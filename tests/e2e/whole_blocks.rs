//! Blocks that are stored as one value, and stores that follow a miss.

use crate::blocks::{connect, engine, hits, load_under, store_under};
use quarry_client::{
    Namespace,
    blocks::{BlockClient, BlockError, BlockKey, Group, Outcome, WHOLE_BYTES},
};
use quarry_tests::{TestCluster, cluster::shared, soon};
use std::ops::Range;

pub(crate) fn group() -> Group {
    Group::new("model")
}

fn keys(numbers: Range<u64>) -> Vec<BlockKey> {
    numbers.map(|number| BlockKey::in_group(group(), number.to_le_bytes())).collect()
}

pub(crate) async fn store(blocks: &BlockClient, numbers: Range<u64>, lengths: &[usize]) {
    store_under(blocks, keys(numbers.clone()), numbers, lengths, Some(group())).await;
}

pub(crate) async fn load(blocks: &BlockClient, numbers: Range<u64>, lengths: &[usize]) -> Outcome {
    load_under(blocks, &keys(numbers.clone()), numbers, lengths, Some(group())).await
}

async fn values(blocks: &BlockClient, name: &str) -> Namespace {
    blocks.client().unwrap().namespace(name).await.unwrap()
}

async fn count(values: &Namespace) -> usize {
    values.list("", None, 4_096).await.unwrap().entries.len()
}

#[tokio::test]
async fn a_block_of_under_4_mib_is_one_value_and_a_clear_deletes_all_but_spares_locks() {
    let cluster = TestCluster::start_small(1, 1 << 30).await;
    let (blocks, name) = engine(&cluster).await;
    let values = values(&blocks, &name).await;
    // Small buffers pass through the window, and large ones move in place.
    let shapes: [(&[usize], usize); 7] = [
        (&[1, 4_097, 23], 1),
        (&[33_333; 64], 1),
        (&[7, 1_000_001, 300_000, 5, 400_000], 1),
        (&[WHOLE_BYTES - 1], 1),
        (&[WHOLE_BYTES], 3),
        (&[WHOLE_BYTES, 1], 4),
        (&[20, 3], 3),
    ];
    for (lengths, per_block) in shapes {
        let before = count(&values).await;
        store(&blocks, 0..2, lengths).await;
        assert_eq!(count(&values).await - before, 2 * per_block, "{lengths:?}");
        // The key decides the group, also for a job that names none.
        assert_eq!(blocks.lookup(&keys(0..1), None).await.ok, [true]);
        assert_eq!(load(&blocks, 0..3, lengths).await.ok, [true, true, false], "{lengths:?}");

        blocks.clear(group()).await.unwrap();
        assert_eq!(count(&values).await, 0);
        assert_eq!(load(&blocks, 0..2, lengths).await.ok, [true, false], "{lengths:?}");
        blocks.unlock(&keys(0..1));
    }
}

#[tokio::test]
async fn small_regions_get_parts_and_buffers_of_another_size_get_no_block() {
    let cluster = TestCluster::start_small(1, 64 << 20).await;
    let (blocks, name) = engine(&cluster).await;
    store(&blocks, 0..1, &[WHOLE_BYTES - 1]).await;
    store(&blocks, 1..2, &[100, 100]).await;
    assert_eq!(count(&values(&blocks, &name).await).await, 3 + 1);
    assert_eq!(load(&blocks, 0..1, &[WHOLE_BYTES - 1]).await.ok, [true]);
    for lengths in [&[100, 99][..], &[100, 101], &[100], &[200, 1]] {
        let loaded = load(&blocks, 1..2, lengths).await;
        assert!(matches!((&loaded.ok[..], &loaded.error), ([false], Some(BlockError::Invalid { .. }))), "{loaded:?}");
    }
}

#[tokio::test]
async fn a_hedged_load_fills_and_returns_all_buffers_of_a_block() {
    let mut cluster = TestCluster::start_small(2, 256 << 20).await;
    let (_client, values) = cluster.namespace().await;
    let lengths = [300_001, 300_002, 300_003];
    store(&connect(&cluster, &values.info().name).await.unwrap(), 0..4, &lengths).await;
    let frozen = cluster.data_nodes()[0];
    // A busy host can delay a hedge past the read's timeout.
    for _ in 0..20 {
        let blocks = connect(&cluster, &values.info().name).await.unwrap();
        let wins = || blocks.client().unwrap().hedge_stats().wins;
        assert_eq!(hits(&load(&blocks, 0..4, &lengths).await), 4);
        let before = wins();
        cluster.pause(frozen).await.unwrap();
        assert_eq!(hits(&load(&blocks, 0..4, &lengths).await), 4);
        cluster.resume(frozen).await.unwrap();
        if wins() > before {
            return;
        }
    }
    panic!("no load was hedged");
}

#[tokio::test]
async fn a_store_after_a_miss_looks_only_for_the_blocks_whose_keys_are_taken() {
    const LENGTHS: &[usize] = &[1_000, 1_000];
    let cluster = shared().await;
    let (blocks, name) = engine(&cluster).await;
    let lookups = || -> u64 {
        let calls = blocks.client().unwrap().stats().control_calls;
        calls.iter().filter(|(method, _)| method.starts_with("Lookup")).map(|(_, count)| count).sum()
    };
    // A stall of two seconds makes a miss too old.
    let mut number = 100;
    soon("a store makes no lookup", async || {
        number += 1;
        assert_eq!(blocks.lookup(&keys(number..number + 1), Some(group())).await.ok, [false]);
        let before = lookups();
        store(&blocks, number..number + 1, LENGTHS).await;
        (lookups() == before).then_some(())
    })
    .await;

    // After the miss, the first key gets a block of another size, and the second a broken manifest.
    let (other, values) = (connect(&cluster, &name).await.unwrap(), values(&blocks, &name).await);
    assert_eq!(hits(&blocks.lookup(&keys(0..3), Some(group())).await), 0);
    store(&other, 0..1, &[500]).await;
    values.put(keys(1..2)[0].head(), vec![0; 23]).await.unwrap();
    store(&blocks, 0..3, LENGTHS).await;
    assert_eq!(load(&other, 0..1, &[500]).await.ok, [true], "the first store wins");
    assert_eq!(load(&other, 1..3, LENGTHS).await.ok, [true, true]);
}
