//! Leases under deletes, and when memory is short (*Leases hold*, *Nothing leaks*).

use quarry_client::{Client, Key, Namespace, Options, PutError, PutMode};
use quarry_tests::{
    TestCluster,
    cluster::{create_namespace, small},
    eventually,
    seed::pattern,
    shared, soon,
    wait::patiently,
};
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::time::Instant;

const BYTES: usize = 100_000;
const REGION: u64 = 4 << 20;

#[tokio::test]
async fn leased_reader_sees_the_old_or_new_value_of_a_recreated_key() {
    let cluster = shared().await;
    let (client, blocks) = cluster.namespace().await;
    let reader = cluster.client().await;
    let theirs = reader.namespace(&blocks.info().name).await.unwrap().cached();
    let mut old = 0;
    for round in 0..20_u64 {
        let (first, second) = (pattern(2 * round, 30_000), pattern(2 * round + 1, 20_000));
        blocks.put_with("key", first.clone(), PutMode::Replace).await.unwrap();
        assert!(theirs.fresh().get("key").await.unwrap().unwrap().bytes == first);
        let places = |stat: quarry_client::Stat| stat.copies.into_iter().map(|copy| (copy.node, copy.offset));
        let before: Vec<_> = places(blocks.stat("key").await.unwrap().unwrap()).collect();
        blocks.delete("key").await.unwrap().unwrap();
        assert!(theirs.fresh().get("key").await.unwrap().is_none(), "a fresh get bypasses the cache");
        blocks.put("key", second.clone()).await.unwrap();
        let after = places(blocks.stat("key").await.unwrap().unwrap());
        assert!(after.into_iter().all(|place| !before.contains(&place)), "the old location is in quarantine");
        // The fresh get dropped this reader's old lease. Leases of other readers remain valid.
        let seen = theirs.get("key").await.unwrap();
        assert!(seen.is_none_or(|value| value.bytes == first || value.bytes == second));
        assert!(theirs.fresh().get("key").await.unwrap().unwrap().bytes == second);
        // Repeat without a fresh get, so that the reader keeps its lease on the deleted value.
        blocks.delete("key").await.unwrap().unwrap();
        let third = blocks.put("key", first.clone()).await.unwrap();
        let seen = theirs.get("key").await.unwrap().expect("the new or the leased value is readable");
        assert!(if seen.version == third { seen.bytes == first } else { seen.bytes == second });
        old += u32::from(seen.version != third);
    }
    assert!(old > 0, "no get used a lease on a deleted value");
    reader.close().await.unwrap();
    client.close().await.unwrap();
}

/// The longest grant TTL plus quarantine, with a margin for busy machines.
const ALL_FREE_WITHIN: Duration = Duration::from_secs(90);

/// Puts values through a client with a short timeout until the memory is full, and returns their keys.
async fn fill(client: &Client, blocks: &Namespace, prefix: &str) -> Vec<Key> {
    let key = |number: usize| Key::new(format!("{prefix}-{number}")).unwrap();
    let (mut count, mut refusals, until) = (0, 0, Instant::now() + ALL_FREE_WITHIN);
    // Extents are lent on demand, so only repeated refusals show that the pool is full.
    while refusals < 3 {
        let began = Instant::now();
        assert!(began < until, "the memory is not full after {count} values");
        match blocks.put(key(count), pattern(count as u64, BYTES)).await {
            Ok(_) | Err(PutError::Exists { .. }) => (count, refusals) = (count + 1, 0),
            Err(PutError::NoSpace { .. }) => refusals += 1,
            Err(PutError::Deadline { .. }) if client.has_waited_for_space_since(began) => refusals += 1,
            // A process has stalled, so the same key is put again.
            Err(PutError::Deadline { .. } | PutError::Indeterminate { .. } | PutError::TooFewHolders { .. }) => {}
            Err(other) => panic!("{other}"),
        }
    }
    // A put with an unknown outcome may have taken the last slot.
    count += usize::from(patiently(blocks.exists(key(count))).await.unwrap());
    (0..count).map(key).collect()
}

/// Probes (exists, list, stat) do not delay the reuse of memory, while leases delay it until they expire. In both cases
/// a refused put gets a retry hint.
#[tokio::test]
async fn leases_delay_memory_reuse_and_probes_do_not() {
    let cluster = TestCluster::start_with(|spec| {
        small(spec, 1, REGION);
        // Disables eviction.
        spec.eviction.low_water_permille = 0;
    })
    .await;
    let client = cluster.client().await;
    let blocks = create_namespace(&client, 1, None).await;
    let short_timeout = cluster
        .client_with(Options {
            timeout: Duration::from_millis(700),
            idle: Duration::from_millis(100),
            ..Options::default()
        })
        .await;
    let fast = short_timeout.namespace(&blocks.info().name).await.unwrap().cached();
    // Each round fills the pool, starts probes or reads, deletes all keys and writes again.
    for leased in [false, true] {
        // If a Grant reply arrived after the client's timeout, that grant must expire and leave quarantine first.
        eventually(ALL_FREE_WITHIN, "all memory of values is free", async || {
            let space = cluster.space().await;
            (space.free > 0 && [space.committed, space.resting] == [0; 2]).then_some(())
        })
        .await;
        let mut keys = fill(&short_timeout, &fast, &format!("{{k}}{leased}")).await;
        assert!(keys.len() as u64 * BYTES as u64 > REGION / 2, "only {} values fit", keys.len());
        let stop = Arc::new(AtomicBool::new(false));
        let done = Arc::new(AtomicU64::new(0));
        let storm: Vec<_> = (0..4)
            .map(|_| {
                let (blocks, keys, stop, done) = (blocks.clone(), keys.clone(), Arc::clone(&stop), Arc::clone(&done));
                tokio::spawn(async move {
                    while !stop.load(Ordering::Relaxed) {
                        if leased {
                            for value in blocks.get_many(&keys).await {
                                value.unwrap();
                            }
                        } else {
                            blocks.exists_many(&keys).await.unwrap();
                            blocks.list("", None, 10).await.unwrap();
                            blocks.stat(&keys[0]).await.unwrap();
                        }
                        done.fetch_add(1, Ordering::Relaxed);
                    }
                })
            })
            .collect();
        soon("the storm has begun", async || (done.load(Ordering::Relaxed) > 20).then_some(())).await;
        let gone = blocks.delete_many(&keys).await;
        assert!(gone.iter().all(|outcome| matches!(outcome, Ok(Some(_)))));
        keys.clear();
        let refused = fast.put("{k}early", pattern(1, BYTES)).await;
        match refused {
            Err(PutError::NoSpace { retry_after, .. }) => {
                assert!(retry_after.is_some(), "quarantine gives a retry hint")
            }
            Err(PutError::Deadline { .. } | PutError::TooFewHolders { .. }) => {}
            Ok(_) | Err(PutError::Indeterminate { .. }) => keys.push(Key::new("{k}early").unwrap()),
            Err(other) => panic!("{other}"),
        }
        if leased {
            assert!(keys.is_empty(), "memory under a lease was granted");
        }
        // Probes may continue, but reads must stop so that their leases expire.
        if leased {
            stop.store(true, Ordering::Relaxed);
        }
        // An attempt that timed out may have created the key.
        let put = async || fast.put_with("{k}again", pattern(2, BYTES), PutMode::Replace).await.ok();
        let again = soon("the memory is granted again", put).await;
        assert_eq!(blocks.stat("{k}again").await.unwrap().unwrap().version, again);
        stop.store(true, Ordering::Relaxed);
        for task in storm {
            task.await.unwrap();
        }
        keys.push(Key::new("{k}again").unwrap());
        blocks.delete_many(&keys).await;
    }
    patiently(short_timeout.close()).await.unwrap();
    client.close().await.unwrap();
}
