//! Block clients with `lease_hits`: what a hit costs, what it survives, and what a lapse does.
//!
//! The engine's clock moves only when a test says so. Its leases thus end at a chosen moment on any machine.

use crate::blocks::{PARTS, cache, connect, engine, hits, keys, load, store};
use quarry_admin::scrape::Scrape;
use quarry_client::{
    CallError, Clock, GetError, Options,
    blocks::{BlockClient, BlockError, BlockKey, BlockOptions, Group},
};
use quarry_tests::{
    Signal, TestCluster,
    cluster::{SHARD, shared, small},
    limited,
    seed::pattern,
    soon, tools,
    wait::TIMEOUT,
};
use quarry_wire::manifest::Manifest;
use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

#[derive(Debug, Default)]
struct ManualClock {
    seconds: AtomicU64,
}

impl Clock for ManualClock {
    fn wall_ms(&self) -> u64 {
        1
    }

    fn boot(&self) -> Duration {
        Duration::from_secs(self.seconds.load(Ordering::SeqCst))
    }
}

struct Engine {
    blocks: BlockClient,
    clock: Arc<ManualClock>,
}

impl Engine {
    async fn start(cluster: &TestCluster, namespace: &str) -> Self {
        let clock = Arc::<ManualClock>::default();
        let mut options = BlockOptions::new(namespace);
        options.lease_hits = true;
        options.budget = TIMEOUT;
        options.lock_ttl = 10 * TIMEOUT;
        options.client = Options { timeout: TIMEOUT, clock: Arc::clone(&clock) as _, ..options.client };
        let blocks = BlockClient::connect(limited::cluster_for(cluster, &[namespace]), options).await.unwrap();
        Self { blocks, clock }
    }

    fn calls(&self) -> u64 {
        let calls = self.blocks.client().unwrap().stats().control_calls;
        calls.iter().filter(|(method, _)| method.starts_with("Lookup")).map(|(_, count)| count).sum()
    }

    /// Locks `numbers` by exactly this many `calls`. A lookup that a stall has delayed by a second makes more, and pins.
    async fn lease(&self, numbers: Range<u64>, calls: u64) {
        let prompt = keys(numbers);
        soon(format!("a lookup takes {calls} calls"), async || {
            let before = self.calls();
            assert_eq!(hits(&self.blocks.lookup(&prompt, Some(group())).await), prompt.len());
            if self.calls() - before == calls {
                return Some(());
            }
            self.blocks.unlock(&prompt);
            None
        })
        .await;
    }

    fn end_leases(&self) {
        self.clock.seconds.fetch_add(2, Ordering::SeqCst);
    }
}

fn group() -> Group {
    Group::new("model")
}

/// Runs `work` while the test's runtime stands still, so that its engines pin nothing meanwhile.
fn before_the_pin(work: impl AsyncFnOnce() + Send) {
    thread::scope(|scope| {
        scope.spawn(|| tokio::runtime::Runtime::new().unwrap().block_on(work()));
    });
}

async fn wait_for_pins(cluster: &TestCluster, pins: f64) {
    soon("the leader has the pins", async || {
        let leader = cluster.admin_address(cluster.leader(SHARD, TIMEOUT).await.unwrap()).await;
        (Scrape::of(&leader, TIMEOUT).await.unwrap().sum("quarry_meta_pins", &[]) == pins).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_hit_takes_one_call_or_two_per_leader_and_neither_reads_nor_pins() {
    for (shards, calls) in [(1, 1), (8, 2)] {
        let cluster = TestCluster::start_with(|spec| {
            small(spec, 1, 256 << 20);
            spec.raft.shards = shards;
        })
        .await;
        let (writer, name) = engine(&cluster).await;
        store(&writer, 0..48, PARTS, Some(group())).await;
        let reader = Engine::start(&cluster, &name).await;
        let applied = async || cluster.status(cluster.metas()[0]).await.unwrap().groups[1].applied;
        let before = applied().await;
        for _ in 0..200 {
            reader.lease(0..48, calls).await;
            reader.blocks.unlock(&keys(0..48));
        }
        // The shard's own ticks and seals add a few entries.
        let entries = applied().await - before;
        assert!(entries < 50, "{entries} entries for 200 hits");
        assert_eq!(reader.blocks.client().unwrap().stats().fabric_reads, 0);
        assert_eq!(hits(&load(&reader.blocks, 0..48, PARTS, Some(group())).await), 48);
    }
}

#[tokio::test]
async fn a_leased_hit_is_not_read_once_its_signer_is_revoked() {
    let cluster = TestCluster::start_small(1, 64 << 20).await;
    let (writer, name) = engine(&cluster).await;
    store(&writer, 0..2, PARTS, Some(group())).await;
    let listed = cluster.raft_admin(&["certificate", "list"]).await.expect_success();
    let holder = listed["certificates"].as_array().unwrap().iter().find(|it| it["role"] == "datanode").unwrap();
    let [root, list] = ["root.key", "revoked.toml"].map(|file| cluster.dir().join(file).display().to_string());
    let serial = holder["serial"].to_string();
    assert!(tools::run("quarry", &["keys", "revoke", "--root", &root, "--list", &list, &serial]).await.succeeded());

    let reader = Engine::start(&cluster, &name).await;
    // This load makes the client remember the signature as valid.
    assert_eq!(hits(&load(&reader.blocks, 0..2, PARTS, Some(group())).await), 2);
    reader.lease(0..1, 1).await;
    before_the_pin(async || assert!(cluster.raft_admin(&["revocation", "apply", &list]).await.succeeded()));
    assert_eq!(reader.blocks.lookup(&keys(1..2), Some(group())).await.ok, [false]);
    let loaded = load(&reader.blocks, 0..1, PARTS, Some(group())).await;
    let is_untrusted = matches!(loaded.error, Some(BlockError::Get(GetError::Call(CallError::Untrusted { .. }))));
    assert!(loaded.ok == [false] && is_untrusted, "{loaded:?}");
}

#[tokio::test]
async fn a_hit_survives_a_clear_and_the_death_of_its_leader_within_its_lease_and_once_it_is_pinned() {
    let mut cluster = TestCluster::start().await;
    let (writer, name) = engine(&cluster).await;
    store(&writer, 0..4, PARTS, Some(group())).await;
    let reader = Engine::start(&cluster, &name).await;
    reader.lease(0..2, 1).await;
    wait_for_pins(&cluster, 1.0).await;
    // This lookup must not replace the pin of the first two blocks by a lease.
    reader.lease(0..4, 1).await;
    before_the_pin(async || connect(&cluster, &name).await.unwrap().clear(group()).await.unwrap());
    let leader = cluster.leader(SHARD, TIMEOUT).await.unwrap();
    cluster.kill(leader, Signal::KILL).await.unwrap();
    store(&writer, 4..8, PARTS, Some(group())).await;
    assert_eq!(load(&reader.blocks, 0..2, PARTS, Some(group())).await.ok, [true, true]);
    reader.end_leases();
    assert_eq!(load(&reader.blocks, 0..4, PARTS, Some(group())).await.ok, [true, true, false, false]);

    reader.lease(4..8, 1).await;
    before_the_pin(async || connect(&cluster, &name).await.unwrap().clear(group()).await.unwrap());
    let leader = cluster.leader(SHARD, TIMEOUT).await.unwrap();
    cluster.kill(leader, Signal::KILL).await.unwrap();
    assert_eq!(hits(&load(&reader.blocks, 4..8, PARTS, Some(group())).await), 4);
}

#[tokio::test]
async fn a_pinned_hit_stays_pinned_if_its_block_is_stored_and_found_again() {
    let cluster = TestCluster::start_small(1, 64 << 20).await;
    let (writer, name) = engine(&cluster).await;
    store(&writer, 0..1, PARTS, Some(group())).await;
    let reader = Engine::start(&cluster, &name).await;
    reader.lease(0..1, 1).await;
    wait_for_pins(&cluster, 1.0).await;
    writer.clear(group()).await.unwrap();
    store(&writer, 0..1, PARTS, Some(group())).await;
    assert_eq!(reader.blocks.lookup(&keys(0..1), Some(group())).await.ok, [true]);
    before_the_pin(async || connect(&cluster, &name).await.unwrap().clear(group()).await.unwrap());
    reader.end_leases();
    assert_eq!(load(&reader.blocks, 0..1, PARTS, Some(group())).await.ok, [true]);
}

#[tokio::test]
async fn an_unlocked_hit_is_pinned_for_its_waiting_load_and_survives_eviction() {
    let cluster = cache(1, 64 << 20).await;
    let (writer, name) = engine(&cluster).await;
    store(&writer, 0..1, &[1_000_000], Some(group())).await;
    let reader = Engine::start(&cluster, &name).await;
    reader.lease(0..1, 1).await;
    let waiting = reader.blocks.load(&keys(0..1), Some(group()));
    reader.blocks.unlock(&keys(0..1));
    wait_for_pins(&cluster, 1.0).await;
    writer.clear(group()).await.unwrap();
    for first in (8..136).step_by(8) {
        store(&writer, first..first + 8, &[1_000_000], None).await;
    }
    reader.end_leases();
    let memory = reader.blocks.client().unwrap().buffers(2 << 20).unwrap();
    let (mut buffers, loaded) = waiting.read_into(vec![vec![memory.try_take(1_000_000).unwrap()]]).await;
    assert!(loaded.ok[0] && *buffers[0][0].bytes() == pattern(0, 1_000_000), "{loaded:?}");
    wait_for_pins(&cluster, 0.0).await;
}

#[tokio::test]
async fn after_a_lapse_a_block_loads_if_it_still_exists_and_never_from_another_writer() {
    let cluster = shared().await;
    let (writer, name) = engine(&cluster).await;
    store(&writer, 0..2, PARTS, Some(group())).await;
    let reader = Engine::start(&cluster, &name).await;
    reader.lease(0..2, 1).await;
    before_the_pin(async || {
        let other = connect(&cluster, &name).await.unwrap();
        let values = other.client().unwrap().namespace(&name).await.unwrap();
        let block = BlockKey::in_group(group(), 1_u64.to_le_bytes());
        let manifest = Manifest::decode(&values.get(block.head()).await.unwrap().unwrap().bytes).unwrap();
        values.delete(manifest.part_keys().last().unwrap()).await.unwrap();
        let buffers = PARTS.iter().map(|length| vec![0; *length].into()).collect();
        assert_eq!(other.store(vec![(block, buffers)], Some(group())).await.ok, [true]);
    });
    reader.end_leases();
    let loaded = load(&reader.blocks, 0..2, PARTS, Some(group())).await;
    assert!(loaded.ok == [true, false] && matches!(loaded.error, Some(BlockError::Lapsed)), "{loaded:?}");
    assert_eq!(reader.blocks.stats().lapsed, 1);
    assert!(reader.blocks.outage().is_none());
}
