//! Repeated leader kills under load.

use crate::history::History;
use quarry_client::{Namespace, PutError, PutMode};
use quarry_models::history::{Reply, Request};
use quarry_tests::{
    Seed, Signal, TestCluster,
    cluster::{DIRECTORY, SHARD},
    rounds::slow_rounds,
    seed::pattern,
    soon,
    wait::TIMEOUT,
};
use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering},
};
use tokio::task::JoinHandle;

const KILLS: usize = 20;
const QUICK_KILLS: usize = 10;
/// Writes that must be acknowledged between two kills.
const BETWEEN: u64 = 10;
/// Number of keys that are replaced continuously.
const HOT: usize = 4;
const BYTES: usize = 700;

/// The payload of an attempt: its number, then a pattern seeded with that number.
fn payload(attempt: u64) -> Vec<u8> {
    let mut bytes = attempt.to_le_bytes().to_vec();
    bytes.extend(pattern(attempt, BYTES));
    bytes
}

/// Verifies a payload and returns its attempt number.
fn attempt_of(bytes: &[u8]) -> u64 {
    let attempt = u64::from_le_bytes(bytes[..8].try_into().unwrap());
    assert!(bytes == payload(attempt), "a value has wrong contents");
    attempt
}

/// The running writers and readers.
struct Workload {
    history: Arc<History>,
    attempts: Arc<AtomicU64>,
    acknowledged: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<()>>,
}

impl Workload {
    /// Starts six clients: two race to create the same keys, two replace the hot keys and two read them.
    async fn start(cluster: &TestCluster, namespace: &str) -> Self {
        let mut work = Self {
            history: Arc::default(),
            attempts: Arc::default(),
            acknowledged: Arc::default(),
            stop: Arc::default(),
            tasks: Vec::new(),
        };
        for worker in 0..6 {
            let blocks = cluster.client().await.namespace(namespace).await.unwrap().cached();
            let recorder = Recorder {
                blocks,
                history: Arc::clone(&work.history),
                attempts: Arc::clone(&work.attempts),
                acknowledged: Arc::clone(&work.acknowledged),
            };
            let stop = Arc::clone(&work.stop);
            work.tasks.push(tokio::spawn(async move {
                let mut seed = Seed::draw();
                let mut next = 0;
                while !stop.load(Ordering::Relaxed) {
                    match worker {
                        0 | 1 => {
                            recorder.write(&format!("once-{next}"), PutMode::Create).await;
                            next += 1;
                        }
                        2 | 3 => recorder.write(&format!("hot-{}", seed.below(HOT)), PutMode::Replace).await,
                        _ => recorder.read(&format!("hot-{}", seed.below(HOT))).await,
                    }
                }
            }));
        }
        work
    }

    /// Waits until `count` more writes are acknowledged.
    async fn wait_for_more(&self, count: u64) {
        let from = self.acknowledged.load(Ordering::Relaxed);
        soon(format!("{count} more writes are acknowledged"), async || {
            assert!(self.tasks.iter().all(|task| !task.is_finished()), "a worker has ended");
            (self.acknowledged.load(Ordering::Relaxed) >= from + count).then_some(())
        })
        .await;
    }
}

/// A client that records its operations in the history.
struct Recorder {
    blocks: Namespace,
    history: Arc<History>,
    attempts: Arc<AtomicU64>,
    acknowledged: Arc<AtomicU64>,
}

impl Recorder {
    async fn write(&self, key: &str, mode: PutMode) {
        let attempt = self.attempts.fetch_add(1, Ordering::Relaxed);
        let began = self.history.tick();
        let (version, reply) = match self.blocks.put_with(key, payload(attempt), mode).await {
            Ok(version) => {
                self.acknowledged.fetch_add(1, Ordering::Relaxed);
                (version, Reply::Committed)
            }
            Err(PutError::Indeterminate { version, .. }) => (version, Reply::Unknown),
            // A refused put does not return its own version. It has only observed the current one, like a get.
            Err(PutError::Exists { current }) if mode == PutMode::Create => {
                return self.history.record(key, began, Request::Get, Reply::Found(Some(current)));
            }
            Err(PutError::StaleVersion { current }) if mode == PutMode::Replace => {
                return self.history.record(key, began, Request::Get, Reply::Found(Some(current)));
            }
            // The put definitely failed. It is not recorded as written, so no get may return its payload.
            Err(PutError::Deadline { .. } | PutError::Call(_) | PutError::TooFewHolders { .. }) => {
                return self.history.record_key(key);
            }
            Err(other) => panic!("{key}: {other}"),
        };
        let request = if mode == PutMode::Create { Request::Create(version) } else { Request::Replace(version) };
        self.history.record(key, began, request, reply);
        self.history.record_written(key, attempt, version);
    }

    async fn read(&self, key: &str) {
        let began = self.history.tick();
        // A failed read does not constrain the history.
        if let Ok(found) = self.blocks.fresh().get(key).await {
            self.history.record(key, began, Request::Get, Reply::Found(found.as_ref().map(|value| value.version)));
            if let Some(value) = found {
                self.history.record_read(key, attempt_of(&value.bytes), value.version);
            }
        }
    }
}

/// Detects lost values if a leader acknowledges before a quorum has synced, stale reads without the read index, and
/// duplicate creates if a shard forgets commit outcomes.
#[tokio::test]
async fn history_stays_linearizable_across_leader_kills() {
    let mut cluster = TestCluster::start().await;
    let (client, blocks) = cluster.namespace().await;
    let work = Workload::start(&cluster, &blocks.info().name).await;
    work.wait_for_more(BETWEEN).await;
    for kill in 0..slow_rounds(QUICK_KILLS, KILLS) {
        let group = if kill % 5 == 4 { DIRECTORY } else { SHARD };
        let leader = cluster.leader(group, TIMEOUT).await.unwrap();
        cluster.kill(leader, Signal::KILL).await.unwrap();
        // Alternate between restarting immediately and after the other nodes have made progress.
        if kill % 2 == 0 {
            work.wait_for_more(BETWEEN).await;
        }
        cluster.restart(leader).unwrap();
        work.wait_for_more(BETWEEN).await;
    }
    cluster.wait_ready(TIMEOUT).await.unwrap();
    work.stop.store(true, Ordering::Relaxed);
    for task in work.tasks {
        task.await.unwrap();
    }
    // Read every key through a new client.
    let recorder = Recorder {
        blocks: cluster.client().await.namespace(&blocks.info().name).await.unwrap().cached(),
        history: Arc::clone(&work.history),
        attempts: work.attempts,
        acknowledged: work.acknowledged,
    };
    let before = work.history.count();
    let keys = work.history.keys();
    for key in &keys {
        recorder.read(key).await;
    }
    assert_eq!(work.history.count(), before + keys.len(), "every key can be read again");
    work.history.assert_consistent();
    eprintln!("{before} operations on {} keys", keys.len());
    client.close().await.unwrap();
    cluster.assert_converged().await;
}
