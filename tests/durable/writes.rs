//! Puts of durable values: copies, options, memory and journal space.

use crate::support::{
    FIRST, SECOND, Setup, assert_values, crash, delete_all, durable, journal, key, put_all, wait_for_census,
    wait_for_pages,
};
use quarry_client::{Namespace, NamespaceSpec, Options, PutError, PutMode, PutOptions};
use quarry_tests::{cluster::create_namespace, rounds::rounds, seed::pattern, soon, wait::TIMEOUT};
use std::time::Duration;

#[tokio::test]
async fn values_of_every_size_survive_a_crash_with_one_to_three_copies() {
    let mut cluster = Setup { data_nodes: 3, change: |spec| spec.raft.shards = 3, ..Setup::default() }.start().await;
    let (_client, values) = durable(&cluster, 2).await;
    let sizes = [0, 1, 4096, 100_001, 3 << 20];
    let cases = || (0..).zip((1..=3).flat_map(|copies| sizes.map(|bytes| (copies, bytes))));
    for (number, (copies, bytes)) in cases() {
        put_all(&values.with_put_options(PutOptions::default().copies(copies)), number..number + 1, bytes).await;
    }
    wait_for_pages(&cluster, (1 + 2 + 3) * sizes.len() as u64).await;

    crash(&mut cluster).await;
    assert_eq!(values.list("", None, 100).await.unwrap().entries.len(), cases().count());
    assert!(matches!(values.put(key(0), "again").await, Err(PutError::Exists { .. })));
    for (number, (_, bytes)) in cases() {
        assert_values(&values, [number], bytes).await;
    }
}

#[tokio::test]
async fn replaced_deleted_and_refused_versions_leave_the_journals() {
    let mut cluster = Setup::default().start().await;
    let (_client, values) = durable(&cluster, 2).await;
    put_all(&values, 0..3, 5_000).await;
    values.put_with(key(0), pattern(0, 7_000), PutMode::Replace).await.unwrap();
    values.put_with(key(1), pattern(9, 5_000), PutMode::Compare(None)).await.unwrap_err();
    delete_all(&values, [2]).await;
    wait_for_pages(&cluster, 4).await;

    crash(&mut cluster).await;
    assert_values(&values, [0], 7_000).await;
    assert_values(&values, [1], 5_000).await;
    assert_eq!(values.fresh().get(key(2)).await.unwrap(), None);
}

#[tokio::test]
async fn values_stream_through_memory_that_is_a_fraction_of_their_size() {
    const BYTES: usize = 256 << 10;
    let cluster = Setup { change: |spec| spec.region_bytes = vec![16 << 20], ..Setup::without_deaths() }.start().await;
    let (_client, values) = durable(&cluster, 2).await;
    let batches = rounds(12) as u64;
    for batch in 0..batches {
        put_all(&values, batch * 32..(batch + 1) * 32, BYTES).await;
    }
    assert_eq!(cluster.space().await.resting, 0, "bulk slabs need no quarantine");
    assert_values(&values, 0..batches * 32, BYTES).await;

    // Loaded copies now fill the memory, but leave room for streams.
    put_all(&values, batches * 32..(batches + 1) * 32, BYTES).await;

    // The shard evicts them for cache values. This batch exceeds the headroom, so it can wait for several quarantines.
    let patient = cluster.client_with(Options { timeout: Duration::from_secs(60), ..Options::default() }).await;
    put_all(&create_namespace(&patient, 2, None).await, 0..8, BYTES).await;
}

#[tokio::test]
async fn concurrent_readers_of_a_journaled_value_share_one_load() {
    let cluster = Setup::without_deaths().start().await;
    let (_client, values) = durable(&cluster, 2).await;
    put_all(&values.with_put_options(PutOptions::default().bulk(true)), 0..2, 1 << 20).await;
    assert_eq!(cluster.space().await.committed, 0);

    let mut readers = tokio::task::JoinSet::new();
    for _ in 0..6 {
        let (client, name) = (cluster.client().await, values.info().name.clone());
        readers.spawn(async move { assert_values(&client.namespace(&name).await.unwrap(), [0], 1 << 20).await });
    }
    readers.join_all().await;
    let space = soon("the value is loaded", async || Some(cluster.space().await).filter(|it| it.committed > 0)).await;
    assert_eq!((space.committed, space.resting), ((1 << 20) + 128, 0));

    let pin = values.pin(&[key(1)], Duration::from_secs(60)).await.unwrap();
    delete_all(&values, [1]).await;
    wait_for_pages(&cluster, 2).await;
    assert!(pin.get(key(1)).await.unwrap().unwrap().bytes == pattern(1, 1 << 20));
}

#[tokio::test]
async fn a_value_is_removed_and_counted_when_its_hold_ends() {
    let cluster = Setup::default().start().await;
    let (_client, values) = durable(&cluster, 2).await;
    for (number, seconds) in [(0, 1), (1, 3_600)] {
        let held = values.with_put_options(PutOptions::default().ttl(Duration::from_secs(seconds)));
        put_all(&held, number..number + 1, 100).await;
    }
    wait_for_census(&cluster, "one value has expired", |census| (census.values, census.expired) == (1, 1)).await;
    wait_for_pages(&cluster, 2).await;
    assert_values(&values, [1], 100).await;
}

const PAGE_BYTES: usize = 200_000;

/// Puts values until the journals are full, and returns their number.
async fn fill(values: &Namespace) -> u64 {
    for number in 0..1_000 {
        match values.put(key(number), pattern(number, PAGE_BYTES)).await {
            Ok(_) => {}
            Err(error @ PutError::NoSpace { .. }) if error.to_string().contains("journal") => return number,
            Err(other) => panic!("{other}"),
        }
    }
    panic!("the journals have no limit");
}

#[tokio::test]
async fn journals_fill_to_the_brim_on_every_node_and_can_be_emptied() {
    let mut cluster = Setup { config: &[("journal.size", "16MiB")], ..Setup::without_deaths() }.start().await;
    let (_client, values) = durable(&cluster, 1).await;
    let count = fill(&values).await;
    for node in [FIRST, SECOND] {
        let status = journal(&cluster, node).await;
        assert!(status.free_bytes < 2 * PAGE_BYTES as u64, "a put was refused although {node} has room: {status:?}");
    }

    // Half-empty segments make the next puts depend on cleaning.
    delete_all(&values, (0..count).step_by(2)).await;
    put_all(&values, count..count + count / 3, PAGE_BYTES).await;
    crash(&mut cluster).await;
    let kept = (1..count).step_by(2).chain(count..count + count / 3);
    assert_values(&values, kept.clone(), PAGE_BYTES).await;

    delete_all(&values, kept).await;
    wait_for_pages(&cluster, 0).await;
    assert!(fill(&values).await.abs_diff(count) <= 2, "the emptied journals hold as much as new ones");
}

#[tokio::test]
async fn values_survive_restarts_with_more_and_fewer_regions() {
    let mut cluster = Setup { data_nodes: 1, ..Setup::default() }.start().await;
    let (_client, values) = durable(&cluster, 1).await;
    put_all(&values, 0..10, 5_000).await;
    let path = cluster.member_dir(FIRST).join("config.toml");
    let one = std::fs::read_to_string(&path).unwrap();
    let two = one.replace("region_bytes = [67108864]", "region_bytes = [67108864, 33554432]");
    assert_ne!(one, two);
    for config in [two, one] {
        std::fs::write(&path, config).unwrap();
        crash(&mut cluster).await;
        assert_values(&values, 0..10, 5_000).await;
    }
}

#[tokio::test]
async fn metrics_stop_growing_after_64_namespaces() {
    let cluster = Setup::default().start().await;
    let series = async || {
        let mut count = 0;
        for member in cluster.members() {
            let page =
                quarry_admin::scrape::get(&cluster.admin_address(member).await, "/metrics", TIMEOUT).await.unwrap();
            // Call metrics appear with the first call of each method.
            count += page.body.lines().filter(|line| !line.starts_with('#') && !line.contains("method=")).count();
        }
        count
    };
    let client = cluster.client().await;
    let create = async |numbers: std::ops::Range<usize>| {
        for number in numbers {
            put_all(&client.create_namespace(NamespaceSpec::durable(format!("n{number}"))).await.unwrap(), 0..1, 1)
                .await;
        }
    };
    create(0..66).await;
    let before = series().await;
    create(66..86).await;
    assert!(series().await < before + 60);
}
