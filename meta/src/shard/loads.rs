//! The queue of durable values that callers want in memory. Resolves and pins add keys and wait, and the shard's load
//! planner (`copies/loads.rs`) takes them. All callers of a key share one load.
//!
//! A *deferred* load has no caller that waits. Such keys gather for a while, so that they share their log entries.

use super::pending_loads::{PENDING_MAX, PendingLoads, wait};
use parking_lot::Mutex;
use quarry_wire::{ids::NamespaceId, key::Key};
use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    time::Duration,
};
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};
use tokio_util::sync::CancellationToken;

/// The longest time that a reader waits for a load. It then streams the value from a journal.
pub(crate) const READ_WAIT_MAX: Duration = Duration::from_millis(500);
/// How long deferred loads gather.
const DEFERRAL: Duration = Duration::from_millis(250);
/// The log entries of a load take about as long as this many reads of small pages from a journal.
const SHARED_PAGES_MIN: usize = 16;

/// Whether a call for this many small pages gains by waiting for a log entry, rather than reading each from a journal.
pub(crate) const fn is_worth_a_wait(pages: usize) -> bool {
    pages >= SHARED_PAGES_MIN
}

/// The reason for a load, in order of priority.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Demand {
    /// A pin needs the value in memory, so it may use the writers' reserve.
    Pin,
    Read,
}

/// Distinct keys to load.
pub(crate) type Batches = BTreeMap<(Demand, NamespaceId), Vec<Key>>;

/// The pending loads of one shard.
#[derive(Default)]
pub(crate) struct LoadQueue {
    state: Mutex<State>,
    wake: Notify,
}

#[derive(Default)]
struct State {
    pending: PendingLoads<Pending>,
    /// The pending keys that the load planner has not taken yet.
    queued: Batches,
    deferred: BTreeSet<(NamespaceId, Key)>,
    /// When the keys in `deferred` become pending. `None` while there are none.
    deferred_until: Option<Instant>,
}

struct Pending {
    /// The load does not start after this time, because its callers are already reading from the journal.
    wanted_until: Instant,
}

impl LoadQueue {
    /// Requests the loads and waits until all have finished, successfully or not. They continue after `deadline`.
    pub(crate) async fn load(&self, demand: Demand, namespace: NamespaceId, keys: Vec<Key>, deadline: Instant) {
        wait(self.request(demand, namespace, keys, deadline.max(Instant::now() + READ_WAIT_MAX)), deadline).await;
    }

    /// Requests the loads after [`DEFERRAL`], for later readers.
    pub(crate) fn defer(&self, namespace: NamespaceId, keys: Vec<Key>) {
        let mut state = self.state.lock();
        let room = PENDING_MAX - state.deferred.len();
        state.deferred.extend(keys.into_iter().take(room).map(|key| (namespace, key)));
        if state.deferred_until.is_none() && !state.deferred.is_empty() {
            state.deferred_until = Some(Instant::now() + DEFERRAL);
            self.wake.notify_one();
        }
    }

    /// Requests the loads, which may start until `wanted_until`.
    fn request(
        &self,
        demand: Demand,
        namespace: NamespaceId,
        keys: Vec<Key>,
        wanted_until: Instant,
    ) -> Vec<CancellationToken> {
        let State { pending, queued, .. } = &mut *self.state.lock();
        let mut loads = Vec::with_capacity(keys.len());
        for key in keys {
            let prolong = |load: &mut Pending| load.wanted_until = load.wanted_until.max(wanted_until);
            let enqueue = |key: &Key| {
                queued.entry((demand, namespace)).or_default().push(key.clone());
                Pending { wanted_until }
            };
            if let Some(finished) = pending.join(namespace, key, prolong, enqueue) {
                loads.push(finished);
            }
        }
        self.wake.notify_one();
        loads
    }

    pub(crate) fn is_loading(&self, namespace: NamespaceId, key: &Key) -> bool {
        self.state.lock().pending.get(namespace, key).is_some()
    }

    /// Waits for a request and takes the queued keys. The caller must [`finish`](Self::finish) each of them.
    pub(crate) async fn take(&self) -> Batches {
        let deferred_until = self.state.lock().deferred_until;
        match deferred_until {
            Some(until) => {
                _ = timeout_at(until, self.wake.notified()).await;
                if until <= Instant::now() {
                    self.request_deferred();
                }
            }
            None => self.wake.notified().await,
        }
        mem::take(&mut self.state.lock().queued)
    }

    fn request_deferred(&self) {
        let deferred = {
            let mut state = self.state.lock();
            state.deferred_until = None;
            mem::take(&mut state.deferred)
        };
        let wanted_until = Instant::now() + READ_WAIT_MAX;
        for (namespace, key) in deferred {
            self.request(Demand::Read, namespace, vec![key], wanted_until);
        }
    }

    /// Finishes the loads that are no longer wanted, and removes them from `keys`.
    pub(crate) fn finish_unwanted(&self, namespace: NamespaceId, keys: &mut Vec<Key>, now: Instant) {
        let state = self.state.lock();
        let is_unwanted = |key: &mut Key| {
            state.pending.get(namespace, key).expect("a taken key is pending until it is finished").wanted_until <= now
        };
        let unwanted: Vec<Key> = keys.extract_if(.., is_unwanted).collect();
        drop(state);
        self.finish(namespace, unwanted);
    }

    /// Wakes the callers that wait for these keys.
    pub(crate) fn finish(&self, namespace: NamespaceId, keys: impl IntoIterator<Item = Key>) {
        self.state.lock().pending.finish(namespace, keys);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn deferred_loads_gather_and_delay_no_other_load() {
        let (queue, namespace, began) = (LoadQueue::default(), NamespaceId(1), Instant::now());
        let [first, second, awaited] = ["first", "second", "awaited"].map(|key| Key::new(key).unwrap());
        let take = async || queue.take().await.remove(&(Demand::Read, namespace)).unwrap_or_default();
        queue.defer(namespace, vec![first.clone()]);
        queue.load(Demand::Read, namespace, vec![awaited.clone()], began).await;
        assert_eq!(take().await, [awaited]);

        tokio::time::advance(DEFERRAL / 2).await;
        queue.defer(namespace, vec![second.clone(), first.clone()]);
        assert!(!queue.is_loading(namespace, &first), "a reader must not wait for it");
        assert_eq!(take().await, [first, second]);
        assert_eq!(began.elapsed(), DEFERRAL);
    }

    #[tokio::test(start_paused = true)]
    async fn callers_share_a_load_which_stays_wanted_until_the_last_one_gives_up() {
        let (queue, namespace, now) = (LoadQueue::default(), NamespaceId(1), Instant::now());
        let [shared, single] = ["shared", "single"].map(|key| Key::new(key).unwrap());
        queue.load(Demand::Read, namespace, vec![shared.clone(), single.clone(), shared.clone()], now).await;
        let later = queue.request(Demand::Read, namespace, vec![shared.clone()], now + 2 * READ_WAIT_MAX);
        let mut keys = queue.take().await.remove(&(Demand::Read, namespace)).unwrap();
        queue.finish_unwanted(namespace, &mut keys, now);
        assert_eq!(keys, [shared.clone(), single.clone()]);
        queue.finish_unwanted(namespace, &mut keys, now + READ_WAIT_MAX);
        assert!(queue.is_loading(namespace, &shared) && !queue.is_loading(namespace, &single));
        assert!(!later[0].is_cancelled());
        queue.finish(namespace, keys);
        assert!(later[0].is_cancelled() && !queue.is_loading(namespace, &shared));
    }
}
