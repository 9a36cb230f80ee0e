//! Gathers requests into batches. A batch leaves when it is full, or shortly after its first request.
//!
//! A task of its own sends each batch, so a cancelled caller affects no other.
//!
//! `requests` has one batcher for each kind of request. A caller that gets no reply sends its request alone.

use crate::session::calls::Scope;
use futures::future::join_all;
use parking_lot::Mutex;
use quarry_wire::object::OBJECTS_PER_CALL_MAX;
use std::{collections::BTreeMap, fmt, time::Duration};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, timeout_at},
};
use tokio_util::task::TaskTracker;

/// How long a batch waits for more requests.
const LINGER: Duration = Duration::from_millis(3);

/// The open batch of each key `K`, for requests `Q` with replies `R`.
pub(super) struct Batcher<K, Q, R>(Mutex<BTreeMap<K, Open<Q, R>>>);

struct Open<Q, R> {
    items: mpsc::UnboundedSender<Item<Q, R>>,
    count: usize,
}

struct Item<Q, R> {
    request: Q,
    deadline: Instant,
    reply: oneshot::Sender<R>,
}

impl<K: Ord, Q: Send + 'static, R: Send + 'static> Batcher<K, Q, R> {
    /// Returns the reply to `request`. `None` if it was alone and was not sent, or if `send` had no reply for it.
    ///
    /// The `send` of the batch's first request gets all requests and their earliest deadline.
    pub(super) async fn submit<F: Future<Output = Vec<R>> + Send + 'static>(
        &self,
        tasks: &TaskTracker,
        key: K,
        (request, deadline): (Q, Instant),
        send: impl FnOnce(Vec<Q>, Instant) -> F + Send + 'static,
    ) -> Option<R> {
        let (reply, replied) = oneshot::channel();
        if let Some(items) = self.join(key, Item { request, deadline, reply }) {
            tasks.spawn(Scope::current().run(run(items, Instant::now() + LINGER, send)));
        }
        replied.await.ok()
    }

    /// Adds `item` to the open batch, or else to a new one, which it returns.
    fn join(&self, key: K, mut item: Item<Q, R>) -> Option<mpsc::UnboundedReceiver<Item<Q, R>>> {
        let mut batches = self.0.lock();
        if let Some(open) = batches.get_mut(&key) {
            match open.items.send(item) {
                Ok(()) => {
                    open.count += 1;
                    if open.count == OBJECTS_PER_CALL_MAX {
                        batches.remove(&key);
                    }
                    return None;
                }
                // That batch has already been sent.
                Err(refused) => item = refused.0,
            }
        }
        let (items, receiver) = mpsc::unbounded_channel();
        drop(items.send(item));
        batches.insert(key, Open { items, count: 1 });
        Some(receiver)
    }
}

/// Collects one batch until it is full or `leaves_at`, sends it, and hands out the replies. Ends early once all its
/// callers are cancelled.
async fn run<Q, R, F: Future<Output = Vec<R>>>(
    mut receiver: mpsc::UnboundedReceiver<Item<Q, R>>,
    leaves_at: Instant,
    send: impl FnOnce(Vec<Q>, Instant) -> F,
) {
    let mut items = Vec::new();
    while let Ok(Some(item)) = timeout_at(leaves_at, receiver.recv()).await {
        items.push(item);
    }
    receiver.close();
    while let Some(item) = receiver.recv().await {
        items.push(item);
    }
    items.retain(|item| !item.reply.is_closed());
    let Some(deadline) = items.iter().map(|item| item.deadline).min() else { return };
    if items.len() == 1 {
        // A lone caller gets no reply from here, and sends its request itself.
        return;
    }
    let (requests, mut callers): (Vec<_>, Vec<_>) = items.into_iter().map(|item| (item.request, item.reply)).unzip();
    let departures: Vec<_> = callers.iter_mut().map(oneshot::Sender::closed).collect();
    let replies = tokio::select! {
        replies = Box::pin(send(requests, deadline)) => replies,
        _ = join_all(departures) => return,
    };
    for (caller, reply) in callers.into_iter().zip(replies) {
        // The caller may have stopped waiting.
        drop(caller.send(reply));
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
    use futures::FutureExt as _;

    /// Submits `number`. The reply is the number and the size of its batch.
    async fn submit(batcher: &Batcher<u8, usize, (usize, usize)>, key: u8, number: usize) -> Option<(usize, usize)> {
        let send = |numbers: Vec<usize>, _| async move { numbers.iter().map(|it| (*it, numbers.len())).collect() };
        batcher.submit(&TaskTracker::new(), key, (number, Instant::now()), send).await
    }

    #[tokio::test(start_paused = true)]
    async fn batches_have_a_limit_and_one_key_and_a_lone_request_is_not_sent() {
        let batcher = Batcher::default();
        let replies = join_all((0..101).map(|number| submit(&batcher, u8::from(number == 100), number))).await;
        let expected = (0..100).map(|number| Some((number, if number < 96 { 48 } else { 4 })));
        assert_eq!(replies, expected.chain([None]).collect::<Vec<_>>());
    }

    #[tokio::test(start_paused = true)]
    async fn a_cancelled_request_is_not_sent_and_its_batch_goes_on() {
        let batcher = Batcher::default();
        assert_eq!(submit(&batcher, 0, 0).now_or_never(), None);
        assert_eq!(join_all([1, 2].map(|number| submit(&batcher, 0, number))).await, [Some((1, 2)), Some((2, 2))]);
    }
}
