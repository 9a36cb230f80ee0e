//! Clusters with eight shards: calls span shards, memory moves to the shards that need it, and none leaks.

use quarry_client::{Key, NamespaceSpec, Options, PutItem};
use quarry_daemon::config::EvictionSection;
use quarry_proto::v1;
use quarry_tests::{
    TestCluster,
    cluster::{create_namespace, fresh_name, small},
    limited,
    seed::pattern,
    soon,
};
use std::{collections::BTreeSet, time::Duration};

const SHARDS: u32 = 8;
const BYTES: usize = 64 << 10;
const REGION: u64 = 16 << 20;

fn keys(name: &str, count: usize) -> Vec<Key> {
    (0..count).map(|number| Key::new(format!("{name}-{number:03}")).unwrap()).collect()
}

/// Waits until the space rows account for every byte of every region, and returns them.
async fn wait_until_accounted(cluster: &TestCluster) -> Vec<v1::SpaceStatus> {
    soon("every byte of every region to be accounted for", async || {
        let space = cluster.status(cluster.metas()[0]).await.ok()?.space;
        let held = |it: &v1::SpaceStatus| {
            it.free_bytes + it.granted_bytes + it.committed_bytes + it.pinned_bytes + it.resting_bytes
        };
        let mut regions = space.iter().filter(|it| it.shard == 0).peekable();
        regions.peek()?;
        let all = regions.all(|whole| {
            let rows = space.iter().filter(|it| it.region == whole.region);
            rows.map(held).sum::<u64>() == whole.total_bytes
        });
        all.then_some(space)
    })
    .await
}

#[tokio::test]
async fn operations_span_shards_and_one_shard_can_use_most_memory() {
    let cluster = TestCluster::start_with(|spec| {
        small(spec, 2, REGION);
        spec.raft.shards = SHARDS;
    })
    .await;
    // Recently read memory stays in quarantine for up to twelve seconds before another shard can use it.
    let client = cluster.client_with(Options { timeout: Duration::from_secs(60), ..Options::default() }).await;
    let blocks = create_namespace(&client, 2, None).await;
    // Run every operation across all shards.
    let all = keys("block", 64);
    let shards: BTreeSet<u32> = all.iter().map(|key| key.shard(blocks.info().id, SHARDS).0).collect();
    assert_eq!(shards.len(), SHARDS as usize);
    let items = (0..).zip(&all).map(|(seed, key)| PutItem::create(key.clone(), pattern(seed, BYTES))).collect();
    for version in blocks.put_many(items).await {
        version.unwrap();
    }
    // Commits count the slabs. Grants are repeated while a shard borrows an extent, and Arms while a write is slow.
    let commits = client.stats().control_calls["Commit"];
    // A shard may need several slabs: an extent has fifteen such slots, and a slab takes at most half of the free space.
    assert!(commits <= 3 * u64::from(SHARDS), "{commits} commits for one batch over {SHARDS} shards");
    for (seed, value) in (0..).zip(blocks.get_many(&all).await) {
        assert!(value.unwrap().unwrap().bytes == pattern(seed, BYTES));
    }
    assert_eq!(blocks.exists_many(&all).await.unwrap(), all.len());
    let page = blocks.list("block-", None, 100).await.unwrap();
    assert_eq!(page.entries.iter().map(|entry| entry.key.clone()).collect::<Vec<_>>(), all);
    let pin = blocks.pin(&all, Duration::from_secs(20)).await.unwrap();
    assert_eq!(blocks.delete_many(&all).await.into_iter().filter(|it| matches!(it, Ok(Some(_)))).count(), all.len());
    assert!(pin.get(&all[7]).await.unwrap().is_some(), "pinned values are read after their deletion");
    pin.release().await.unwrap();
    assert_eq!(blocks.exists_many(&all).await.unwrap(), 0);
    wait_until_accounted(&cluster).await;
    // One tag maps all keys to one shard, which must reclaim the extents of the others.
    let most = usize::try_from(REGION).unwrap() / BYTES * 3 / 4;
    let alone = keys("{one}", most);
    for (seed, key) in (1_000..).zip(&alone) {
        blocks.put(key, pattern(seed, BYTES)).await.unwrap();
    }
    for (seed, value) in (1_000..).zip(blocks.get_many(&alone).await) {
        assert!(value.unwrap().unwrap().bytes == pattern(seed, BYTES));
    }
    wait_until_accounted(&cluster).await;
    client.close().await.unwrap();
}

/// With eviction enabled, two shards fill two thirds of the memory and are emptied, then three others do the same. The
/// data always fits, so nothing may be evicted. Writing to all eight shards would leave each with two extents, and
/// eviction would start below half of the capacity.
#[tokio::test]
async fn freed_memory_moves_between_shards_without_eviction() {
    const BYTES: usize = 32 << 10;
    let cluster = TestCluster::start_with(|spec| {
        small(spec, 1, REGION);
        spec.raft.shards = SHARDS;
        spec.eviction = EvictionSection::default();
    })
    .await;
    let client = cluster.client_with(Options { timeout: Duration::from_secs(30), ..Options::default() }).await;
    let blocks = create_namespace(&client, 1, None).await;
    let tagged = |tags: &[&str]| -> Vec<Key> {
        let key = |number: usize| Key::new(format!("{{{}}}-{number}", tags[number % tags.len()])).unwrap();
        (0..(11 << 20) / BYTES).map(key).collect()
    };
    for keys in [tagged(&["a", "b"]), tagged(&["c", "d", "e"])] {
        for (part, chunk) in (0..).zip(keys.chunks(40)) {
            let items = chunk.iter().map(|key| PutItem::create(key.clone(), pattern(part, BYTES))).collect();
            for version in blocks.put_many(items).await {
                version.unwrap();
            }
        }
        assert_eq!(blocks.exists_many(&keys).await.unwrap(), keys.len(), "nothing was evicted");
        let deleted = blocks.delete_many(&keys).await.into_iter().filter(|it| matches!(it, Ok(Some(_)))).count();
        assert_eq!(deleted, keys.len());
    }
    wait_until_accounted(&cluster).await;
    client.close().await.unwrap();
}

/// One client writes three times the quota at full speed. The namespace evicts its own values and refuses no put.
#[tokio::test]
async fn cache_at_its_quota_accepts_every_put() {
    const BYTES: usize = 8 << 10;
    const QUOTA: u64 = 8 << 20;
    let cluster = TestCluster::start_with(|spec| {
        small(spec, 2, REGION * 2);
        spec.raft.shards = SHARDS;
        spec.eviction = EvictionSection::default();
    })
    .await;
    let client = cluster.client_with(Options { timeout: Duration::from_secs(30), ..Options::default() }).await;
    let mut spec = NamespaceSpec::cache(fresh_name("test"));
    (spec.copies, spec.quota_bytes) = (2, Some(QUOTA));
    let blocks = limited::create_namespace(&client, spec).await.unwrap();
    let fit = usize::try_from(QUOTA).unwrap() / 2 / BYTES;
    let keys = keys("block", 3 * fit);
    for (part, chunk) in (0..).zip(keys.chunks(256)) {
        let items = chunk.iter().map(|key| PutItem::create(key.clone(), pattern(part, BYTES))).collect();
        for version in blocks.put_many(items).await {
            version.unwrap();
        }
    }
    let (mut held, mut after) = (0, None);
    loop {
        let page = blocks.list("block-", after.as_ref(), 4096).await.unwrap();
        held += page.entries.len();
        after = page.after;
        if after.is_none() {
            break;
        }
    }
    assert!(held <= fit && held >= fit / 2, "{held} values of {fit} that its quota allows");
    wait_until_accounted(&cluster).await;
    client.close().await.unwrap();
}

/// Sixteen sizes over eight shards need one slab per size and shard, each mostly unused. These grants must not trigger
/// eviction while half of the memory is free.
#[tokio::test]
async fn mixed_sizes_cause_no_eviction_while_half_the_memory_is_free() {
    const VALUES: usize = 9_000;
    let cluster = TestCluster::start_with(|spec| {
        small(spec, 2, REGION * 2);
        spec.raft.shards = SHARDS;
        spec.eviction = EvictionSection::default();
    })
    .await;
    let client = cluster.client_with(Options { timeout: Duration::from_secs(30), ..Options::default() }).await;
    let blocks = create_namespace(&client, 1, None).await;
    let keys = keys("block", VALUES);
    for (part, chunk) in (0..).zip(keys.chunks(512)) {
        let bytes = |number: usize| pattern(part, 1024 + number * 977 % 3072);
        let items = (0..).zip(chunk).map(|(number, key)| PutItem::create(key.clone(), bytes(number))).collect();
        for version in blocks.put_many(items).await {
            version.unwrap();
        }
    }
    assert_eq!(blocks.exists_many(&keys).await.unwrap(), VALUES, "nothing was evicted");
    client.close().await.unwrap();
}

#[tokio::test]
async fn every_shard_can_write_after_one_shard_has_filled_the_cache() {
    let cluster = TestCluster::start_with(|spec| {
        small(spec, 1, REGION);
        spec.raft.shards = SHARDS;
        spec.eviction = EvictionSection::default();
    })
    .await;
    let client = cluster.client_with(Options { timeout: Duration::from_secs(90), ..Options::default() }).await;
    let blocks = create_namespace(&client, 1, None).await;
    for key in keys("{one}", usize::try_from(REGION).unwrap() / BYTES) {
        blocks.put(key, pattern(0, BYTES)).await.unwrap();
    }
    let items = keys("block", 32).into_iter().map(|key| PutItem::create(key, pattern(1, BYTES))).collect();
    let errors: Vec<_> = blocks.put_many(items).await.into_iter().filter_map(Result::err).collect();
    assert!(errors.is_empty(), "{} of 32 puts failed, the first: {}", errors.len(), errors[0]);
    client.close().await.unwrap();
}
