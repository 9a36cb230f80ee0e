//! Batches concurrent resolves for the same shard into one call.
//!
//! The caller that holds the send lock sends all queued requests. The next batch accumulates while a call is in flight,
//! so a single caller never waits. A call starts after all its requests were queued, so no result predates its request
//! (*Linearizable*). If the sender times out or is cancelled, the other requests return to the queue.

use crate::{
    error::{CallError, GetError},
    read::resolve::{self, ResolveOptions, cache::Resolved},
    session::Session,
};
use parking_lot::Mutex;
use quarry_proto::confirmation::Confirmation;
use quarry_wire::{
    ids::{NamespaceId, ShardId},
    key::Key,
    limits::KEYS_PER_CALL_MAX,
};
use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
};
use tokio::{
    task::yield_now,
    time::{Instant, timeout_at},
};

/// One request queue per shard and namespace.
#[derive(Debug, Default)]
pub(crate) struct ResolveBatcher(Mutex<HashMap<(ShardId, NamespaceId), Arc<Queue>>>);

#[derive(Debug, Default)]
struct Queue {
    /// Every unanswered request is either here or in the in-flight batch.
    waiting: Mutex<VecDeque<Arc<PendingResolve>>>,
    send_lock: tokio::sync::Mutex<()>,
}

/// One caller's request. Its keys fit in one call.
#[derive(Debug)]
struct PendingResolve {
    keys: Vec<Key>,
    confirmation: Confirmation,
    answer: Mutex<Option<Vec<Resolved>>>,
}

/// The requests of one call. Dropping the batch requeues the unanswered ones.
struct InFlightBatch<'q> {
    queue: &'q Queue,
    requests: Vec<Arc<PendingResolve>>,
}

impl ResolveBatcher {
    /// Resolves `keys` with a lease. One result per key, in order.
    pub(crate) async fn resolve(
        &self,
        session: &Session,
        namespace: NamespaceId,
        keys: &[Key],
        confirmation: Confirmation,
        deadline: Instant,
    ) -> Vec<Resolved> {
        let request = |shard, keys| self.resolve_in_shard(session, namespace, shard, keys, confirmation, deadline);
        resolve::each_shard(&session.control, namespace, keys, request).await
    }

    /// Finds or creates a queue. A new one replaces those of deleted namespaces.
    fn queue(&self, session: &Session, shard: ShardId, namespace: NamespaceId) -> Arc<Queue> {
        if let Some(queue) = self.0.lock().get(&(shard, namespace)) {
            return Arc::clone(queue);
        }
        let view = session.control.view().read();
        let mut queues = self.0.lock();
        queues.retain(|(_, of), _| !view.is_deleted(*of));
        Arc::clone(queues.entry((shard, namespace)).or_default())
    }

    /// Resolves at most [`KEYS_PER_CALL_MAX`] keys of one shard with a lease. One result per key, in order.
    async fn resolve_in_shard(
        &self,
        session: &Session,
        namespace: NamespaceId,
        shard: ShardId,
        keys: Vec<Key>,
        confirmation: Confirmation,
        deadline: Instant,
    ) -> Vec<Resolved> {
        let queue = self.queue(session, shard, namespace);
        let request = Arc::new(PendingResolve { keys, confirmation, answer: Mutex::new(None) });
        queue.waiting.lock().push_back(Arc::clone(&request));
        // Let concurrent callers join the batch.
        yield_now().await;
        loop {
            let Ok(_guard) = timeout_at(deadline, queue.send_lock.lock()).await else {
                let timed_out = || GetError::Deadline { last: "waiting for another call to the same shard".to_owned() };
                let answer = request.answer.lock().take();
                return answer.unwrap_or_else(|| request.keys.iter().map(|_| Err(timed_out())).collect());
            };
            if let Some(answer) = request.answer.lock().take() {
                return answer;
            }
            let batch = queue.take();
            let (keys, indexes) = batch.keys();
            let options = ResolveOptions { lease: session.options.lease, confirmation: batch.confirmation() };
            match resolve::call(session, namespace, shard, &keys, options, deadline).await {
                Ok(resolved) => batch.answer(&resolved, &indexes),
                Err(error) => batch.fail(&error, &request),
            }
            drop(batch);
            // Queuing for the lock again would make the sender wait for the call of a later request.
            if let Some(answer) = request.answer.lock().take() {
                return answer;
            }
        }
    }
}

impl Queue {
    /// Dequeues as many requests as fit in one call, in FIFO order.
    fn take(&self) -> InFlightBatch<'_> {
        let mut waiting = self.waiting.lock();
        let mut requests = Vec::new();
        let mut keys = 0;
        while let Some(next) = waiting.front() {
            keys += next.keys.len();
            if keys > KEYS_PER_CALL_MAX && !requests.is_empty() {
                break;
            }
            requests.extend(waiting.pop_front().filter(has_waiter));
        }
        InFlightBatch { queue: self, requests }
    }
}

/// Whether the caller still waits for `request`.
fn has_waiter(request: &Arc<PendingResolve>) -> bool {
    Arc::strong_count(request) > 1
}

impl InFlightBatch<'_> {
    /// The deduplicated keys, and the index among them of each key of each request.
    fn keys(&self) -> (Vec<&Key>, Vec<usize>) {
        let all = || self.requests.iter().flat_map(|request| &request.keys);
        if self.requests.len() == 1 {
            return (all().collect(), (0..self.requests[0].keys.len()).collect());
        }
        let mut known: HashMap<&Key, usize> = HashMap::new();
        let mut keys = Vec::new();
        let indexes = all().map(|key| {
            *known.entry(key).or_insert_with(|| {
                keys.push(key);
                keys.len() - 1
            })
        });
        let indexes = indexes.collect();
        (keys, indexes)
    }

    /// The strictest confirmation among the requests.
    fn confirmation(&self) -> Confirmation {
        let accepts_lease = self.requests.iter().all(|request| request.confirmation == Confirmation::LeaderLease);
        if accepts_lease { Confirmation::LeaderLease } else { Confirmation::Majority }
    }

    fn answer(&self, resolved: &[Resolved], indexes: &[usize]) {
        let mut indexes = indexes.iter();
        for request in &self.requests {
            let answer = indexes.by_ref().take(request.keys.len()).map(|index| resolved[*index].clone());
            *request.answer.lock() = Some(answer.collect());
        }
    }

    /// Fails the batch. A timeout or a connection error fails only `own`, since the others have their own deadlines.
    fn fail(&self, error: &CallError, own: &Arc<PendingResolve>) {
        let own_only = matches!(error, CallError::Deadline { .. } | CallError::Unreachable { .. });
        for request in self.requests.iter().filter(|request| !own_only || Arc::ptr_eq(request, own)) {
            *request.answer.lock() = Some(request.keys.iter().map(|_| Err(error.clone().into())).collect());
        }
    }
}

impl Drop for InFlightBatch<'_> {
    fn drop(&mut self) {
        let mut waiting = self.queue.waiting.lock();
        for request in self.requests.drain(..).rev().filter(has_waiter) {
            if request.answer.lock().is_none() {
                waiting.push_front(request);
            }
        }
    }
}
