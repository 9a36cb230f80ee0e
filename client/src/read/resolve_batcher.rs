//! Callers that ask the same shard at the same time share one call.
//!
//! Decides who asks: whoever has the turn takes along all who wait. So while one call is under way the next one gathers, and a lone caller
//! waits for nobody. A call begins after all whose keys it carries have asked, so what they get is not older than their question
//! (*Linearizable*). A caller that gives up, or is dropped while it has the turn, leaves the others where they were.

use crate::{
    error::{CallError, GetError},
    read::{cache::Resolved, resolve},
    session::Session,
};
use parking_lot::Mutex;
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

/// Those who wait, by shard and namespace.
#[derive(Debug, Default)]
pub(crate) struct ResolveBatcher(Mutex<HashMap<(ShardId, NamespaceId), Arc<Queue>>>);

#[derive(Debug, Default)]
struct Queue {
    /// Every ticket without an answer is here, or with the one who has the turn.
    waiting: Mutex<VecDeque<Arc<PendingResolve>>>,
    turn: tokio::sync::Mutex<()>,
}

/// What one caller asks for; at most as many keys as fit in one call.
#[derive(Debug)]
struct PendingResolve {
    keys: Vec<Key>,
    answer: Mutex<Option<Vec<Resolved>>>,
}

/// Tickets that somebody asks for. Those without an answer go back when it drops.
struct Taken<'q> {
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
        deadline: Instant,
    ) -> Vec<Resolved> {
        let request = |shard, keys| self.resolve_in_shard(session, namespace, shard, keys, deadline);
        resolve::each_shard(&session.control, namespace, keys, request).await
    }

    /// Resolves keys of one shard with a lease, at most [`KEYS_PER_CALL_MAX`]. One answer per key, in their order.
    async fn resolve_in_shard(
        &self,
        session: &Session,
        namespace: NamespaceId,
        shard: ShardId,
        keys: Vec<Key>,
        deadline: Instant,
    ) -> Vec<Resolved> {
        let queue = Arc::clone(self.0.lock().entry((shard, namespace)).or_default());
        let request = Arc::new(PendingResolve { keys, answer: Mutex::new(None) });
        queue.waiting.lock().push_back(Arc::clone(&request));
        // Whoever asks at the same moment comes along.
        yield_now().await;
        loop {
            let Ok(_turn) = timeout_at(deadline, queue.turn.lock()).await else {
                let late = || GetError::Deadline { last: "waiting for another call to the same shard".to_owned() };
                return request.keys.iter().map(|_| Err(late())).collect();
            };
            if let Some(answer) = request.answer.lock().take() {
                return answer;
            }
            let taken = queue.take();
            let (keys, places) = taken.keys();
            match resolve::call(session, namespace, shard, &keys, session.options.lease, deadline).await {
                Ok(resolved) => taken.answer(&resolved, &places),
                Err(error) => taken.fail(&error, &request),
            }
        }
    }
}

impl Queue {
    /// Takes as many as fit in one call, first come, first served.
    fn take(&self) -> Taken<'_> {
        let mut waiting = self.waiting.lock();
        let (mut requests, mut keys) = (Vec::new(), 0);
        while let Some(next) = waiting.front() {
            keys += next.keys.len();
            if keys > KEYS_PER_CALL_MAX && !requests.is_empty() {
                break;
            }
            requests.extend(waiting.pop_front().filter(wanted));
        }
        Taken { queue: self, requests }
    }
}

/// Whether its caller is still there.
fn wanted(request: &Arc<PendingResolve>) -> bool {
    Arc::strong_count(request) > 1
}

impl Taken<'_> {
    /// All keys, each once, and where each key of each ticket is among them.
    fn keys(&self) -> (Vec<&Key>, Vec<usize>) {
        let all = || self.requests.iter().flat_map(|request| &request.keys);
        if self.requests.len() == 1 {
            return (all().collect(), (0..self.requests[0].keys.len()).collect());
        }
        let mut known: HashMap<&Key, usize> = HashMap::new();
        let mut keys = Vec::new();
        let places = all().map(|key| {
            *known.entry(key).or_insert_with(|| {
                keys.push(key);
                keys.len() - 1
            })
        });
        let places = places.collect();
        (keys, places)
    }

    fn answer(&self, resolved: &[Resolved], places: &[usize]) {
        let mut places = places.iter();
        for request in &self.requests {
            let answer = places.by_ref().take(request.keys.len()).map(|place| resolved[*place].clone());
            *request.answer.lock() = Some(answer.collect());
        }
    }

    /// What went wrong for want of time or luck is told to `own` alone: the others have times of their own.
    fn fail(&self, error: &CallError, own: &Arc<PendingResolve>) {
        let own_only = matches!(error, CallError::Deadline { .. } | CallError::Unreachable { .. });
        for request in self.requests.iter().filter(|request| !own_only || Arc::ptr_eq(request, own)) {
            *request.answer.lock() = Some(request.keys.iter().map(|_| Err(error.clone().into())).collect());
        }
    }
}

impl Drop for Taken<'_> {
    fn drop(&mut self) {
        let mut waiting = self.queue.waiting.lock();
        for request in self.requests.drain(..).rev().filter(wanted) {
            if request.answer.lock().is_none() {
                waiting.push_front(request);
            }
        }
    }
}
