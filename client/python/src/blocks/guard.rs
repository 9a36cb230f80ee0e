//! Limits how long a slow or failed cluster can delay an engine.
//!
//! The *budget* is the time allowed for one lookup, or one slice of a transfer. A *window* limits the bytes in flight.
//! A circuit breaker for each [`Route`] fails calls at once during an outage.

use super::{
    breaker::{Breaker, is_outage},
    layout::head_key,
};
use crate::failure::{Exception, Kind};
use quarry_client::{Client, GetError, Key, Namespace, PutError, PutMode, Version, with_deadline};
use std::{slice, time::Duration};
use tokio::{
    sync::Semaphore,
    time::{Instant, timeout},
};

/// A transfer proceeds in slices of at most this size. Each has its own budget, so size alone fails no transfer.
const SLICE_KIB: u32 = 32 << 10;
/// A part counts as at least this size, which limits a slice to 1,024 parts.
const PART_KIB_MIN: u32 = 32;
/// Data in flight per direction. More would make concurrent slices exceed their budgets together.
const WINDOW_KIB: usize = 2 * SLICE_KIB as usize;
/// The longest wait for the window, in budgets.
const QUEUE_BUDGETS: u32 = 10;
/// Enough keys for a probe to reach the shards of the failed call.
const PROBE_KEYS_MAX: usize = 256;
const READ_PROBE_PAUSE: Duration = Duration::from_millis(100);
/// By default, shards stop granting on a node that is silent for 5 s, and the failed store has waited 1 s. An earlier
/// probe could succeed on a healthy node and close the breaker while puts still go to the silent one.
const STORE_PROBE_PAUSE: Duration = Duration::from_secs(4);

/// What a step needs from the cluster.
#[derive(Clone, Copy)]
pub(super) enum Route {
    /// The meta nodes.
    Lookup,
    /// The holders of pinned values, but no meta node.
    Load,
    /// The meta nodes and enough data nodes for all copies.
    Store,
}

pub(super) struct Guard {
    client: Client,
    namespace: Namespace,
    budget: Duration,
    lookups: Breaker,
    loads: Breaker,
    stores: Breaker,
    load_window: Semaphore,
    store_window: Semaphore,
}

impl Guard {
    pub(super) fn new(client: Client, namespace: Namespace, budget: Duration) -> Self {
        Self {
            client,
            namespace,
            budget,
            lookups: Breaker::new(budget, READ_PROBE_PAUSE),
            loads: Breaker::new(budget, READ_PROBE_PAUSE),
            // A store probe may take any time: in a full cache, a healthy put may wait seconds for eviction.
            stores: Breaker::new(Duration::MAX, STORE_PROBE_PAUSE),
            load_window: Semaphore::new(WINDOW_KIB),
            store_window: Semaphore::new(WINDOW_KIB),
        }
    }

    /// Fails during an outage of `route`. A lookup must not report blocks that cannot be loaded.
    pub(super) fn check(&self, route: Route) -> Result<(), Exception> {
        match route {
            Route::Load => self.loads.check(),
            Route::Lookup => self.lookups.check().and_then(|()| self.check(Route::Load)),
            Route::Store => self.stores.check().and_then(|()| self.check(Route::Lookup)),
        }
    }

    /// Runs `step` within the budget, once the window has room for `kib`.
    pub(super) async fn run<T>(&self, route: Route, kib: u32, step: impl Future<Output = T>) -> Result<T, Exception> {
        self.check(route)?;
        let window = if matches!(route, Route::Store) { &self.store_window } else { &self.load_window };
        let room = timeout(QUEUE_BUDGETS * self.budget, window.acquire_many(kib)).await;
        let _room = room.map_err(|_| Exception::new(Kind::Deadline, "too many transfers are waiting"))?;
        self.check(route)?;
        Ok(with_deadline(Instant::now() + self.budget, step).await)
    }

    /// Reports a failed read of a manifest. An unreachable holder counts against loads. Any other error counts against
    /// lookups, so that pinned blocks can still be loaded.
    pub(super) fn report_manifest(&self, head: &Key, error: GetError) -> Exception {
        let route = if matches!(error, GetError::Unreachable { .. }) { Route::Load } else { Route::Lookup };
        self.report(route, slice::from_ref(head), error)
    }

    /// Reports a failed put that started at `began`.
    pub(super) fn report_put(&self, began: Instant, error: PutError) -> Exception {
        self.report(Route::Store, &[], put_failure(&self.client, began, error))
    }

    /// Deletes a damaged value in the background, so that it can be stored again. The shard would keep it while pinned.
    pub(super) fn discard(&self, key: Key, version: Option<Version>) {
        let namespace = self.namespace.clone();
        tokio::spawn(async move { namespace.delete_with(key, version).await });
    }

    /// Reports the error of a call for `keys` to the breaker of `route`, and returns it.
    pub(super) fn report(&self, route: Route, keys: &[Key], error: impl Into<Exception>) -> Exception {
        let failure = error.into();
        let client = self.client.clone();
        let namespace = self.namespace.clone();
        let keys = keys[..keys.len().min(PROBE_KEYS_MAX)].to_vec();
        let breaker = match route {
            Route::Lookup => &self.lookups,
            Route::Load => &self.loads,
            Route::Store => &self.stores,
        };
        breaker.report(&failure, move || probe(route, client.clone(), namespace.clone(), keys.clone()));
        failure
    }
}

/// A put that waited for memory had only a part of its time for the transfer, so its timeout indicates no outage.
fn put_failure(client: &Client, began: Instant, error: PutError) -> Exception {
    let failure = Exception::from(error);
    if is_outage(&failure) && client.has_waited_for_space_since(began) {
        return Exception::transient(Kind::NoSpace, format!("the cache is full: {}", failure.message));
    }
    failure
}

/// Repeats the kind of call that failed, without the engine's memory.
async fn probe(route: Route, client: Client, namespace: Namespace, keys: Vec<Key>) -> Result<(), Exception> {
    match route {
        Route::Lookup => namespace.pin(&keys, Duration::from_secs(1)).await.map(drop)?,
        Route::Load => namespace.fresh().get_many(&keys).await.into_iter().try_for_each(|it| it.map(drop))?,
        Route::Store => {
            let began = Instant::now();
            let put = namespace.put_with(head_key(b"\0probe"), "probe", PutMode::Replace).await;
            put.map_err(|error| put_failure(&client, began, error))?;
        }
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
