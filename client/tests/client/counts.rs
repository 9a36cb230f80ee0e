//! Counts calls and fabric operations exactly.
//!
//! Hedges, probes, leases and the size of operations follow time, so these tests stop the client's clock, and use the
//! in-memory fabric. A busy host then changes no count.

use crate::{TIMEOUT, content, fake_cluster::FakeCluster, timeless};
use quarry_client::{Client, Clock as _, Entropy, Key, Namespace, NamespaceSpec, Options, PutItem, SystemClock};
use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
    mpsc,
};
use tokio::{
    task::{spawn_blocking, yield_now},
    time::advance,
};

/// Keeps the paused clock from advancing while the runtime waits for sockets. Tokio does not advance it while a blocking
/// task runs. That task ends after [`TIMEOUT`], so that a test which hangs meets its deadlines.
struct StoppedClock {
    _keeps_task: mpsc::Sender<()>,
}

/// Makes the client choose the same meta node and the same copies in every run.
#[derive(Default, Debug)]
struct Counter(AtomicU64);

impl Entropy for Counter {
    fn bits(&self) -> u64 {
        self.0.fetch_add(1, Ordering::Relaxed) + 1
    }
}

async fn stopped_cluster(copies: u8) -> (StoppedClock, FakeCluster, Client, Namespace) {
    // The fabric's threads compare deadlines with the host's clock, which must not catch up.
    advance(10 * TIMEOUT).await;
    let (sender, receiver) = mpsc::channel();
    spawn_blocking(move || receiver.recv_timeout(TIMEOUT));
    let fake = FakeCluster::start_in_memory(copies.into()).await;
    let client = fake.connect(Options { entropy: Arc::new(Counter::default()), ..timeless() }).await;
    let spec = NamespaceSpec { copies, ..NamespaceSpec::cache("kv") };
    let blocks = client.create_namespace(spec).await.unwrap().cached();
    (StoppedClock { _keeps_task: sender }, fake, client, blocks)
}

/// Waits for `condition` by the host's clock, without a timer.
async fn until(what: &str, condition: impl Fn() -> bool) {
    let deadline = SystemClock.boot() + TIMEOUT;
    while !condition() {
        assert!(SystemClock.boot() < deadline, "condition not met in time: {what}");
        yield_now().await;
    }
}

/// Puts 1,000 blocks in one call, and gets them twice.
async fn put_and_get_twice(blocks: &Namespace, prefix: &str) {
    let keys: Vec<Key> = (0..1000).map(|number| Key::new(format!("{prefix}-{number}")).unwrap()).collect();
    let items = keys.iter().zip(0..).map(|(key, seed)| PutItem::create(key.clone(), content(seed, 65_536))).collect();
    for result in blocks.put_many(items).await {
        result.unwrap();
    }
    for _ in 0..2 {
        for (value, seed) in blocks.get_many(&keys).await.into_iter().zip(0..) {
            assert!(value.unwrap().unwrap().bytes == content(seed, 65_536));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn large_batches_need_few_calls_and_leased_gets_need_none() {
    let (_clock, fake, client, blocks) = stopped_cluster(2).await;
    put_and_get_twice(&blocks, "first").await;
    let first = client.stats();
    // Two shards, with one slab on two holders each.
    let calls = ["Arm", "Commit", "Resolve"].map(|call| first.control_calls[call]);
    assert_eq!((fake.grants().len(), calls, first.cache_hits), (2, [4, 2, 2], 1000), "{first:?}");

    // Operations grow as the first ones complete, in an order that varies. By now they have their full size.
    put_and_get_twice(&blocks, "second").await;
    let both = client.stats();
    assert_eq!((both.fabric_failures, both.retries), (0, 0));
    let operations = (both.fabric_writes - first.fabric_writes, both.fabric_reads - first.fabric_reads);
    assert_eq!(operations, (66, 252), "adjacent frames are coalesced: {both:?}");
}

#[tokio::test(start_paused = true)]
async fn readers_of_one_region_share_a_record_lookup() {
    const READERS: u64 = 32;
    let (_clock, fake, client, blocks) = stopped_cluster(1).await;
    for number in 0..READERS {
        blocks.put(number.to_string(), content(number, 3_000)).await.unwrap();
        blocks.get(number.to_string()).await.unwrap();
    }
    fake.rotate(0);
    // A late read with the old key would tear down the connection of those with the new one.
    let gate = fake.cluster.record_gate.lock().await;
    let read = |number: u64| {
        let blocks = blocks.clone();
        tokio::spawn(async move { blocks.get(number.to_string()).await.unwrap().unwrap().bytes })
    };
    let readers: Vec<_> = (0..READERS).map(read).collect();
    until("all reads have failed", || client.stats().fabric_failures >= READERS).await;
    drop(gate);
    for (reader, number) in readers.into_iter().zip(0..) {
        assert!(reader.await.unwrap() == content(number, 3_000));
    }
    assert_eq!(client.stats().control_calls["RegionRecord"], 1);
}

#[tokio::test(start_paused = true)]
async fn a_damaged_copy_is_reported_and_its_key_is_resolved_again() {
    let (_clock, fake, _client, blocks) = stopped_cluster(2).await;
    blocks.put("key", content(1, 3000)).await.unwrap();
    fake.damage("key", 0);
    // Each client picks its preferred copy at random.
    let (reader, theirs) = loop {
        let reader = fake.connect(timeless()).await;
        let theirs = reader.namespace("kv").await.unwrap().cached();
        assert!(theirs.get("key").await.unwrap().unwrap().bytes == content(1, 3000));
        if reader.stats().damaged_copies > 0 {
            break (reader, theirs);
        }
    };
    until("the damage is reported", || reader.stats().dropped_copies > 0).await;
    assert_eq!((reader.stats().dropped_copies, fake.reports()), (1, vec![(0, "key".into())]));
    let calls = reader.stats().control_calls["Resolve"];
    assert!(theirs.get("key").await.unwrap().is_some());
    assert_eq!(reader.stats().control_calls["Resolve"], calls + 1, "the cached descriptor was dropped");
}
