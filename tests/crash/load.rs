//! Background writers that create keys at full speed and record which operations were acknowledged.

use quarry_client::{Client, DeleteError, Namespace, PutError, PutItem};
use quarry_tests::{Seed, seed::pattern, soon};
use quarry_wire::{key::Key, version::Version};
use std::sync::{
    Arc, Mutex,
    atomic::{AtomicBool, AtomicU64, Ordering},
};
use tokio::task::JoinHandle;

const WRITERS: u64 = 3;
const BATCH: u64 = 6;
const BYTES: usize = 3_000;

/// The expected state of every written key.
#[derive(Debug, Default)]
struct Expected {
    /// Keys that must exist in this version.
    acknowledged: Vec<(u64, Version)>,
    /// Keys whose deletion was acknowledged.
    deleted: Vec<u64>,
    /// Keys with an unknown outcome, which must be absent or intact.
    indeterminate: Vec<u64>,
}

/// Running writers.
pub(crate) struct Load {
    expected: Arc<Mutex<Expected>>,
    acknowledged: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<()>>,
}

fn key(number: u64) -> Key {
    Key::new(format!("key-{number}")).expect("such a key is short")
}

impl Load {
    pub(crate) fn start(blocks: &Namespace) -> Self {
        let load =
            Self { expected: Arc::default(), acknowledged: Arc::default(), stop: Arc::default(), tasks: Vec::new() };
        let mut tasks = Vec::new();
        for writer in 0..WRITERS {
            let (expected, acknowledged) = (Arc::clone(&load.expected), Arc::clone(&load.acknowledged));
            let (stop, blocks) = (Arc::clone(&load.stop), blocks.clone());
            tasks.push(tokio::spawn(async move {
                let mut seed = Seed::draw();
                let mut next = writer << 32;
                while !stop.load(Ordering::Relaxed) {
                    let numbers: Vec<u64> = (next..next + BATCH).collect();
                    next += BATCH;
                    let items =
                        numbers.iter().map(|number| PutItem::create(key(*number), pattern(*number, BYTES))).collect();
                    let results = blocks.put_many(items).await;
                    let mut created = Vec::new();
                    for (number, result) in numbers.into_iter().zip(results) {
                        match result {
                            Ok(version) => created.push((number, version)),
                            // Each key has one writer, so a conflict means that a retry was not deduplicated.
                            Err(
                                error @ (PutError::Exists { .. }
                                | PutError::StaleVersion { .. }
                                | PutError::CompareFailed { .. }),
                            ) => {
                                panic!("key-{number}: {error}")
                            }
                            Err(_) => expected.lock().unwrap().indeterminate.push(number),
                        }
                    }
                    acknowledged.fetch_add(created.len() as u64, Ordering::Relaxed);
                    if !created.is_empty() && seed.below(4) == 0 {
                        let (number, version) = created.swap_remove(seed.below(created.len()));
                        match blocks.delete(key(number)).await {
                            Ok(Some(deleted)) => {
                                assert_eq!(deleted, version);
                                expected.lock().unwrap().deleted.push(number);
                            }
                            Ok(None) => panic!("key-{number} was acknowledged but is missing"),
                            Err(DeleteError::Indeterminate { .. } | DeleteError::Call(_)) => {
                                expected.lock().unwrap().indeterminate.push(number);
                            }
                            Err(other) => panic!("key-{number}: {other}"),
                        }
                    }
                    expected.lock().unwrap().acknowledged.extend(created);
                }
            }));
        }
        Self { tasks, ..load }
    }

    /// Waits until `count` more values are acknowledged.
    pub(crate) async fn wait_for_more(&self, count: u64) {
        let from = self.acknowledged.load(Ordering::Relaxed);
        soon(format!("{count} more values are acknowledged"), async || {
            assert!(self.tasks.iter().all(|task| !task.is_finished()), "a writer has ended");
            (self.acknowledged.load(Ordering::Relaxed) >= from + count).then_some(())
        })
        .await;
    }

    /// Stops the writers.
    pub(crate) async fn stop(self) -> Written {
        self.stop.store(true, Ordering::Relaxed);
        for task in self.tasks {
            task.await.expect("no writer panicked");
        }
        Written(std::mem::take(&mut self.expected.lock().unwrap()))
    }
}

/// The expected state after the writers have stopped.
pub(crate) struct Written(Expected);

impl Written {
    pub(crate) fn count(&self) -> usize {
        self.0.acknowledged.len()
    }

    /// How many operations were not acknowledged.
    pub(crate) fn failed(&self) -> usize {
        self.0.indeterminate.len()
    }

    /// Deletes every key that may exist, so that it can be created again.
    pub(crate) async fn remove_all(self, blocks: &Namespace) {
        let Expected { acknowledged, indeterminate, .. } = self.0;
        let keys: Vec<Key> = acknowledged.into_iter().map(|(number, _)| number).chain(indeterminate).map(key).collect();
        for part in keys.chunks(1_000) {
            for result in blocks.delete_many(part).await {
                result.unwrap();
            }
        }
    }

    /// Verifies every key. `client` must not be the client that wrote them.
    pub(crate) async fn check(&self, client: &Client, namespace: &str) {
        let blocks = client.namespace(namespace).await.unwrap().fresh();
        let Expected { acknowledged, deleted, indeterminate } = &self.0;
        for part in acknowledged.chunks(1_000) {
            let keys: Vec<Key> = part.iter().map(|(number, _)| key(*number)).collect();
            for ((number, version), result) in part.iter().zip(blocks.get_many(&keys).await) {
                let value = result.unwrap().unwrap_or_else(|| panic!("key-{number} was acknowledged and is lost"));
                assert_eq!(value.version, *version);
                assert!(value.bytes == pattern(*number, BYTES), "key-{number} has wrong contents");
            }
        }
        let keys: Vec<Key> = deleted.iter().map(|number| key(*number)).collect();
        for (number, result) in deleted.iter().zip(blocks.get_many(&keys).await) {
            assert!(result.unwrap().is_none(), "key-{number} was deleted and is back");
        }
        let keys: Vec<Key> = indeterminate.iter().map(|number| key(*number)).collect();
        for (number, result) in indeterminate.iter().zip(blocks.get_many(&keys).await) {
            if let Some(value) = result.unwrap() {
                assert!(value.bytes == pattern(*number, BYTES), "key-{number} is incomplete");
            }
        }
    }
}
