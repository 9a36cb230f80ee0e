//! The local path on a real cluster. `tools/test --long local` runs the other suites on it.

use futures::FutureExt as _;
use quarry_client::{Client, Cluster, GetError, Key, LocalPath, Namespace, PutItem, with_deadline};
use quarry_tests::{
    Member, Signal, TestCluster,
    cluster::{create_namespace, small},
    limited,
    seed::pattern,
    soon,
    wait::TIMEOUT,
};
use quarry_wire::certificate::Role;
use std::{
    cell::Cell,
    collections::BTreeSet,
    fs,
    os::unix::fs::{FileExt as _, MetadataExt as _},
    time::Duration,
};
use tokio::time::{Instant, sleep};

const NODE: Member = Member::Data(101);
const LARGE: usize = 3 << 20;

/// A cluster with one data node, and a client that has opened the local path to it.
struct Rig {
    cluster: TestCluster,
    client: Client,
    values: Namespace,
    seeds: Cell<u64>,
}

/// A mapping of shared memory in some process.
struct Mapping {
    start: u64,
    end: u64,
    inode: String,
}

impl Rig {
    async fn start(region_bytes: u64) -> Self {
        let cluster = TestCluster::start_with(|spec| {
            small(spec, 1, region_bytes);
            spec.plaintext = false;
        });
        let cluster = cluster.await;
        let (client, outcome) = connect(Cluster::from_file(cluster.cluster_file()).unwrap(), LocalPath::Auto).await;
        assert_eq!(outcome, Ok(()));
        let values = create_namespace(&client, 1, None).await;
        let rig = Self { cluster, client, values, seeds: Cell::new(1000) };
        rig.await_path("the client maps the node's memory").await;
        rig
    }

    async fn await_path(&self, what: &str) {
        let is_local = async || {
            let seed = self.seeds.replace(self.seeds.get() + 1);
            (round_trip(&self.client, &self.values, seed, LARGE / 16).await == 2).then_some(())
        };
        soon(what, is_local).await;
    }

    fn node_mappings(&self) -> Vec<Mapping> {
        mappings(self.cluster.pid(NODE).unwrap(), "rw-s")
    }
}

fn mappings(pid: u32, access: &str) -> Vec<Mapping> {
    let parse = |line: &str| {
        let fields = Vec::from_iter(line.split_whitespace());
        let (start, end) = fields[0].split_once('-')?;
        let [start, end] = [start, end].map(|address| u64::from_str_radix(address, 16).unwrap());
        (fields[1] == access && line.contains("memfd:quarry")).then_some(Mapping {
            start,
            end,
            inode: fields[4].into(),
        })
    };
    fs::read_to_string(format!("/proc/{pid}/maps")).unwrap().lines().filter_map(parse).collect()
}

/// Whether this process keeps any of a node's `memory` allocated, by a mapping or by a descriptor.
fn keeps(memory: &[Mapping]) -> bool {
    let mut inodes = BTreeSet::from_iter(mappings(std::process::id(), "r--s").into_iter().map(|it| it.inode));
    let files = fs::read_dir("/proc/self/fd").unwrap().flatten().map(|entry| entry.path());
    let memfds = files.filter(|path| fs::read_link(path).is_ok_and(|to| to.to_string_lossy().contains("memfd:quarry")));
    inodes.extend(memfds.flat_map(fs::metadata).map(|file| file.ino().to_string()));
    memory.iter().any(|mapping| inodes.contains(&mapping.inode))
}

async fn connect(cluster: Cluster, local_path: LocalPath) -> (Client, Result<(), String>) {
    let client = Client::builder(cluster).local_path(local_path).connect().await.unwrap();
    let [probe] = &client.probe_local_paths().await.unwrap()[..] else { panic!("the cluster has one data node") };
    (client.clone(), probe.outcome.clone())
}

/// Puts a value of `bytes` and reads it back. Returns how many times its size took the local path.
async fn round_trip(client: &Client, values: &Namespace, seed: u64, bytes: usize) -> u64 {
    let (before, key, contents) = (client.local_bytes(), format!("key-{seed}"), pattern(seed, bytes));
    values.put(key.as_str(), contents.clone()).await.unwrap();
    assert!(values.get(key.as_str()).await.unwrap().unwrap().bytes == contents);
    (client.local_bytes() - before) / bytes as u64
}

fn keys(count: usize) -> Vec<Key> {
    (0..count).map(|number| Key::new(format!("batch-{number}")).unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_large_transfers_of_clients_that_may_read_everything_take_the_local_path() {
    let Rig { cluster, client, values, .. } = Rig::start(256 << 20).await;
    assert_eq!(round_trip(&client, &values, 1, LARGE).await, 2);
    assert_eq!(round_trip(&client, &values, 2, 4096).await, 0);

    let name = values.info().name.clone();
    let others = [
        (Cluster::from_file(cluster.cluster_file()).unwrap(), LocalPath::Off, "turned the local path off"),
        (limited::limited_to(&cluster, &[&name]), LocalPath::Always, "is limited"),
    ];
    for (seed, (file, local_path, why)) in (3..).zip(others) {
        let (other, outcome) = connect(file, local_path).await;
        assert!(outcome.as_ref().unwrap_err().contains(why), "{outcome:?}");
        assert_eq!(round_trip(&other, &other.namespace(&name).await.unwrap(), seed, LARGE).await, 0);
    }
    let (_, outcome) = connect(limited::with_role(&cluster, Role::Admin), LocalPath::Always).await;
    assert_eq!(outcome.unwrap_err(), "the client has neither the role reader nor writer");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batches_of_any_sizes_arrive_exactly_from_private_and_shared_memory() {
    let Rig { cluster: _cluster, client, values, .. } = Rig::start(1 << 30).await;
    let sizes = [[0, 1, 5000, 5000, 5000], [70_000; 5], [300_001, 1 << 20, 2 << 20, (2 << 20) + 1, (5 << 20) + 77]];
    let contents = Vec::from_iter((0..).zip(sizes.as_flattened()).map(|(seed, bytes)| pattern(seed, *bytes)));
    let (keys, pool) = (keys(contents.len()), client.shared_buffers(64 << 20).unwrap());
    let item = |(index, (key, contents)): (usize, (&Key, &Vec<u8>))| match pool.try_take(contents.len()) {
        Some(mut buffer) if index.is_multiple_of(2) => {
            buffer.bytes().copy_from_slice(contents);
            PutItem::create(key.clone(), buffer.into_bytes())
        }
        _ => PutItem::create(key.clone(), contents.clone()),
    };
    let (total, before) = (contents.iter().map(|it| it.len() as u64).sum::<u64>(), client.local_bytes());
    let stored = values.put_many(keys.iter().zip(&contents).enumerate().map(item).collect()).await;
    assert!(stored.iter().all(Result::is_ok), "{stored:?}");
    let written = client.local_bytes();
    assert!(written - before > total * 9 / 10);

    for (got, expected) in values.get_many(&keys).await.into_iter().zip(&contents) {
        assert!(got.unwrap().unwrap().bytes == *expected);
    }
    let buffer = |(key, contents): (&Key, &Vec<u8>)| {
        let mut buffer = pool.try_take(contents.len() + 9).unwrap();
        buffer.bytes().fill(7);
        (key.clone(), buffer)
    };
    let results = values.get_into_many(keys.iter().zip(&contents).map(buffer).collect()).await;
    for ((mut buffer, got), expected) in results.into_iter().zip(&contents) {
        assert_eq!(got.unwrap().unwrap().len, expected.len());
        assert!(buffer.bytes().split_at(expected.len()) == (&expected[..], &[7; 9][..]));
    }
    assert!(client.local_bytes() - written >= 2 * total);
    assert_eq!(pool.free_bytes(), pool.capacity());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cancelled_get_has_released_its_buffers() {
    let Rig { cluster: _cluster, client, values, .. } = Rig::start(256 << 20).await;
    let (keys, pool) = (keys(8), client.buffers(8 * LARGE).unwrap());
    let items = keys.iter().map(|key| PutItem::create(key.clone(), pattern(1, LARGE)));
    assert!(values.put_many(items.collect()).await.iter().all(Result::is_ok));
    assert!(values.get_many(&keys).await.iter().all(Result::is_ok));
    for micros in [0, 1000, 3000] {
        let buffers = keys.iter().map(|key| (key.clone(), pool.try_take(LARGE).unwrap()));
        let mut get = Box::pin(values.get_into_many(buffers.collect()));
        if (&mut get).now_or_never().is_none() {
            sleep(Duration::from_micros(micros)).await;
        }
        drop(get);
        assert_eq!(pool.free_bytes(), pool.capacity());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flipped_bit_in_the_nodes_memory_fails_the_get() {
    let rig = Rig::start(128 << 20).await;
    for (seed, bytes) in [(1, 200 << 10), (2, LARGE)] {
        assert_eq!(round_trip(&rig.client, &rig.values, seed, bytes).await, 2);
        let end_of_value = pattern(seed, bytes).split_off(bytes - 32);
        let path = format!("/proc/{}/mem", rig.cluster.pid(NODE).unwrap());
        let memory = fs::File::options().read(true).write(true).open(path).unwrap();
        // Payloads begin at multiples of 32 bytes, and these sizes are such multiples too.
        let mut step = vec![0; 1 << 20];
        let mut starts = rig.node_mappings().into_iter().flat_map(|it| (it.start..it.end).step_by(1 << 20));
        let found = starts.find_map(|start| {
            memory.read_exact_at(&mut step, start).ok()?;
            Some(start + 32 * step.chunks(32).position(|chunk| chunk == end_of_value)? as u64)
        });
        memory.write_all_at(&[end_of_value[0] ^ 1], found.unwrap()).unwrap();
        let before = rig.client.local_bytes();
        let got = rig.values.get(format!("key-{seed}")).await;
        // The holder may have dropped the copy before the client's second attempt.
        assert!(matches!(got, Err(GetError::Corrupt { .. }) | Ok(None)), "{:?}", got.map(|it| it.is_some()));
        assert!(rig.client.local_bytes() - before >= bytes as u64);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_client_lets_go_of_the_nodes_memory_after_a_rotation_or_a_kill_and_maps_it_again() {
    let mut rig = Rig::start(256 << 20).await;
    assert_eq!(round_trip(&rig.client, &rig.values, 1, LARGE).await, 2);
    let memory = rig.node_mappings();
    let is_released = async || (!keeps(&memory)).then_some(());
    assert!(keeps(&memory));

    rig.cluster.raft_admin(&["region", "rotate", "101", "--why", "test"]).await.expect_success();
    soon("the mapping ends with its epoch", is_released).await;
    // The cached descriptor meets a new read key.
    assert!(rig.values.get("key-1").await.unwrap().unwrap().bytes == pattern(1, LARGE));
    rig.await_path("the path opens again after a rotation").await;

    rig.cluster.pause(NODE).await.unwrap();
    let deadline = Instant::now() + Duration::from_millis(300);
    with_deadline(deadline, rig.values.put("late", pattern(2, LARGE / 16))).await.unwrap_err();
    rig.cluster.kill(NODE, Signal::CONT).await.unwrap();
    rig.await_path("the path works again after a timeout").await;

    assert!(keeps(&memory));
    rig.cluster.kill(NODE, Signal::KILL).await.unwrap();
    soon("the client frees the dead node's memory", is_released).await;
    rig.cluster.restart(NODE).unwrap();
    rig.cluster.wait_ready(TIMEOUT).await.unwrap();
    rig.await_path("the path opens again after a restart").await;
}
