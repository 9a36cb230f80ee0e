//! Read key rotation under read load (*Epochs are monotonic*, *No wrong value*).

use quarry_client::{Buffers, Client, Namespace, PutItem};
use quarry_tests::{
    Seed, TestCluster,
    cluster::{create_namespace, small},
    rounds::slow_rounds,
    seed::pattern,
    soon,
};
use quarry_wire::{
    ids::{NodeId, RegionEpoch, RegionId, RegionIndex},
    key::Key,
};
use std::{
    path::Path,
    process::Stdio,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};
use tokio::{process::Command, task::JoinHandle};

const ROTATIONS: usize = 20;
const QUICK_ROTATIONS: usize = 4;
const REGIONS: usize = 8;
const VALUES: usize = 100;
const BYTES: usize = 8_000;
/// Rounds that every reader does after each rotation, and values in each.
const GETS: usize = 1;
const WIDTH: usize = 8;

fn key(index: usize) -> Key {
    Key::new(format!("key-{index}")).unwrap()
}

#[derive(Clone, Copy, Debug)]
enum ReadApi {
    Get,
    GetMany,
    GetInto,
    GetIntoMany,
}

/// A task that reads in a loop through one API. Every get must succeed.
struct Reader {
    rounds: Arc<AtomicUsize>,
    stop: Arc<AtomicBool>,
    task: JoinHandle<()>,
}

impl Reader {
    fn start(client: &Client, blocks: Namespace, api: ReadApi, values: &Arc<Vec<Vec<u8>>>) -> Self {
        let (rounds, stop): (Arc<AtomicUsize>, Arc<AtomicBool>) = Default::default();
        let (count, end) = (Arc::clone(&rounds), Arc::clone(&stop));
        let (buffers, values) = (client.buffers(4 << 20).unwrap(), Arc::clone(values));
        let task = tokio::spawn(async move {
            let mut seed = Seed::draw();
            while !end.load(Ordering::Relaxed) {
                let indexes: Vec<usize> = (0..WIDTH).map(|_| seed.below(VALUES)).collect();
                read(&blocks, &buffers, api, &indexes, &values).await;
                count.fetch_add(1, Ordering::Relaxed);
            }
        });
        Self { rounds, stop, task }
    }

    async fn wait_for_more(&self, rounds: usize) {
        let from = self.rounds.load(Ordering::Relaxed);
        soon("the reader makes progress", async || {
            assert!(!self.task.is_finished(), "a reader has ended");
            // Wait for one extra, because the first may already be in flight.
            (self.rounds.load(Ordering::Relaxed) > from + rounds).then_some(())
        })
        .await;
    }

    async fn end(self) {
        self.stop.store(true, Ordering::Relaxed);
        self.task.await.unwrap();
    }
}

async fn read(blocks: &Namespace, buffers: &Buffers, api: ReadApi, indexes: &[usize], values: &[Vec<u8>]) {
    let verify = |index: usize, bytes: &[u8]| assert!(bytes == values[index], "key-{index} is changed");
    match api {
        ReadApi::Get => {
            for index in indexes {
                let value = blocks.get(key(*index).as_bytes()).await;
                verify(*index, &value.unwrap_or_else(|error| panic!("get of key-{index}: {error}")).unwrap().bytes);
            }
        }
        ReadApi::GetMany => {
            let keys: Vec<Key> = indexes.iter().map(|index| key(*index)).collect();
            for (index, value) in indexes.iter().zip(blocks.get_many(&keys).await) {
                verify(
                    *index,
                    &value.unwrap_or_else(|error| panic!("get_many of key-{index}: {error}")).unwrap().bytes,
                );
            }
        }
        ReadApi::GetInto => {
            for index in indexes {
                let buffer = buffers.take(BYTES).await.unwrap();
                let (mut buffer, got) = blocks.get_into(key(*index).as_bytes(), buffer).await;
                let got = got.unwrap_or_else(|error| panic!("get_into of key-{index}: {error}")).unwrap();
                verify(*index, &buffer.bytes()[..got.len]);
            }
        }
        ReadApi::GetIntoMany => {
            let mut items = Vec::new();
            for index in indexes {
                items.push((key(*index), buffers.take(BYTES).await.unwrap()));
            }
            for (index, (mut buffer, got)) in indexes.iter().zip(blocks.get_into_many(items).await) {
                let got = got.unwrap_or_else(|error| panic!("get_into_many of key-{index}: {error}")).unwrap();
                verify(*index, &buffer.bytes()[..got.len]);
            }
        }
    }
}

/// Runs `raft-admin`, asserts success and returns its JSON output.
async fn raft_admin(cluster: &Path, args: &[&str]) -> serde_json::Value {
    let tool = quarry_local::built_binary().unwrap().with_file_name("raft-admin");
    let mut command = Command::new(tool);
    command.args(args).args(["-o", "json", "--timeout", "20s", "--cluster"]).arg(cluster);
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await.unwrap();
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

/// The data node closes an epoch's read endpoint before it signs the next record (`datanode/src/memory/holdings.rs`). A client
/// whose read is refused fetches the new key (`client/src/read/fetch/records.rs`).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rotations_fail_no_get_and_invalidate_the_old_read_key() {
    // The values fill several regions, whose readers share their connections.
    let cluster = TestCluster::start_with(|spec| {
        small(spec, 2, 1 << 20);
        spec.region_bytes = vec![1 << 20; REGIONS];
    })
    .await;
    let client = cluster.client().await;
    let (single, pairs) = (create_namespace(&client, 1, None).await, create_namespace(&client, 2, None).await);
    let values: Arc<Vec<Vec<u8>>> = Arc::new((0..VALUES).map(|index| pattern(index as u64, BYTES)).collect());
    for blocks in [&pairs, &single] {
        let items = (0..VALUES).map(|index| PutItem::create(key(index), values[index].clone())).collect();
        for result in blocks.put_many(items).await {
            result.unwrap();
        }
    }
    let others = [cluster.client().await, cluster.client().await];
    let theirs = others[0].namespace(&single.info().name).await.unwrap().cached();
    let readers = [
        // Single-copy values leave these readers no fallback.
        Reader::start(&client, single.clone(), ReadApi::Get, &values),
        Reader::start(&client, single.clone(), ReadApi::GetIntoMany, &values),
        Reader::start(&others[0], theirs.clone(), ReadApi::GetMany, &values),
        Reader::start(&others[0], theirs.fresh(), ReadApi::GetInto, &values),
        Reader::start(
            &others[1],
            others[1].namespace(&pairs.info().name).await.unwrap().cached(),
            ReadApi::GetMany,
            &values,
        ),
    ];
    for reader in &readers {
        reader.wait_for_more(GETS).await;
    }
    let mut epochs = [1, 1];
    for round in 0..slow_rounds(QUICK_ROTATIONS, ROTATIONS) {
        let node = NodeId(101 + (round % 2) as u64);
        let region = RegionId { node, index: RegionIndex(0) };
        // Use a new endpoint per round: a used one would keep this process's shared fabric thread busy.
        let raw = cluster.raw().await;
        let old = raw.record(region).await;
        assert_eq!(raw.read(&old, 0, 4096).await.unwrap().len(), 4096);
        let report =
            raft_admin(&cluster.cluster_file(), &["region", "rotate", &node.0.to_string(), "--why", "abuse"]).await;
        // The old key must fail as soon as the command returns.
        let late = raw.read(&old, 0, 4096).await;
        assert!(late.is_err(), "round {round}: the key of epoch {} still reads", old.epoch);
        epochs[round % 2] += 1;
        assert_eq!(report["regions"][0]["epoch"], epochs[round % 2]);
        let new = raw.record(region).await;
        assert_eq!((new.incarnation, new.epoch), (old.incarnation, RegionEpoch(old.epoch.0 + 1)));
        assert!(new.read_key != old.read_key);
        for reader in &readers {
            reader.wait_for_more(GETS).await;
        }
    }
    let listed = raft_admin(&cluster.cluster_file(), &["region", "list"]).await;
    let listed: Vec<u64> = (0..2).map(|row| listed["regions"][row * REGIONS]["epoch"].as_u64().unwrap()).collect();
    assert_eq!(listed, epochs);
    for reader in readers {
        reader.end().await;
    }
    // Puts and gets still work after the rotations.
    let version = single.put("after", pattern(7, BYTES)).await.unwrap();
    let value = theirs.get("after").await.unwrap().unwrap();
    assert!(value.version == version && value.bytes == pattern(7, BYTES));
    for client in others.into_iter().chain([client]) {
        assert_eq!(client.stats().damaged_copies, 0);
        client.close().await.unwrap();
    }
}
