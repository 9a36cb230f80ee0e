//! Repeated restarts of a data node under read load (*No wrong value*, *Epochs are monotonic*).

use quarry_client::{Namespace, PutItem};
use quarry_tests::{Member, Seed, Signal, TestCluster, rounds::slow_rounds, seed::pattern, soon, wait::TIMEOUT};
use quarry_wire::{
    ids::{RegionId, RegionIndex},
    key::Key,
};
use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicUsize, Ordering},
};
use tokio::task::JoinHandle;

const RESTARTS: usize = 20;
const QUICK_RESTARTS: usize = 4;
const VALUES: usize = 200;
const BYTES: usize = 30_000;
const RESTARTED: Member = Member::Data(101);
/// Gets that every reader does while the node is down, and again once it is back.
const GETS: usize = 3;

fn key(index: usize) -> Key {
    Key::new(format!("key-{index}")).unwrap()
}

fn payload(index: usize) -> Vec<u8> {
    pattern(index as u64, BYTES)
}

/// A task that reads random values in a loop. Every value always has a live copy, so every read must succeed.
struct Reader {
    gets: Arc<AtomicUsize>,
    stop: Arc<AtomicBool>,
    task: JoinHandle<()>,
}

impl Reader {
    fn start(blocks: Namespace, batch: usize) -> Self {
        let (gets, stop): (Arc<AtomicUsize>, Arc<AtomicBool>) = Default::default();
        let (count, end) = (Arc::clone(&gets), Arc::clone(&stop));
        let task = tokio::spawn(async move {
            let mut seed = Seed::draw();
            while !end.load(Ordering::Relaxed) {
                let indexes: Vec<usize> = (0..batch).map(|_| seed.below(VALUES)).collect();
                let keys: Vec<Key> = indexes.iter().map(|index| key(*index)).collect();
                for (index, result) in indexes.iter().zip(blocks.get_many(&keys).await) {
                    let value = result.unwrap_or_else(|error| panic!("key-{index} has a live copy: {error}"));
                    let value = value.unwrap_or_else(|| panic!("key-{index} is gone"));
                    assert!(value.bytes == payload(*index), "key-{index} has wrong contents");
                }
                count.fetch_add(1, Ordering::Relaxed);
            }
        });
        Self { gets, stop, task }
    }

    /// Waits for `gets` gets that start after this call.
    async fn wait_for_more(&self, gets: usize) {
        let from = self.gets.load(Ordering::Relaxed);
        soon("the reader makes progress", async || {
            assert!(!self.task.is_finished(), "a reader has ended");
            // Wait for one extra, because the first may already be in flight.
            (self.gets.load(Ordering::Relaxed) > from + gets).then_some(())
        })
        .await;
    }

    async fn end(self) {
        self.stop.store(true, Ordering::Relaxed);
        self.task.await.unwrap();
    }
}

/// A restarted region has a new incarnation and new keys (`meta/state/src/directory/regions.rs`,
/// `datanode/src/membership/regions.rs`).
/// Readers skip unreachable and invalid copies (`client/src/read/fetch/plan.rs`).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_node_restarts_fail_no_read_of_a_value_with_a_live_copy() {
    let mut cluster = TestCluster::start_small(2, 128 << 20).await;
    let (client, blocks) = cluster.namespace().await;
    let items = (0..VALUES).map(|index| PutItem::create(key(index), payload(index))).collect();
    for result in blocks.put_many(items).await {
        result.unwrap();
    }
    let cached = cluster.client().await;
    let fresh = cluster.client().await;
    let name = &blocks.info().name;
    let readers = [
        Reader::start(cached.namespace(name).await.unwrap().cached(), 1),
        Reader::start(cached.namespace(name).await.unwrap().cached(), 64),
        Reader::start(fresh.namespace(name).await.unwrap().fresh(), 8),
    ];
    let raw = cluster.raw().await;
    let region = RegionId { node: RESTARTED.node(), index: RegionIndex(0) };
    let mut incarnation = raw.record(region).await.incarnation;
    for round in 0..slow_rounds(QUICK_RESTARTS, RESTARTS) {
        // Alternate between a crash and a graceful shutdown.
        let signal = if round % 2 == 0 { Signal::KILL } else { Signal::TERM };
        cluster.kill(RESTARTED, signal).await.unwrap();
        for reader in &readers {
            reader.wait_for_more(GETS).await;
        }
        cluster.restart(RESTARTED).unwrap();
        cluster.wait_ready(TIMEOUT).await.unwrap();
        incarnation = soon("the region has a new incarnation", async || {
            let now = raw.record(region).await.incarnation;
            assert!(now >= incarnation, "{incarnation:?}, then {now:?}: the incarnation went backwards");
            (now > incarnation).then_some(now)
        })
        .await;
        // The restarted node receives new copies.
        let key = format!("after-{round}");
        let bytes = pattern(round as u64, BYTES);
        let version = soon("writes with two copies succeed", async || blocks.put(&key, bytes.clone()).await.ok()).await;
        let copies = raw.copies(blocks.info().id, &key).await;
        let own = copies.iter().find(|copy| copy.region == region).unwrap_or_else(|| panic!("{key}: {copies:?}"));
        assert_eq!((copies.len(), own.incarnation), (2, incarnation));
        let value = blocks.get(&key).await.unwrap().unwrap();
        assert!(value.version == version && value.bytes == bytes);
        for reader in &readers {
            reader.wait_for_more(GETS).await;
        }
    }
    for reader in readers {
        reader.end().await;
    }
    let stats = [cached.stats(), fresh.stats()];
    assert!(stats.iter().all(|stats| stats.damaged_copies == 0), "memory of another incarnation was read: {stats:?}");
    client.close().await.unwrap();
}
