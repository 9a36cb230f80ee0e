//! Counts a client's steady-state allocations. The count is process-wide, so the fake cluster runs in a child process.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]
#![expect(clippy::print_stdout, reason = "prints the child's cluster URL and the measured counts")]

#[path = "../client/fake_cluster.rs"]
#[expect(dead_code, reason = "only the client suite injects faults")]
mod fake_cluster;

use fake_cluster::FakeCluster;
use quarry_client::{Buffer, Client, Cluster, Key, Namespace, NamespaceSpec, Options, PutItem, PutMode};
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};
use std::{
    alloc::System,
    io::{BufRead as _, BufReader, Lines, Read as _},
    process::{Child, ChildStdout, Command, Stdio},
};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

const BLOCK_BYTES: usize = 4096;
/// Measured rounds, after the same number of warm-up rounds.
const ROUNDS: usize = 50;
/// Allowed allocations per call, in addition to those per block.
const PER_CALL_MAX: f64 = 48.0;

/// Not a test: the child process runs this until its stdin closes.
#[test]
#[ignore = "started by the tests of this suite"]
fn serve_fake_cluster() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let fake = runtime.block_on(FakeCluster::start(1));
    println!("\ncluster {}", fake.cluster());
    std::io::stdin().read_to_end(&mut Vec::new()).unwrap();
}

/// The child process with the fake cluster. It exits when its stdin closes, so it cannot outlive this process.
struct ClusterProcess {
    child: Child,
    /// Kept open so that the child's final output does not hit a broken pipe.
    _stdout: Lines<BufReader<ChildStdout>>,
}

impl ClusterProcess {
    fn start() -> (Self, Cluster) {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "serve_fake_cluster", "--ignored", "--nocapture"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut stdout = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut lines = stdout.by_ref().map_while(Result::ok);
        let cluster = lines.find_map(|line| line.strip_prefix("cluster ")?.parse().ok());
        (Self { child, _stdout: stdout }, cluster.expect("the child prints its cluster URL"))
    }
}

impl Drop for ClusterProcess {
    fn drop(&mut self) {
        drop(self.child.stdin.take());
        self.child.wait().unwrap();
    }
}

async fn namespace(cluster: Cluster) -> (Client, Namespace) {
    let client = Client::connect(cluster, Options::default()).await.unwrap();
    let spec = NamespaceSpec { copies: 1, ..NamespaceSpec::cache("kv") };
    let blocks = client.create_namespace(spec).await.unwrap().cached();
    (client, blocks)
}

/// The median allocations per round after warm-up. The median excludes rounds that renew leases.
async fn allocations(mut round: impl AsyncFnMut()) -> f64 {
    let mut counts = Vec::with_capacity(2 * ROUNDS);
    for _ in 0..2 * ROUNDS {
        let region = Region::new(ALLOCATOR);
        round().await;
        let counted = region.change();
        counts.push(u32::try_from(counted.allocations + counted.reallocations).unwrap());
    }
    let counts = &mut counts[ROUNDS..];
    counts.sort_unstable();
    f64::from(counts[ROUNDS / 2])
}

/// Checks the allocations per block and per call, given the counts for 100 and 200 blocks.
fn assert_allocations(what: &str, of_100: f64, of_200: f64, per_block_max: f64) {
    let per_block = (of_200 - of_100) / 100.0;
    let per_call = of_100 - 100.0 * per_block;
    println!("{what}: {per_block:.3} allocations per block, {per_call:.1} per call");
    assert!(per_block <= per_block_max + 0.02, "{what}: {per_block} allocations per block");
    assert!(per_call <= PER_CALL_MAX, "{what}: {per_call} allocations per call");
}

/// Checks the allocations of a put of 100 blocks, including its commit.
fn assert_writing_allocations(what: &str, of_100: f64) {
    println!("{what}: {of_100} allocations for 100 blocks");
    assert!(of_100 <= 100.0, "{what}: {of_100} allocations for 100 blocks");
}

// A single test, because concurrent tests would count each other's allocations.
#[tokio::test(flavor = "multi_thread")]
async fn a_block_costs_one_allocation_at_most_and_none_if_read_into_a_buffer() {
    let (_process, cluster) = ClusterProcess::start();
    let (client, blocks) = namespace(cluster).await;
    let keys: Vec<Key> = (0..200).map(|number| Key::new(format!("{{tag}}block-{number}")).unwrap()).collect();
    let items = keys.iter().map(|key| PutItem::create(key.clone(), vec![7; BLOCK_BYTES])).collect();
    assert!(blocks.put_many(items).await.iter().all(Result::is_ok));

    let get_many = async |count: usize| {
        allocations(async || {
            let values = blocks.get_many(&keys[..count]).await;
            assert!(values.iter().all(|value| value.as_ref().unwrap().as_ref().unwrap().bytes.len() == BLOCK_BYTES));
        })
        .await
    };
    let (of_100, of_200) = (get_many(100).await, get_many(200).await);
    assert_allocations("get_many", of_100, of_200, 1.0);

    // A larger block goes to pooled memory.
    blocks.put("{tag}large", vec![7; 64 << 10]).await.unwrap();
    let mut heap_bytes = usize::MAX;
    for _ in 0..ROUNDS {
        let region = Region::new(ALLOCATOR);
        assert_eq!(blocks.get("{tag}large").await.unwrap().unwrap().bytes.len(), 64 << 10);
        heap_bytes = heap_bytes.min(region.change().bytes_allocated);
    }
    assert!(heap_bytes < 16 << 10, "a get of 64 KiB allocated {heap_bytes} bytes");

    let buffers = client.buffers(200 * BLOCK_BYTES).unwrap();
    let get_into_many = async |count: usize| {
        let mut items: Vec<(Key, Buffer)> = Vec::new();
        for key in &keys[..count] {
            items.push((key.clone(), buffers.take(BLOCK_BYTES).await.unwrap()));
        }
        let mut held = Some(items);
        allocations(async || {
            let results = blocks.get_into_many(held.take().unwrap()).await;
            let back = results.into_iter().zip(&keys).map(|((buffer, result), key)| {
                assert_eq!(result.unwrap().unwrap().len, BLOCK_BYTES);
                (key.clone(), buffer)
            });
            held = Some(back.collect());
        })
        .await
    };
    let (of_100, of_200) = (get_into_many(100).await, get_into_many(200).await);
    assert_allocations("get_into_many", of_100, of_200, 0.0);

    let mut written = 0;
    let mut fresh_keys = || {
        written += 1;
        (0..100).map(|number| Key::new(format!("{{tag}}put-{written}-{number}")).unwrap()).collect::<Vec<Key>>()
    };
    let payload = bytes::Bytes::from(vec![7; BLOCK_BYTES]);
    // Build keys and items up front, so that the caller's allocations are not counted.
    let mut batches: Vec<Vec<PutItem>> = (0..2 * ROUNDS)
        .map(|_| fresh_keys().into_iter().map(|key| PutItem::create(key, payload.clone())).collect())
        .collect();
    let of_100 = allocations(async || {
        let results = blocks.put_many(batches.pop().unwrap()).await;
        assert!(results.iter().all(Result::is_ok));
    });
    assert_writing_allocations("put_many", of_100.await);
    let mut batches: Vec<Vec<(Key, usize)>> =
        (0..2 * ROUNDS).map(|_| fresh_keys().into_iter().map(|key| (key, BLOCK_BYTES)).collect()).collect();
    let of_100 = allocations(async || {
        let mut frames = blocks.reserve_many(&batches.pop().unwrap()).await.unwrap();
        for index in 0..frames.len() {
            frames.payload_mut(index).fill(7);
        }
        let results = frames.put(PutMode::Create).await;
        assert!(results.iter().all(Result::is_ok));
    });
    assert_writing_allocations("reserve_many", of_100.await);
    client.close().await.unwrap();
}
