//! Limits how long a slow or failed cluster can delay an engine.
//!
//! The *budget* is the time allowed for one *step*: a piece of a lookup, or a slice of a transfer.
//! Circuit breakers for lookups and stores fail calls at once during an outage. A bad path to a data node is no outage:
//! the client skips it, so only that node's blocks miss. Loads need only data nodes, and so have no breaker.
//! A busy client is no outage either: a step waits for its window outside the budget, and a stalled one opens no breaker.
//!
//! Lookups, block loads and stores run their steps through the [`Guard`]. See `docs/internals/slow-nodes.md` for all
//! rules about slow and failed nodes.

use super::{
    breaker::Breaker,
    congestion::Congestion,
    pieces::PIECE_VALUES,
    stall,
    window::{FAST_DIVISOR, Window},
};
use crate::{
    Client, GetError, Key, Namespace, PutError, PutMode, Version,
    blocks::{BlockError, BlockKey},
    read::resolve::cache::ValueLocation,
    session::paths::{Direction, Traffic},
    with_deadline,
};
use futures::{StreamExt as _, stream::FuturesOrdered};
use std::{
    pin::pin,
    slice,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};
use tokio::time::Instant;

/// A transfer proceeds in slices of at most this size. Each has its own budget, so size alone fails no transfer.
pub(crate) const SLICE_KIB: usize = 32 << 10;
/// A part counts as at least this size, which limits a slice to 1,024 parts.
const PART_KIB_MIN: usize = 32;
/// Data in flight per direction, until the path has proved fast. The client's `window_bytes` is the most.
const WINDOW_KIB_MIN: usize = 2 * SLICE_KIB;
/// Enough keys for a probe to reach the shards of the failed call.
const PROBE_KEYS_MAX: usize = 256;
/// The client finds a node silent within half the budget, and within this time.
const SILENCE_LIMIT_MAX: Duration = Duration::from_secs(3);
const LOOKUP_PROBE_PAUSE: Duration = Duration::from_millis(100);
/// A probe may succeed on a healthy node while other puts still go to a slow one. The pause makes that cost rare.
const STORE_PROBE_PAUSE: Duration = Duration::from_secs(4);

/// The kind of a job or step, by what it needs from the cluster. It is unrelated to the route of a rail.
#[derive(Clone, Copy)]
pub(crate) enum Route {
    /// The meta nodes.
    Lookup,
    /// The holders of pinned values, but no meta node.
    Load,
    /// The meta nodes and enough data nodes for all copies.
    Store,
}

/// The block parts that are transferred within one budget.
pub(crate) struct Slice<T> {
    /// The room that they take in the window.
    kib: usize,
    pub(crate) parts: Vec<T>,
}

/// The result of a slice.
pub(crate) struct Transferred<T> {
    pub(crate) result: T,
    /// Whether all its bytes have moved, so that its time shows the speed of the path.
    pub(crate) is_complete: bool,
}

pub(crate) struct Guard {
    client: Client,
    namespace: Namespace,
    pub(crate) budget: Duration,
    lookups: Breaker,
    stores: Breaker,
    load_window: Window,
    store_window: Window,
    pub(crate) congestion: Congestion,
    /// For the steps of stores that move no blocks. Lookups have their own window, because a request waits for them.
    pub(crate) inspections: Window,
    /// By [`Route`], whether the last large slice was fast.
    is_fast: [AtomicBool; 3],
}

impl Guard {
    pub(crate) fn new(client: Client, namespace: Namespace, budget: Duration) -> Self {
        client.skip_silent_nodes(SILENCE_LIMIT_MAX.min(budget / 2));
        let window_kib = WINDOW_KIB_MIN..=WINDOW_KIB_MIN.max(client.shared().session.options.window_bytes >> 10);
        Self {
            client,
            namespace,
            budget,
            lookups: Breaker::new(Some(budget), LOOKUP_PROBE_PAUSE),
            // A store probe may take any time: in a full cache, a healthy put may wait seconds for eviction.
            stores: Breaker::new(None, STORE_PROBE_PAUSE),
            load_window: Window::new("transfers", window_kib.clone(), budget),
            store_window: Window::new("transfers", window_kib, budget),
            congestion: Congestion::new(budget),
            inspections: Window::fixed("stores", PIECE_VALUES, budget),
            is_fast: Default::default(),
        }
    }

    /// Fails during an outage of `route`.
    pub(crate) fn check(&self, route: Route) -> Result<(), BlockError> {
        match route {
            Route::Load => Ok(()),
            Route::Lookup => self.lookups.check(),
            Route::Store => self.stores.check().and_then(|()| self.check(Route::Lookup)),
        }
    }

    /// Runs `step` within the budget, once `window` has room for `amount`.
    ///
    /// The step must report its own errors. The waiting steps then find the breaker open, and an outage costs one budget.
    pub(crate) async fn run<T>(
        &self,
        route: Route,
        window: &Window,
        amount: usize,
        step: impl Future<Output = T>,
    ) -> Result<T, BlockError> {
        self.check(route)?;
        let _room = window.admit(amount).await?;
        self.check(route)?;
        Ok(with_deadline(Instant::now() + self.budget, stall::measure(self.budget, pin!(step))).await)
    }

    /// Runs `step` for each of `slices`, and passes the results to `on_result` in order. Starts no further slice once that
    /// has returned false.
    ///
    /// Slices overlap, so that some move bytes while others wait for the meta nodes. On a path where a slice needs
    /// much of its budget, they run one after the other.
    pub(crate) async fn run_slices<S, T, F: Future<Output = Transferred<T>>>(
        &self,
        route: Route,
        slices: Vec<Slice<S>>,
        step: impl Fn(Vec<S>) -> F,
        mut on_result: impl FnMut(Result<T, BlockError>) -> bool,
    ) {
        let is_fast = &self.is_fast[route as usize];
        let step = &step;
        let window = if matches!(route, Route::Store) { &self.store_window } else { &self.load_window };
        let run = |Slice { kib, parts }: Slice<S>| {
            let timed = async move {
                let began = Instant::now();
                let Transferred { result, is_complete } = step(parts).await;
                window.record(kib, began.elapsed(), is_complete);
                if let Some(was_fast) = was_fast(kib, began.elapsed(), self.budget) {
                    is_fast.store(was_fast, Ordering::Relaxed);
                }
                result
            };
            self.run(route, window, kib, Box::pin(timed))
        };

        let mut waiting = slices.into_iter();
        let mut running = FuturesOrdered::new();
        let mut goes_on = true;
        loop {
            // More than two slices start only into free room, so that they do not lengthen the wait of other jobs.
            let fitting = running.len() + window.free() / SLICE_KIB;
            let width = if is_fast.load(Ordering::Relaxed) { fitting.max(2) } else { 1 };
            while goes_on
                && running.len() < width
                && let Some(slice) = waiting.next()
            {
                running.push_back(run(slice));
            }
            let Some(result) = running.next().await else { return };
            goes_on &= on_result(result);
        }
    }

    /// The one-sided operations of the client that have failed so far.
    pub(crate) fn failed_transfers(&self) -> u64 {
        self.client.shared().session.counters.failures.read()
    }

    /// The bytes that the client's one-sided writes have moved so far.
    pub(crate) fn written_bytes(&self) -> u64 {
        self.client.shared().session.counters.written_bytes.read()
    }

    /// Whether stores time out because the links are full, and not because of an outage. Probes also fail on full links,
    /// so a silent node is no outage if any write has completed since `written_before`.
    pub(crate) fn is_only_congested(&self, written_before: u64) -> bool {
        self.congestion.limit_kib().is_some()
            && self.check(Route::Store).is_ok()
            && (self.written_bytes() > written_before || self.client.silent_nodes().is_empty())
    }

    /// Whether a value has a copy on a node that is not silent.
    pub(crate) fn is_reachable(&self, value: &ValueLocation) -> bool {
        let silent = self.client.silent_nodes();
        value.copies.iter().any(|copy| !silent.contains_key(&copy.region.node))
    }

    /// Whether a value has a copy on a node that reads do not skip.
    pub(crate) fn is_readable(&self, value: &ValueLocation) -> bool {
        let paths = &self.client.shared().session.control.paths;
        value.copies.iter().any(|copy| !paths.skips(copy.region.node, Traffic::Transfer(Direction::Read)))
    }

    /// Returns the cause of an `error` in the current step: a stall of this process, if that explains it.
    pub(crate) fn explain(&self, error: impl Into<BlockError>) -> BlockError {
        let failure = error.into();
        let stalled = stall::so_far();
        if failure.is_outage() && stalled >= self.budget / 2 { BlockError::Busy { stalled } } else { failure }
    }

    /// Reports a failed read of a manifest. An unreachable holder is no outage.
    pub(crate) fn report_manifest(&self, head: &Key, error: GetError) -> BlockError {
        match error {
            GetError::Unreachable { .. } => self.explain(error),
            _ => self.report(slice::from_ref(head), error),
        }
    }

    /// Reports a failed put that started at `began`. It is no outage if other values were stored, or if a path has failed
    /// since: later puts avoid that node.
    pub(crate) fn report_put(&self, began: Instant, others_stored: bool, error: PutError) -> BlockError {
        let failure = self.explain(put_failure(&self.client, began, error));
        if !others_stored && !self.client.has_path_failed_since(began) {
            let client = self.client.clone();
            let namespace = self.namespace.clone();
            self.stores.report(&failure, move || probe_store(client.clone(), namespace.clone()));
        }
        failure
    }

    /// Deletes a damaged value in the background, so that it can be stored again. The shard would keep it while pinned.
    pub(crate) fn discard(&self, key: Key, version: Option<Version>) {
        let namespace = self.namespace.clone();
        tokio::spawn(async move { namespace.delete_with(key, version).await });
    }

    /// Reports the error of a call to the meta nodes for `keys`, and returns it.
    pub(crate) fn report(&self, keys: &[Key], error: impl Into<BlockError>) -> BlockError {
        let failure = self.explain(error);
        let namespace = self.namespace.clone();
        let keys = keys[..keys.len().min(PROBE_KEYS_MAX)].to_vec();
        self.lookups.report(&failure, move || probe_lookup(namespace.clone(), keys.clone()));
        failure
    }
}

/// Whether a slice of `kib` was fast enough for the next ones to overlap. `None` if it was too small to tell.
fn was_fast(kib: usize, took: Duration, budget: Duration) -> Option<bool> {
    if kib >= SLICE_KIB / 2 { Some(took < budget / FAST_DIVISOR) } else { None }
}

/// A put that waited for memory had only a part of its time for the transfer, so its timeout indicates no outage.
fn put_failure(client: &Client, began: Instant, error: PutError) -> BlockError {
    let failure = BlockError::from(error);
    if failure.is_outage() && client.has_waited_for_space_since(began) {
        return BlockError::Full { cause: failure.to_string() };
    }
    failure
}

async fn probe_lookup(namespace: Namespace, keys: Vec<Key>) -> Result<(), BlockError> {
    Ok(namespace.pin(&keys, Duration::from_secs(1)).await.map(drop)?)
}

async fn probe_store(client: Client, namespace: Namespace) -> Result<(), BlockError> {
    let began = Instant::now();
    let put = namespace.put_with(BlockKey::new(b"\0probe").head, "probe", PutMode::Replace).await;
    put.map(drop).map_err(|error| put_failure(&client, began, error))
}

/// Groups `parts` into slices, in order.
pub(crate) fn slices<T>(parts: Vec<T>, bytes: impl Fn(&T) -> usize) -> Vec<Slice<T>> {
    let mut slices: Vec<Slice<T>> = Vec::new();
    for part in parts {
        let kib = (bytes(&part) >> 10).max(PART_KIB_MIN);
        if let Some(last) = slices.last_mut()
            && last.kib + kib <= SLICE_KIB
        {
            last.kib += kib;
            last.parts.push(part);
        } else {
            slices.push(Slice { kib, parts: vec![part] });
        }
    }
    slices
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slice_has_at_most_32_mib_or_1024_parts() {
        let lengths =
            |parts, bytes| Vec::from_iter(slices(vec![(); parts], |()| bytes).iter().map(|it| it.parts.len()));
        assert_eq!((lengths(40, 2 << 20), lengths(1_025, 1)), (vec![16, 16, 8], vec![1_024, 1]));
    }

    #[test]
    fn slices_overlap_after_a_large_one_took_under_a_quarter_of_its_budget() {
        let judge = |kib, ms| was_fast(kib, Duration::from_millis(ms), Duration::from_secs(1));
        assert_eq!([judge(16_384, 249), judge(16_384, 250), judge(16_383, 1)], [Some(true), Some(false), None]);
    }
}
