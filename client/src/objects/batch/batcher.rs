//! Gathers requests into batches while others are in flight.
//!
//! A caller sends its request itself, at once, if a *flight* is free. Otherwise it joins the open batch. That leaves when
//! a flight ends, when it is full, or shortly after its first request, so a stuck flight delays it only that long.
//!
//! No request joins a batch that has left, so no reply predates its call. A task of its own sends each batch, so a
//! cancelled caller affects no other. `requests` has one batcher for each kind of request.

use crate::session::calls::Scope;
use futures::future::join_all;
use parking_lot::Mutex;
use quarry_wire::object::OBJECTS_PER_CALL_MAX;
use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};
use tokio::{
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot},
    time::{Instant, sleep_until},
};
use tokio_util::task::TaskTracker;

/// The requests of one key that may be in flight before further ones gather. With one, two threads would take turns.
const FLIGHTS: usize = 2;
/// The longest wait of a batch for a flight.
const LINGER: Duration = Duration::from_millis(3);

/// The flights and the open batch of each key `K`, for requests `Q` with replies `R`.
pub(super) struct Batcher<K, Q, R>(Mutex<BTreeMap<K, Queue<Q, R>>>);

/// How a caller goes on.
#[derive(Debug)]
pub(crate) enum Turn<R> {
    /// Its batch has this reply.
    Answered(R),
    /// It sends its request itself, and keeps the flight until that has ended.
    Alone(Flight),
}

/// Makes later requests gather until it is dropped. The default does not.
#[derive(Debug, Default)]
pub(crate) struct Flight {
    _permit: Option<OwnedSemaphorePermit>,
}

struct Queue<Q, R> {
    flights: Arc<Semaphore>,
    open: Option<Open<Q, R>>,
}

struct Open<Q, R> {
    items: mpsc::UnboundedSender<Item<Q, R>>,
    count: usize,
    /// The batch leaves when this is dropped.
    _room: oneshot::Sender<()>,
}

struct Item<Q, R> {
    request: Q,
    deadline: Instant,
    reply: oneshot::Sender<Turn<R>>,
}

/// A batch that has not left.
struct Batch<Q, R> {
    items: mpsc::UnboundedReceiver<Item<Q, R>>,
    full: oneshot::Receiver<()>,
    flights: Arc<Semaphore>,
    leaves_at: Instant,
}

impl<K: Ord, Q: Send + 'static, R: Send + 'static> Batcher<K, Q, R> {
    /// Decides whether the caller sends its request itself, and otherwise calls `request` and waits for the batch.
    ///
    /// The `send` of the batch's first request gets all requests and their earliest deadline. A caller for which it has
    /// no reply goes on alone.
    pub(super) async fn submit<F: Future<Output = Vec<Option<R>>> + Send + 'static>(
        &self,
        (tasks, runtime): (&TaskTracker, &Handle),
        key: K,
        deadline: Instant,
        request: impl FnOnce() -> Q,
        send: impl FnOnce(Vec<Q>, Instant) -> F + Send + 'static,
    ) -> Turn<R> {
        let (replied, batch) = {
            let mut queues = self.0.lock();
            let queue = queues.entry(key).or_insert_with(Queue::new);
            let permit = Arc::clone(&queue.flights).try_acquire_owned().ok();
            if permit.is_some() || deadline <= Instant::now() + 2 * LINGER {
                return Turn::Alone(Flight { _permit: permit });
            }
            let (reply, replied) = oneshot::channel();
            (replied, queue.join(Item { request: request(), deadline, reply }))
        };
        if let Some(batch) = batch {
            tasks.spawn_on(Scope::current().run(batch.run(send)), runtime);
        }
        replied.await.unwrap_or_else(|_| Turn::alone())
    }
}

impl<R> Turn<R> {
    /// For a request that no other should wait for.
    pub(crate) fn alone() -> Self {
        Self::Alone(Flight::default())
    }
}

impl<Q, R> Queue<Q, R> {
    fn new() -> Self {
        Self { flights: Arc::new(Semaphore::new(FLIGHTS)), open: None }
    }

    /// Adds `item` to the open batch, or else to a new one, which it returns.
    fn join(&mut self, mut item: Item<Q, R>) -> Option<Batch<Q, R>> {
        if let Some(open) = &mut self.open {
            match open.items.send(item) {
                Ok(()) => {
                    open.count += 1;
                    if open.count == OBJECTS_PER_CALL_MAX {
                        self.open = None;
                    }
                    return None;
                }
                // That batch has left.
                Err(refused) => item = refused.0,
            }
        }
        let (sender, items) = mpsc::unbounded_channel();
        let (room, full) = oneshot::channel();
        drop(sender.send(item));
        self.open = Some(Open { items: sender, count: 1, _room: room });
        Some(Batch { items, full, flights: Arc::clone(&self.flights), leaves_at: Instant::now() + LINGER })
    }
}

impl<Q, R> Batch<Q, R> {
    /// Waits until the batch leaves, sends it, and hands out the replies. Ends early once all callers are cancelled.
    async fn run<F: Future<Output = Vec<Option<R>>>>(mut self, send: impl FnOnce(Vec<Q>, Instant) -> F) {
        let permit = tokio::select! {
            biased;
            permit = self.flights.acquire_owned() => permit.ok(),
            _ = self.full => None,
            () = sleep_until(self.leaves_at) => None,
        };
        let flight = Flight { _permit: permit };
        self.items.close();
        let mut items = Vec::new();
        while let Some(item) = self.items.recv().await {
            items.push(item);
        }
        items.retain(|item| !item.reply.is_closed());
        let Some(deadline) = items.iter().map(|item| item.deadline).min() else { return };
        if items.len() == 1 {
            drop(items.remove(0).reply.send(Turn::Alone(flight)));
            return;
        }

        let (requests, mut callers): (Vec<_>, Vec<_>) = items.into_iter().map(|it| (it.request, it.reply)).unzip();
        let departures: Vec<_> = callers.iter_mut().map(oneshot::Sender::closed).collect();
        let replies = tokio::select! {
            replies = Box::pin(send(requests, deadline)) => replies,
            _ = join_all(departures) => return,
        };
        drop(flight);
        for (caller, reply) in callers.into_iter().zip(replies) {
            // The caller may have stopped waiting.
            drop(caller.send(reply.map_or_else(Turn::alone, Turn::Answered)));
        }
    }
}

impl<K, Q, R> Default for Batcher<K, Q, R> {
    fn default() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }
}

impl<K, Q, R> fmt::Debug for Batcher<K, Q, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Batcher").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{FutureExt as _, future::join};
    use tokio::time::sleep;

    const MS: Duration = Duration::from_millis(1);
    const ROUND_TRIP: Duration = Duration::from_millis(20);

    /// The reply to a number is the numbers of its batch. Number 13 gets none.
    #[derive(Default)]
    struct Numbers(Batcher<u8, usize, Vec<usize>>);

    impl Numbers {
        async fn submit(&self, key: u8, number: usize, timeout: Duration) -> Turn<Vec<usize>> {
            let send = |numbers: Vec<usize>, _| async move {
                sleep(ROUND_TRIP).await;
                numbers.iter().map(|it| if *it == 13 { None } else { Some(numbers.clone()) }).collect()
            };
            let tasks = (&TaskTracker::new(), &Handle::current());
            self.0.submit(tasks, key, Instant::now() + timeout, || number, send).await
        }

        /// The numbers of the batch, or none if `number` goes alone.
        async fn batch_of(&self, number: usize) -> Vec<usize> {
            match self.submit(0, number, 1000 * MS).await {
                Turn::Answered(numbers) => numbers,
                Turn::Alone(_) => Vec::new(),
            }
        }

        /// Takes all flights of key 0, which needs no wait.
        fn occupy(&self) -> Vec<Turn<Vec<usize>>> {
            (0..FLIGHTS).map(|_| self.submit(0, 0, 1000 * MS).now_or_never().unwrap()).collect()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_waits_only_behind_flights_of_its_key_and_only_if_it_has_the_time() {
        let numbers = Numbers::default();
        drop(numbers.occupy());
        let _flights = numbers.occupy();
        assert!(matches!(numbers.submit(1, 1, 1000 * MS).now_or_never(), Some(Turn::Alone(_))));
        assert!(matches!(numbers.submit(0, 1, LINGER).now_or_never(), Some(Turn::Alone(_))));
        assert!(numbers.submit(0, 1, 1000 * MS).now_or_never().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_batch_leaves_when_a_flight_ends_or_it_is_full_and_passes_stuck_flights() {
        for (flights_take, count, waits) in [(MS, 2, MS), (1000 * MS, 48, Duration::ZERO), (1000 * MS, 2, LINGER)] {
            let (numbers, began) = (Numbers::default(), Instant::now());
            let flights = numbers.occupy();
            tokio::spawn(sleep(flights_take).map(|()| drop(flights)));
            let batches = join_all((100..100 + count).map(|number| numbers.batch_of(number))).await;
            assert!(batches.iter().all(|batch| batch.len() == count));
            assert_eq!(began.elapsed(), waits + ROUND_TRIP);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_joins_no_batch_that_is_full_or_has_left() {
        let numbers = Numbers::default();
        let _flights = numbers.occupy();
        let early = join_all((100..150).map(|number| numbers.batch_of(number)));
        let late = sleep(LINGER + MS).then(|()| join_all([1, 2].map(|number| numbers.batch_of(number))));
        let (early, late) = join(early, late).await;
        assert_eq!((&early[0], &early[49]), (&Vec::from_iter(100..148), &vec![148, 149]));
        assert_eq!(late, [[1, 2], [1, 2]]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_cancelled_request_is_not_sent_and_one_without_a_reply_goes_on_alone() {
        let numbers = Numbers::default();
        let _flights = numbers.occupy();
        assert_eq!(numbers.batch_of(0).now_or_never(), None);
        assert_eq!(join_all([13, 1].map(|number| numbers.batch_of(number))).await, [vec![], vec![13, 1]]);
    }
}
