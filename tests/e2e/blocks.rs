//! The block client: what lookups cost, their limits, the order of eviction, and the metrics.

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use quarry_admin::scrape::Scrape;
use quarry_client::{
    NamespaceSpec,
    blocks::{BlockClient, BlockError, BlockKey, BlockOptions, Group, Outcome, PART_BYTES},
};
use quarry_tests::{
    TestCluster,
    cluster::{create_namespace, shared, small},
    limited,
    seed::pattern,
    soon,
    wait::TIMEOUT,
};
use std::ops::Range;

/// The lengths of a small block's buffers that are stored as parts, because their sum is the length of a manifest.
pub(crate) const PARTS: &[usize] = &[12, 11];

pub(crate) async fn connect(cluster: &TestCluster, namespace: &str) -> Result<BlockClient, BlockError> {
    let mut options = BlockOptions::new(namespace);
    (options.budget, options.lock_ttl, options.client.timeout) = (TIMEOUT, 10 * TIMEOUT, TIMEOUT);
    BlockClient::connect(limited::cluster_for(cluster, &[namespace]), options).await
}

pub(crate) async fn engine(cluster: &TestCluster) -> (BlockClient, String) {
    let name = create_namespace(&cluster.client().await, 1, None).await.info().name.clone();
    (connect(cluster, &name).await.unwrap(), name)
}

/// A cluster that evicts.
pub(crate) async fn cache(data_nodes: u32, region_bytes: u64) -> TestCluster {
    TestCluster::start_with(|spec| {
        let eviction = spec.eviction.clone();
        small(spec, data_nodes, region_bytes);
        spec.eviction = eviction;
    })
    .await
}

pub(crate) fn keys(numbers: Range<u64>) -> Vec<BlockKey> {
    numbers.map(|number| BlockKey::new(number.to_le_bytes())).collect()
}

/// Stores blocks whose buffers have `lengths`. The bytes of a buffer follow from its number and its block's.
pub(crate) async fn store(blocks: &BlockClient, numbers: Range<u64>, lengths: &[usize], group: Option<Group>) {
    store_under(blocks, keys(numbers.clone()), numbers, lengths, group).await;
}

/// Like [`store`], with a key for each number.
pub(crate) async fn store_under(
    blocks: &BlockClient,
    keys: Vec<BlockKey>,
    numbers: Range<u64>,
    lengths: &[usize],
    group: Option<Group>,
) {
    let buffers = |block: u64| (block << 12..).zip(lengths).map(|(seed, it)| Bytes::from(pattern(seed, *it))).collect();
    let stored = blocks.store(keys.into_iter().zip(numbers.map(buffers)).collect(), group).await;
    assert!(stored.ok.iter().all(|ok| *ok), "{:?}", stored.error);
}

/// Loads what [`store`] has written, and checks the bytes of the hits.
pub(crate) async fn load(
    blocks: &BlockClient,
    numbers: Range<u64>,
    lengths: &[usize],
    group: Option<Group>,
) -> Outcome {
    load_under(blocks, &keys(numbers.clone()), numbers, lengths, group).await
}

/// Like [`load`], with a key for each number.
pub(crate) async fn load_under(
    blocks: &BlockClient,
    keys: &[BlockKey],
    numbers: Range<u64>,
    lengths: &[usize],
    group: Option<Group>,
) -> Outcome {
    let bytes = numbers.clone().count() * lengths.iter().map(|it| it + 4_096).sum::<usize>();
    let memory = blocks.client().unwrap().buffers(bytes).unwrap();
    let buffers = numbers.clone().map(|_| lengths.iter().map(|it| memory.try_take(*it).unwrap()).collect()).collect();
    let (buffers, outcome) = blocks.load(keys, group).read_into(buffers).await;
    for ((block, buffers), ok) in numbers.zip(buffers).zip(&outcome.ok) {
        assert!(buffers.iter().map(|it| it.len()).eq(lengths.iter().copied()), "the caller gets its buffers back");
        if !ok {
            continue;
        }
        for (seed, mut buffer) in (block << 12..).zip(buffers) {
            let expected = pattern(seed, buffer.len());
            assert!(*buffer.bytes() == expected, "wrong bytes in block {block}");
        }
    }
    outcome
}

pub(crate) fn hits(outcome: &Outcome) -> usize {
    outcome.ok.iter().filter(|ok| **ok).count()
}

pub(crate) async fn metric(cluster: &TestCluster, name: &str, labels: &[(&str, &str)]) -> f64 {
    Scrape::of(&cluster.admin_address(cluster.metas()[0]).await, TIMEOUT).await.unwrap().sum(name, labels)
}

#[tokio::test]
async fn locked_blocks_of_any_shape_survive_a_clear() {
    let cluster = shared().await;
    let (blocks, _) = engine(&cluster).await;
    let (group, parts) = (Group::new("model"), [23, 2 * PART_BYTES + 1, 4_096]);
    store(&blocks, 0..2, &[100], None).await;
    store(&blocks, 2..4, &parts, Some(group)).await;
    assert_eq!(blocks.lookup(&keys(0..3), None).await.ok, [true, true, false]);
    assert_eq!(blocks.lookup(&keys(2..4), Some(group)).await.ok, [true, true]);
    blocks.unlock(&keys(3..4));
    blocks.clear(group).await.unwrap();
    assert_eq!(load(&blocks, 2..4, &parts, Some(group)).await.ok, [true, false]);
    assert_eq!(load(&blocks, 0..2, &[100], None).await.ok, [true, true]);
    let short = load(&blocks, 0..1, &[99], None).await;
    assert!(matches!((&short.ok[..], &short.error), ([false], Some(BlockError::Invalid { .. }))), "{short:?}");
    let stats = blocks.stats();
    assert_eq!((stats.lookups.blocks, stats.lookups.succeeded, stats.loads.errors, blocks.locked()), (5, 4, 1, 3));
    blocks.close().await;
    assert_eq!(blocks.lookup(&keys(0..1), None).await.ok, [false]);
}

#[tokio::test]
async fn a_missing_or_durable_namespace_is_refused() {
    let cluster = shared().await;
    let name = quarry_tests::cluster::fresh_name("durable");
    assert!(matches!(connect(&cluster, &name).await, Err(BlockError::Namespace(_))));
    limited::create_namespace(&cluster.client().await, NamespaceSpec::durable(&name)).await.unwrap();
    assert!(matches!(connect(&cluster, &name).await, Err(BlockError::NotCache { .. })));
}

#[tokio::test]
async fn a_miss_writes_no_entry_and_a_hit_at_most_two() {
    const ROUNDS: u64 = 200;
    let cluster = TestCluster::start_small(1, 64 << 20).await;
    let (blocks, name) = engine(&cluster).await;
    let group = Some(Group::new("model"));
    store(&blocks, 0..16, &[1_000], None).await;
    store(&blocks, 16..32, PARTS, group).await;
    let applied = async || cluster.status(cluster.metas()[0]).await.unwrap().groups[1].applied;
    // The shard's own ticks and seals add a few entries.
    for (numbers, group, found, most) in
        [(32..48, group, 0, ROUNDS / 4), (0..16, None, 16, 2 * ROUNDS), (16..32, group, 16, 2 * ROUNDS)]
    {
        let (prompt, before) = (keys(numbers), applied().await);
        for _ in 0..ROUNDS {
            assert_eq!(hits(&blocks.lookup(&prompt, group).await), found);
            blocks.unlock(&prompt);
        }
        let entries = applied().await - before;
        assert!(entries <= most, "{entries} entries for {ROUNDS} lookups with {found} hits");
    }
    let count = async |metric_name| metric(&cluster, metric_name, &[("namespace", &name)]).await;
    soon("the last lookup is counted, and its pin released", async || {
        let lookups = count("quarry_meta_namespace_lookups_total").await;
        (lookups >= 48.0 * ROUNDS as f64 && metric(&cluster, "quarry_meta_pins", &[]).await == 0.0).then_some(())
    })
    .await;
    let counts = (count("quarry_meta_namespace_lookups_total").await, count("quarry_meta_namespace_hits_total").await);
    assert_eq!(counts, (48.0 * ROUNDS as f64, 32.0 * ROUNDS as f64), "blocks count, and not their parts");
}

#[tokio::test]
async fn one_engine_locks_three_long_prompts() {
    let cluster = TestCluster::start_small(1, 1 << 30).await;
    let (blocks, _) = engine(&cluster).await;
    for prompt in [0..512, 512..1_024, 1_024..1_536] {
        store(&blocks, prompt.clone(), &[1; 23], None).await;
        let found = blocks.lookup(&keys(prompt), None).await;
        assert_eq!(hits(&found), 512, "{:?}", found.error);
    }
    assert_eq!(hits(&load(&blocks, 1_500..1_536, &[1; 23], None).await), 36);
}

/// Four engines stand for 1,024, each of which has four waiting requests.
#[tokio::test]
async fn a_fleet_locks_4096_requests() {
    let cluster = TestCluster::start_small(1, 256 << 20).await;
    let (writer, name) = engine(&cluster).await;
    store(&writer, 0..4_096, &[1_000], None).await;
    let mut engines = Vec::new();
    for first in [0, 1_024, 2_048, 3_072] {
        let blocks = connect(&cluster, &name).await.unwrap();
        let lookups = stream::iter(first..first + 1_024).map(|block| blocks.lookup(&keys(block..block + 1), None));
        let found: Vec<Outcome> = lookups.buffer_unordered(8).collect().await;
        assert_eq!(found.iter().map(hits).sum::<usize>(), 1_024);
        engines.push(blocks);
    }
    assert_eq!(hits(&load(&engines[3], 4_000..4_096, &[1_000], None).await), 96);
}

#[tokio::test]
async fn past_the_limit_a_lookup_locks_its_leading_blocks_and_is_counted() {
    let cluster = TestCluster::start_small(1, 64 << 20).await;
    let (blocks, name) = engine(&cluster).await;
    for first in (0..224).step_by(8) {
        store(&blocks, first..first + 8, &[255_000], None).await;
    }
    let found = blocks.lookup(&keys(0..224), None).await;
    let locked = hits(&found);
    assert!((128..224).contains(&locked) && found.ok[..locked].iter().all(|ok| *ok), "{found:?}");
    assert!(matches!(found.error, Some(BlockError::Limited)) && blocks.outage().is_none(), "{found:?}");
    let limited = metric(&cluster, "quarry_meta_namespace_limited_lookups_total", &[("namespace", &name)]).await;
    assert_eq!((limited, blocks.stats().limited), (1.0, 1));
    blocks.unlock(&keys(0..locked as u64));
    assert_eq!(hits(&blocks.lookup(&keys(200..224), None).await), 24);
}

const BLOCK: usize = 1_000_000;

/// Stores new blocks one by one until eviction has taken some of `watched`. Returns which of these remain.
async fn evict_some(blocks: &BlockClient, namespace: &str, watched: Range<u64>, group: Group) -> Vec<bool> {
    let values = blocks.client().unwrap().namespace(namespace).await.unwrap();
    let heads = Vec::from_iter(watched.map(|number| BlockKey::in_group(group, number.to_le_bytes()).head().clone()));
    for number in 1_000..2_000 {
        store(blocks, number..number + 1, &[BLOCK], None).await;
        // Unlike a lookup, this is no use.
        let listed = values.list("", None, 4_096).await.unwrap().entries;
        let left = Vec::from_iter(heads.iter().map(|head| listed.iter().any(|entry| entry.key == *head)));
        if left.contains(&false) {
            return left;
        }
    }
    panic!("nothing was evicted");
}

/// Waits until the leader has served `calls` of `LookupShards`.
async fn await_lookups(cluster: &TestCluster, calls: f64) {
    let method = [("method", "/quarry.v1.Control/LookupShards")];
    soon("the touch", async || (metric(cluster, "quarry_rpc_requests_total", &method).await >= calls).then_some(()))
        .await;
}

#[tokio::test]
async fn eviction_takes_the_tail_of_a_prompt_before_its_head() {
    let cluster = cache(1, 128 << 20).await;
    let (blocks, name) = engine(&cluster).await;
    store(&blocks, 0..64, &[BLOCK], None).await;
    // One call finds the blocks missing, and the next orders them.
    await_lookups(&cluster, 2.0).await;
    let left = evict_some(&blocks, &name, 0..64, Group::default()).await;
    assert!(left[0] && !left[63], "{left:?}");
    let evicted = metric(&cluster, "quarry_meta_namespace_evicted_bytes_total", &[("namespace", &name)]).await;
    let stored = metric(&cluster, "quarry_meta_namespace_stored_bytes_total", &[("namespace", &name)]).await;
    assert!(evicted >= BLOCK as f64 && stored > 100.0 * BLOCK as f64, "{evicted} of {stored}");
}

#[tokio::test]
async fn a_second_store_and_a_touch_count_as_use() {
    // The touch names no group. It makes one call for the default group, and one for that of the stores.
    for (group, touch_calls) in [(None, 1.0), (Some(Group::new("model")), 2.0)] {
        let cluster = cache(1, 128 << 20).await;
        let (blocks, name) = engine(&cluster).await;
        for number in 0..64 {
            store(&blocks, number..number + 1, &[BLOCK], group).await;
        }
        store(&blocks, 0..1, &[BLOCK], group).await;
        blocks.touch(&keys(8..9));
        await_lookups(&cluster, 65.0 + touch_calls).await;
        let left = evict_some(&blocks, &name, 0..24, group.unwrap_or_default()).await;
        assert!(left[0] && left[8], "{left:?}");
    }
}

#[tokio::test]
async fn a_job_may_mix_groups_and_a_key_without_one_takes_that_of_the_job() {
    let cluster = shared().await;
    let (blocks, _) = engine(&cluster).await;
    let (own, other) = (Group::new("own"), Group::new("other"));
    let mixed = vec![BlockKey::in_group(own, "block"), BlockKey::new("block")];
    store_under(&blocks, mixed.clone(), 0..2, PARTS, Some(other)).await;
    assert_eq!(load_under(&blocks, &mixed, 0..2, PARTS, None).await.ok, [true, false]);
    let explicit = [own, other].map(|group| BlockKey::in_group(group, "block"));
    assert_eq!(load_under(&blocks, &explicit, 0..2, PARTS, None).await.ok, [true, true]);

    assert_eq!(blocks.lookup(&mixed, Some(other)).await.ok, [true, true]);
    blocks.clear(own).await.unwrap();
    blocks.clear(other).await.unwrap();
    // This unlock could mean either block, so both stay.
    blocks.unlock(&mixed[1..]);
    assert_eq!(load_under(&blocks, &mixed, 0..2, PARTS, Some(other)).await.ok, [true, true]);
    blocks.unlock(&mixed[..1]);
    assert_eq!(blocks.locked(), 0);
}

#[tokio::test]
async fn two_full_nodes_on_one_address_evict_at_the_same_age() {
    let cluster = cache(2, 64 << 20).await;
    let (blocks, _) = engine(&cluster).await;
    for first in (0..320).step_by(16) {
        store(&blocks, first..first + 16, &[BLOCK], None).await;
    }
    assert_eq!(hits(&blocks.lookup(&keys(0..96), None).await), 0, "a node has kept blocks for twice its turnover");
}
