//! Eviction from a cache that receives more data than it can hold (*Fresh space*, *No wrong value*, *Nothing leaks*).

use quarry_admin::scrape::Scrape;
use quarry_client::{Key, PutItem};
use quarry_daemon::config::EvictionSection;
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

/// Watermarks other than the defaults keep their share of the memory free.
#[tokio::test]
async fn full_cache_accepts_puts_and_keeps_recently_read_values() {
    let cluster = TestCluster::start_with(|spec| {
        small(spec, 1, REGION);
        (spec.eviction.low_water_permille, spec.eviction.high_water_permille) = (500, 700);
    })
    .await;
    let client = cluster.patient_client().await;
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn memory_is_reused_many_times_under_a_reader_and_no_write_loses_its_lane() {
    let cluster = TestCluster::start_with(|spec| {
        small(spec, 2, 4 * REGION);
        spec.eviction = EvictionSection::default();
    })
    .await;
    let (writer, reader) = (cluster.patient_client().await, cluster.client().await);
    let blocks = create_namespace(&writer, 2, None).await;
    let read = reader.namespace(&blocks.info().name).await.unwrap().cached();
    let value = |number: u64| pattern(number % 32, BYTES);
    let values: Vec<bytes::Bytes> = (0..32).map(|number| value(number).into()).collect();
    let hot: Vec<Key> = (0..32).map(|number| key("0", number)).collect();
    for round in 0..5 * 4 * REGION / (32 * BYTES as u64) {
        let item =
            |(number, value): (u64, &bytes::Bytes)| PutItem::create(key(&round.to_string(), number), value.clone());
        assert!(blocks.put_many((0..).zip(&values).map(item).collect()).await.iter().all(Result::is_ok));
        for (value, found) in values.iter().zip(read.get_many(&hot).await) {
            assert!(
                found.unwrap().is_some_and(|it| it.bytes == value),
                "a hot value is gone or wrong in round {round}"
            );
        }
    }
    assert!(evicted(&cluster, "bytes").await >= 4.0 * 2.0 * 4.0 * REGION as f64);
    assert_eq!((writer.stats().lost_lane_writes, reader.stats().damaged_copies), (0, 0));
}

async fn evicted(cluster: &TestCluster, what: &str) -> f64 {
    let scrape = Scrape::of(&cluster.admin_address(Member::Meta(1)).await, Duration::from_secs(10)).await.unwrap();
    scrape.sum(&format!("quarry_meta_evicted_{what}_total"), &[])
}
