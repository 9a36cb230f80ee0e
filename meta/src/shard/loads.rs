//! The queue of durable values that callers want in memory. Resolves and pins add keys and wait, and the shard's load
//! planner (`copies/loads.rs`) takes them. All callers of a key share one load.

use super::pending_loads::{PendingLoads, wait};
use parking_lot::Mutex;
use quarry_wire::{ids::NamespaceId, key::Key};
use std::{collections::BTreeMap, mem, time::Duration};
use tokio::{sync::Notify, time::Instant};
use tokio_util::sync::CancellationToken;

/// The longest time that a reader waits for a load. It then streams the value from a journal.
pub(crate) const READ_WAIT_MAX: Duration = Duration::from_millis(500);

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

    /// Requests the loads, which may start until `wanted_until`.
    fn request(
        &self,
        demand: Demand,
        namespace: NamespaceId,
        keys: Vec<Key>,
        wanted_until: Instant,
    ) -> Vec<CancellationToken> {
        let State { pending, queued } = &mut *self.state.lock();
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
        self.wake.notified().await;
        mem::take(&mut self.state.lock().queued)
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
