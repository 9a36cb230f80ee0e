//! Bounds what a cluster in trouble costs an engine: budgets, transfer windows and circuit breakers.

use super::{breaker::Breaker, layout::head_key};
use crate::failure::Failure;
use quarry_client::{Key, Namespace, PutMode, with_deadline};
use std::time::Duration;
use tokio::{sync::Semaphore, time::Instant};

/// A transfer proceeds in slices of at most this size. Each has its own budget, so size alone fails no transfer.
const SLICE_KIB: u32 = 32 << 10;
/// A part counts as at least this size, which limits a slice to 1,024 parts.
const PART_KIB_MIN: u32 = 32;
/// Data in flight per direction. More would make concurrent slices exceed their budgets together.
const WINDOW_KIB: usize = 2 * SLICE_KIB as usize;
const READ_PROBE_PAUSE: Duration = Duration::from_millis(100);
/// A probe may be stored on a healthy node. By default, shards stop granting on a silent node after this long.
const STORE_PROBE_PAUSE: Duration = Duration::from_secs(3);

/// What a step needs from the cluster.
#[derive(Clone, Copy)]
pub(super) enum Path {
    /// The meta nodes.
    Lookup,
    /// The holders of pinned values, but no meta node.
    Load,
    /// The meta nodes and enough data nodes for all copies.
    Store,
}

pub(super) struct Guard {
    namespace: Namespace,
    budget: Duration,
    lookups: Breaker,
    loads: Breaker,
    stores: Breaker,
    load_window: Semaphore,
    store_window: Semaphore,
}

impl Guard {
    pub(super) fn new(namespace: Namespace, budget: Duration) -> Self {
        Self {
            namespace,
            budget,
            lookups: Breaker::new(budget, READ_PROBE_PAUSE),
            loads: Breaker::new(budget, READ_PROBE_PAUSE),
            stores: Breaker::new(budget, STORE_PROBE_PAUSE),
            load_window: Semaphore::new(WINDOW_KIB),
            store_window: Semaphore::new(WINDOW_KIB),
        }
    }

    /// Fails during an outage of `path`. A lookup must not report blocks that cannot be loaded.
    pub(super) fn check(&self, path: Path) -> Result<(), Failure> {
        match path {
            Path::Load => self.loads.check(),
            Path::Lookup => self.lookups.check().and_then(|()| self.check(Path::Load)),
            Path::Store => self.stores.check().and_then(|()| self.check(Path::Lookup)),
        }
    }

    /// Runs `step` within the budget, once the window has room for `kib`.
    pub(super) async fn run<T>(&self, path: Path, kib: u32, step: impl Future<Output = T>) -> Result<T, Failure> {
        self.check(path)?;
        let window = if matches!(path, Path::Store) { &self.store_window } else { &self.load_window };
        let _room = window.acquire_many(kib).await.expect("the window is never closed");
        self.check(path)?;
        Ok(with_deadline(Instant::now() + self.budget, step).await)
    }

    /// Reports an error about `key` to the breaker of `path`, and returns it.
    pub(super) fn report(&self, path: Path, key: &Key, error: impl Into<Failure>) -> Failure {
        let (failure, namespace, key) = (error.into(), self.namespace.clone(), key.clone());
        let breaker = match path {
            Path::Lookup => &self.lookups,
            Path::Load => &self.loads,
            Path::Store => &self.stores,
        };
        breaker.report(&failure, move || probe(path, namespace.clone(), key.clone()));
        failure
    }
}

/// Repeats the kind of call that failed, without the engine's memory.
async fn probe(path: Path, namespace: Namespace, key: Key) -> Result<(), Failure> {
    match path {
        Path::Lookup => namespace.pin(&[key], Duration::from_secs(1)).await.map(drop)?,
        Path::Load => namespace.fresh().get(key).await.map(drop)?,
        Path::Store => namespace.put_with(head_key(b"\0probe"), "probe", PutMode::Replace).await.map(drop)?,
    }
    Ok(())
}

/// Groups `parts` into slices, in order. Returns each with its size in KiB.
pub(super) fn slices<T>(parts: Vec<T>, bytes: impl Fn(&T) -> usize) -> Vec<(u32, Vec<T>)> {
    let mut slices: Vec<(u32, Vec<T>)> = Vec::new();
    for part in parts {
        let kib = u32::try_from(bytes(&part) >> 10).unwrap_or(SLICE_KIB).max(PART_KIB_MIN);
        match slices.last_mut().filter(|(total, _)| total + kib <= SLICE_KIB) {
            Some((total, slice)) => {
                *total += kib;
                slice.push(part);
            }
            None => slices.push((kib, vec![part])),
        }
    }
    slices
}
