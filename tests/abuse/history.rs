//! Records the operations of concurrent clients for [`check_linearizable`], and checks the payloads that reads return.
//!
//! Timestamps come from a shared counter, so the order does not depend on a clock.

use quarry_models::history::{Operation, Reply, Request, Verdict, check_linearizable};
use quarry_wire::version::Version;
use std::{
    collections::BTreeMap,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

/// The operations on one key. A payload is identified by the number of the attempt that wrote it.
#[derive(Debug, Default)]
struct KeyHistory {
    operations: Vec<Operation<Version>>,
    /// The version of each payload whose put succeeded or is indeterminate.
    written: BTreeMap<u64, Version>,
    /// The payloads that gets returned, with their versions.
    read: Vec<(u64, Version)>,
}

/// The operations on all keys. Each is recorded when it ends.
#[derive(Debug, Default)]
pub(crate) struct History {
    tick: AtomicU64,
    keys: Mutex<BTreeMap<String, KeyHistory>>,
}

impl History {
    /// Returns the next logical timestamp.
    pub(crate) fn tick(&self) -> u64 {
        self.tick.fetch_add(1, Ordering::SeqCst)
    }

    /// Records an operation on `key` that started at `began`.
    pub(crate) fn record(&self, key: &str, began: u64, request: Request<Version>, reply: Reply<Version>) {
        let ended = if reply == Reply::Unknown { u64::MAX } else { self.tick() };
        self.update(key, |history| history.operations.push(Operation { request, reply, began, ended }));
    }

    /// Records that the payload `attempt` may be stored under `version`.
    pub(crate) fn record_written(&self, key: &str, attempt: u64, version: Version) {
        self.update(key, |history| history.written.extend([(attempt, version)]));
    }

    /// Records that a get returned the payload `attempt` under `version`.
    pub(crate) fn record_read(&self, key: &str, attempt: u64, version: Version) {
        self.update(key, |history| history.read.push((attempt, version)));
    }

    /// Adds `key` to [`History::keys`] without an operation.
    pub(crate) fn record_key(&self, key: &str) {
        self.update(key, |_| ());
    }

    /// The total number of operations.
    pub(crate) fn count(&self) -> usize {
        self.keys.lock().unwrap().values().map(|history| history.operations.len()).sum()
    }

    pub(crate) fn keys(&self) -> Vec<String> {
        self.keys.lock().unwrap().keys().cloned().collect()
    }

    /// Panics unless every key's history is linearizable, and every get returned the payload of its version.
    pub(crate) fn assert_consistent(&self) {
        for (key, KeyHistory { operations, written, read }) in self.keys.lock().unwrap().iter() {
            for (attempt, version) in read {
                assert_eq!(written.get(attempt), Some(version), "{key}: the version of payload {attempt}");
            }
            assert_eq!(check_linearizable(operations), Verdict::Linearizable, "{key}: {operations:?}");
        }
    }

    fn update(&self, key: &str, change: impl FnOnce(&mut KeyHistory)) {
        change(self.keys.lock().unwrap().entry(key.to_owned()).or_default());
    }
}
