//! The values that callers want back from disk, and the order in which they load. All callers of a key share one load.
//! Lookups, resolves and pins add keys, and the task in `copies/tier/loads.rs` serves them.
//!
//! Under overload, a plain queue serves only callers that are about to leave. Callers with time left therefore go
//! first, in the order of their arrival and each from its first key, which is the head of a prompt.

use super::pending_loads::PendingLoads;
use parking_lot::Mutex;
use quarry_wire::{ids::NamespaceId, key::Key};
use std::time::Duration;
use tokio::{sync::Notify, time::Instant};
use tokio_util::sync::CancellationToken;

/// A load may start for this long after its caller has left, so that the value is there for the next one.
const WANTED_FOR: Duration = Duration::from_secs(5);
/// Maximum keys per batch. Looking them up blocks applies.
const BATCH_KEYS_MAX: usize = 512;

/// The state of a key's latest caller, in order of priority.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Caller {
    /// More than half of its wait is left.
    Early,
    /// It still waits, but half of its wait is over.
    Late,
    /// It has stopped waiting.
    Gone,
}

/// Keys whose loads have not started.
pub(crate) struct Batch {
    pub(crate) caller: Caller,
    pub(crate) namespace: NamespaceId,
    pub(crate) keys: Vec<Key>,
}

/// The pending loads of one shard.
#[derive(Default)]
pub(crate) struct DiskLoads {
    state: Mutex<State>,
    wake: Notify,
}

#[derive(Default)]
struct State {
    pending: PendingLoads<Pending>,
    /// Counts the requested keys, which gives each its place in the queue.
    arrivals: u64,
}

struct Pending {
    arrival: u64,
    /// When the last caller becomes [`Caller::Late`].
    late_at: Instant,
    /// When the last caller stops waiting.
    gone_at: Instant,
    is_started: bool,
}

impl Pending {
    fn caller(&self, now: Instant) -> Caller {
        if now < self.late_at {
            Caller::Early
        } else if now < self.gone_at {
            Caller::Late
        } else {
            Caller::Gone
        }
    }
}

impl DiskLoads {
    /// Requests the loads for a caller that waits for `wait`. Each token is cancelled when its load ends or is shed.
    pub(super) fn request(
        &self,
        namespace: NamespaceId,
        keys: &[Key],
        now: Instant,
        wait: Duration,
    ) -> Vec<CancellationToken> {
        let State { pending, arrivals } = &mut *self.state.lock();
        if !pending.has_room_for(keys.len()) {
            pending.finish_if(|load| !load.is_started && load.caller(now) != Caller::Early);
        }
        let late_at = now + wait / 2;
        let gone_at = now + wait;
        let mut loads = Vec::with_capacity(keys.len());
        for key in keys {
            *arrivals += 1;
            let prolong = |load: &mut Pending| {
                load.late_at = load.late_at.max(late_at);
                load.gone_at = load.gone_at.max(gone_at);
            };
            let create = |_: &Key| Pending { arrival: *arrivals, late_at, gone_at, is_started: false };
            if let Some(finished) = pending.join(namespace, key.clone(), prolong, create) {
                loads.push(finished);
            }
        }
        self.wake.notify_one();
        loads
    }

    /// Waits for the next request.
    pub(crate) async fn requested(&self) {
        self.wake.notified().await;
    }

    /// The keys that wait, the most urgent first. Forgets those that are no longer wanted.
    pub(crate) fn waiting(&self, now: Instant) -> Vec<Batch> {
        let pending = &mut self.state.lock().pending;
        pending.retain(|load| load.is_started || now < load.gone_at + WANTED_FOR);
        let mut waiting = Vec::from_iter(pending.iter().filter(|(_, load)| !load.is_started));
        waiting.sort_by_cached_key(|(_, load)| (load.caller(now), load.arrival));
        let mut batches: Vec<Batch> = Vec::new();
        for (&(namespace, ref key), load) in waiting {
            let caller = load.caller(now);
            match batches.iter_mut().rfind(|batch| batch.caller == caller && batch.namespace == namespace) {
                Some(batch) if batch.keys.len() < BATCH_KEYS_MAX => batch.keys.push(key.clone()),
                _ => batches.push(Batch { caller, namespace, keys: vec![key.clone()] }),
            }
        }
        batches
    }

    /// Records that a job has taken `keys`, and must [`finish`](Self::finish) them. Returns when their last caller
    /// leaves.
    pub(crate) fn start<'a>(&self, namespace: NamespaceId, keys: impl IntoIterator<Item = &'a Key>) -> Option<Instant> {
        let pending = &mut self.state.lock().pending;
        let mut gone_at = None;
        for key in keys {
            if let Some(load) = pending.get_mut(namespace, key) {
                load.is_started = true;
                gone_at = gone_at.max(Some(load.gone_at));
            }
        }
        gone_at
    }

    /// Gives `keys` up, except those that a more urgent caller than `caller` has requested since.
    pub(crate) fn shed(&self, namespace: NamespaceId, mut keys: Vec<Key>, caller: Caller, now: Instant) {
        let state = self.state.lock();
        keys.retain(|key| state.pending.get(namespace, key).is_some_and(|it| it.caller(now) >= caller));
        drop(state);
        self.finish(namespace, keys);
    }

    /// Wakes the callers that wait for these keys.
    pub(crate) fn finish(&self, namespace: NamespaceId, keys: impl IntoIterator<Item = Key>) {
        self.state.lock().pending.finish(namespace, keys);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::pending_loads::PENDING_MAX;

    const SPACE: NamespaceId = NamespaceId(1);
    const WAIT: Duration = Duration::from_secs(1);

    fn keys(names: &str) -> Vec<Key> {
        names.split(' ').map(|name| Key::new(name).unwrap()).collect()
    }

    fn order(loads: &DiskLoads, now: Instant) -> Vec<(Caller, Vec<Key>)> {
        loads.waiting(now).into_iter().map(|batch| (batch.caller, batch.keys)).collect()
    }

    #[test]
    fn callers_with_time_left_go_first_and_each_from_its_head() {
        let (loads, start) = (DiskLoads::default(), Instant::now());
        loads.request(SPACE, &keys("system old"), start, WAIT);
        let late = loads.request(SPACE, &keys("late"), start + WAIT / 2, WAIT);
        let now = start + WAIT;
        loads.request(SPACE, &keys("system z y"), now, WAIT);
        loads.request(SPACE, &keys("a"), now, WAIT);
        let expected =
            [(Caller::Early, keys("system z y a")), (Caller::Late, keys("late")), (Caller::Gone, keys("old"))];
        assert_eq!(order(&loads, now), expected);

        assert_eq!(loads.start(SPACE, &keys("system z y")), Some(now + WAIT));
        loads.shed(SPACE, keys("a late"), Caller::Late, now);
        assert!(late[0].is_cancelled());
        assert_eq!(order(&loads, now + WANTED_FOR), [(Caller::Gone, keys("a"))]);
    }

    #[test]
    fn a_full_queue_makes_room_for_a_new_caller() {
        let (loads, start) = (DiskLoads::default(), Instant::now());
        let many = Vec::from_iter((0..=PENDING_MAX).map(|number| Key::new(number.to_string()).unwrap()));
        assert_eq!(loads.request(SPACE, &many, start, WAIT).len(), PENDING_MAX);
        loads.request(SPACE, &keys("new"), start + WAIT, WAIT);
        assert_eq!(order(&loads, start + WAIT), [(Caller::Early, keys("new"))]);
    }
}
