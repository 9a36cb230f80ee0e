//! The queue of `cache` values that callers want back from the disk tier, and the order in which they load. Lookups,
//! resolves and pins add keys and wait for a limited time. The task in `copies/tier/loads.rs` serves the queue. All
//! callers of a key share one load.
//!
//! Under overload, a first-in-first-out queue would reach each key just as its caller times out, so every load would be
//! wasted. Callers with time left therefore go first, in the order of their arrival. Each caller's keys keep their
//! order, because a block of a prompt is useless without those before it.
//!
//! To *shed* a load is to give it up before it starts. Its callers wake, and count the value as a miss.

use super::pending_loads::PendingLoads;
use parking_lot::Mutex;
use quarry_wire::{ids::NamespaceId, key::Key};
use std::time::Duration;
use tokio::{sync::Notify, time::Instant};
use tokio_util::sync::CancellationToken;

/// A load may start for this long after its caller has left, so that the value is there for the next one.
const WANTED_FOR: Duration = Duration::from_secs(5);
/// Maximum keys per batch. Planning a batch holds the replica's lock, during which no log entry can be applied.
const BATCH_KEYS_MAX: usize = 512;

/// The rank of a load, by how much time its latest caller has left. A smaller value is more urgent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Rank {
    /// More than half of its wait is left.
    Early,
    /// It still waits, but half of its wait is over.
    Late,
    /// It has stopped waiting.
    Gone,
}

/// Keys whose loads have not started.
pub(crate) struct Batch {
    pub(crate) rank: Rank,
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
    /// When the last caller becomes [`Rank::Late`].
    late_at: Instant,
    /// When the last caller stops waiting.
    gone_at: Instant,
    is_started: bool,
}

impl Pending {
    fn rank(&self, now: Instant) -> Rank {
        if now < self.late_at {
            Rank::Early
        } else if now < self.gone_at {
            Rank::Late
        } else {
            Rank::Gone
        }
    }
}

impl DiskLoads {
    /// Requests the loads for a caller that waits for `wait`. Returns one cancellation token per load, which fires when
    /// the load ends or is shed. A key that does not fit into the queue gets neither a load nor a token.
    pub(super) fn request(
        &self,
        namespace: NamespaceId,
        keys: &[Key],
        now: Instant,
        wait: Duration,
    ) -> Vec<CancellationToken> {
        let State { pending, arrivals } = &mut *self.state.lock();
        if !pending.has_room_for(keys.len()) {
            // A full queue makes room by shedding the loads whose callers are late or gone.
            pending.finish_if(|load| !load.is_started && load.rank(now) != Rank::Early);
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
        waiting.sort_by_cached_key(|(_, load)| (load.rank(now), load.arrival));
        let mut batches: Vec<Batch> = Vec::new();
        for (&(namespace, ref key), load) in waiting {
            let rank = load.rank(now);
            match batches.iter_mut().rfind(|batch| batch.rank == rank && batch.namespace == namespace) {
                Some(batch) if batch.keys.len() < BATCH_KEYS_MAX => batch.keys.push(key.clone()),
                _ => batches.push(Batch { rank, namespace, keys: vec![key.clone()] }),
            }
        }
        batches
    }

    /// Records that a job has taken `keys`. The job must [`finish`](Self::finish) them. Returns the time at which their
    /// last caller stops waiting, or `None` if none of them is pending.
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

    /// Sheds the loads of `keys`, which had this `rank`. A key stays if a new request has made it more urgent.
    pub(crate) fn shed(&self, namespace: NamespaceId, mut keys: Vec<Key>, rank: Rank, now: Instant) {
        let state = self.state.lock();
        keys.retain(|key| state.pending.get(namespace, key).is_some_and(|it| it.rank(now) >= rank));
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

    fn order(loads: &DiskLoads, now: Instant) -> Vec<(Rank, Vec<Key>)> {
        loads.waiting(now).into_iter().map(|batch| (batch.rank, batch.keys)).collect()
    }

    #[test]
    fn callers_with_time_left_go_first_and_each_from_its_head() {
        let (loads, start) = (DiskLoads::default(), Instant::now());
        loads.request(SPACE, &keys("system old"), start, WAIT);
        let late = loads.request(SPACE, &keys("late"), start + WAIT / 2, WAIT);
        let now = start + WAIT;
        loads.request(SPACE, &keys("system z y"), now, WAIT);
        loads.request(SPACE, &keys("a"), now, WAIT);
        let expected = [(Rank::Early, keys("system z y a")), (Rank::Late, keys("late")), (Rank::Gone, keys("old"))];
        assert_eq!(order(&loads, now), expected);

        assert_eq!(loads.start(SPACE, &keys("system z y")), Some(now + WAIT));
        loads.shed(SPACE, keys("a late"), Rank::Late, now);
        assert!(late[0].is_cancelled());
        assert_eq!(order(&loads, now + WANTED_FOR), [(Rank::Gone, keys("a"))]);
    }

    #[test]
    fn a_full_queue_makes_room_for_a_new_caller() {
        let (loads, start) = (DiskLoads::default(), Instant::now());
        let many = Vec::from_iter((0..=PENDING_MAX).map(|number| Key::new(number.to_string()).unwrap()));
        assert_eq!(loads.request(SPACE, &many, start, WAIT).len(), PENDING_MAX);
        loads.request(SPACE, &keys("new"), start + WAIT, WAIT);
        assert_eq!(order(&loads, start + WAIT), [(Rank::Early, keys("new"))]);
    }
}
