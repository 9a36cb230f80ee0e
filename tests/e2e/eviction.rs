//! Eviction from a cache that receives more data than it can hold (*Fresh space*, *No wrong value*, *Nothing leaks*).

use quarry::scrape::Scrape;
use quarry_client::Key;
use quarry_tests::{
    Member, TestCluster,
    cluster::{create_namespace, small},
    seed::pattern,
    soon,
};
use std::time::Duration;

const BYTES: usize = 64 << 10;
const REGION: u64 = 16 << 20;

fn key(name: &str, number: u64) -> Key {
    Key::new(format!("{name}-{number}")).unwrap()
}

/// Evicted memory stays in quarantine for two seconds, and longer after a read. The test therefore keeps most memory
/// free, and writes and reads the hot keys last.
#[tokio::test]
async fn full_cache_accepts_puts_and_keeps_recently_read_values() {
    let cluster = TestCluster::start_with(|spec| {
        small(spec, 1, REGION);
        (spec.eviction.low_water_permille, spec.eviction.high_water_permille) = (500, 700);
    })
    .await;
    let client = cluster.client().await;
    let blocks = create_namespace(&client, 1, None).await;
    let all = 3 * REGION / BYTES as u64;
    for number in 0..all {
        blocks.put(key("cold", number), pattern(number, BYTES)).await.unwrap();
    }
    let hot: Vec<Key> = (0..8).map(|number| key("hot", number)).collect();
    for (number, key) in (0..).zip(&hot) {
        blocks.put(key, pattern(1_000_000 + number, BYTES)).await.unwrap();
    }
    let check = async |keys: &[Key], seed: u64| {
        let mut found = 0_usize;
        for ((number, key), value) in (0..).zip(keys).zip(blocks.get_many(keys).await) {
            if let Some(value) = value.unwrap() {
                assert!(value.bytes == pattern(seed + number, BYTES), "a wrong value of {key}");
                found += 1;
            }
        }
        found
    };
    assert_eq!(check(&hot, 1_000_000).await, hot.len());
    // Write another third of the region. Unread values are evicted to make room.
    let slabs = evicted(&cluster, "slabs").await;
    let more = all + REGION / 3 / BYTES as u64;
    for number in all..more {
        blocks.put(key("cold", number), pattern(number, BYTES)).await.unwrap();
    }
    soon("slabs are evicted", async || (evicted(&cluster, "slabs").await > slabs).then_some(())).await;
    assert_eq!(check(&hot, 1_000_000).await, hot.len(), "recently read values are kept");
    let cold: Vec<Key> = (0..more).map(|number| key("cold", number)).collect();
    let found = check(&cold, 0).await;
    let fit = usize::try_from(REGION).unwrap() / BYTES;
    assert!((1..fit).contains(&found), "{found} of {more} values lie in memory for {fit}");
    // A few old values may remain: a slab with an abandoned slot cannot be evicted until its grant expires.
    let old = check(&cold[..fit], 0).await;
    assert!(old <= fit / 8, "{old} of the oldest {fit} were not evicted");
    assert!(evicted(&cluster, "values").await >= more as f64 - fit as f64);
    assert!(evicted(&cluster, "bytes").await >= 2.0 * REGION as f64);
    client.close().await.unwrap();
}

async fn evicted(cluster: &TestCluster, what: &str) -> f64 {
    let reports = quarry::local::LocalCluster::status(cluster).await;
    let (_, meta) = reports.into_iter().find(|(member, _)| matches!(member, Member::Meta(_))).unwrap();
    let scrape = Scrape::of(meta.admin_address().unwrap(), Duration::from_secs(10)).await.unwrap();
    scrape.sum(&format!("quarry_meta_evicted_{what}_total"), &[])
}
