//! Limits the commands about objects that a client has in flight, so that overload makes them queue here.
//!
//! In a shard's queue they would outlast their attempts and be repeated, until no call ends in time. The limit follows
//! the latency of the replies, like a congestion window, so the clients of an overloaded shard all send less. A call
//! that waits for a permit does not use up its timeout while earlier calls are answered.
//!
//! Puts, parts and deletes take a `Permit` from a queue of their namespace before they call the shard.

use crate::{error::CallError, limits::TimeLimit};
use parking_lot::Mutex;
use quarry_wire::object::OBJECTS_PER_CALL_MAX;
use std::{pin::pin, time::Duration};
use tokio::{
    sync::Semaphore,
    time::{Instant, timeout_at},
};

/// Small, so that a shard answers the first calls of many clients within one attempt timeout. Quick replies double the
/// limit each round trip.
const LIMIT_FIRST: usize = 16;
const LIMIT_MIN: usize = 4;
const LIMIT_MAX: usize = 6 * OBJECTS_PER_CALL_MAX;

/// The queues of one namespace. Opens wait for the origin, which must delay neither other namespaces nor open puts.
#[derive(Debug)]
pub(crate) struct Queues {
    /// Opens of puts and parts.
    pub(crate) opens: CommandQueue,
    /// Publishes, ends of parts, and deletes.
    pub(crate) changes: CommandQueue,
}

impl Queues {
    pub(crate) fn new(attempt_timeout: Duration) -> Self {
        Self { opens: CommandQueue::new(attempt_timeout), changes: CommandQueue::new(attempt_timeout) }
    }
}

/// A FIFO queue with an adaptive limit.
#[derive(Debug)]
pub(crate) struct CommandQueue {
    permits: Semaphore,
    window: Mutex<Window>,
    attempt_timeout: Duration,
}

/// Invariant: the free and the held permits add up to `limit + excess`.
#[derive(Debug)]
struct Window {
    limit: usize,
    /// The permits to withhold as calls end, because the limit has shrunk.
    excess: usize,
    shrunk_at: Instant,
    answered_at: Instant,
}

/// The right to have one command in flight.
#[derive(Debug)]
pub(crate) struct Permit<'a> {
    queue: &'a CommandQueue,
    began: Instant,
    is_answered: bool,
}

impl CommandQueue {
    fn new(attempt_timeout: Duration) -> Self {
        let now = Instant::now();
        let window = Window { limit: LIMIT_FIRST, excess: 0, shrunk_at: now, answered_at: now };
        Self { permits: Semaphore::new(LIMIT_FIRST), window: Mutex::new(window), attempt_timeout }
    }

    /// Waits for a permit. The wait up to the last answer to another call is added to `deadline`.
    pub(crate) async fn take(&self, limit: TimeLimit, deadline: &mut Instant) -> Result<Permit<'_>, CallError> {
        let began = Instant::now();
        let original = *deadline;
        let mut permit = pin!(self.permits.acquire());
        loop {
            let result = timeout_at(*deadline, &mut permit).await;
            *deadline = limit.extend(original, self.window.lock().answered_at.saturating_duration_since(began));
            if let Ok(permit) = result {
                permit.expect("the semaphore is never closed").forget();
                return Ok(Permit { queue: self, began: Instant::now(), is_answered: false });
            }
            if Instant::now() >= *deadline {
                return Err(CallError::Deadline { last: "waiting for the shard to answer earlier calls".to_owned() });
            }
        }
    }
}

impl Permit<'_> {
    /// Returns the permit with the result of its call.
    pub(crate) fn end<T>(mut self, result: Result<T, CallError>) -> Result<T, CallError> {
        self.is_answered = result.is_ok();
        result
    }

    /// Ignores the time so far, which the shard has spent waiting for an unavailable origin.
    pub(crate) fn restart_clock(&mut self) {
        self.began = Instant::now();
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        let CommandQueue { permits, window, attempt_timeout } = self.queue;
        let now = Instant::now();
        let mut window = window.lock();
        let took = now - self.began;
        let mut freed = 1;
        if self.is_answered {
            window.answered_at = now;
        }
        // The calls that began under an earlier limit say nothing about this one.
        if took > *attempt_timeout / 2 && self.began >= window.shrunk_at {
            // A call that has timed out shows that half would still be too many.
            let limit = (window.limit / if took < *attempt_timeout { 2 } else { 8 }).max(LIMIT_MIN);
            window.excess += window.limit - limit;
            window.limit = limit;
            window.shrunk_at = now;
            window.excess -= permits.forget_permits(window.excess);
        } else if self.is_answered
            && took < *attempt_timeout / 6
            && permits.available_permits() == 0
            && window.limit < LIMIT_MAX
        {
            window.limit += 1;
            freed += 1;
        }
        let withheld = window.excess.min(freed);
        window.excess -= withheld;
        permits.add_permits(freed - withheld);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::options::Options;
    use futures::future::join_all;
    use tokio::time::sleep_until;

    /// Runs 1,500 calls from each client at once, against a shard that serves attempts in order at `cost` each, also
    /// abandoned ones. Returns the calls that succeeded, the attempts, and the last limit.
    async fn overload(clients: usize, cost: Duration) -> (usize, usize, usize) {
        let options = Options::default();
        let (limit, shard) = (TimeLimit::new(&options, None), Mutex::new((Instant::now(), 0)));
        let call = async |queue: &CommandQueue| {
            let mut deadline = limit.step();
            let permit = queue.take(limit, &mut deadline).await?;
            while Instant::now() < deadline {
                let served_at = {
                    let mut shard = shard.lock();
                    *shard = (shard.0.max(Instant::now()) + cost, shard.1 + 1);
                    shard.0
                };
                let until = deadline.min(Instant::now() + options.attempt_timeout);
                if timeout_at(until, sleep_until(served_at)).await.is_ok() {
                    return permit.end(Ok(()));
                }
            }
            permit.end(Err(CallError::Closed))
        };
        let queues: Vec<_> = (0..clients).map(|_| CommandQueue::new(options.attempt_timeout)).collect();
        let results = join_all((0..1500 * clients).map(|index| call(&queues[index % clients]))).await;
        let last = queues[0].window.lock().limit;
        assert_eq!(queues[0].permits.available_permits(), last);
        (results.iter().flatten().count(), shard.into_inner().1, last)
    }

    #[tokio::test(start_paused = true)]
    async fn overload_slows_calls_down_and_fails_none() {
        for (clients, cost_ms) in [(1, 20), (1, 80), (1, 200), (4, 20)] {
            let (done, attempts, _) = overload(clients, Duration::from_millis(cost_ms)).await;
            assert!(done == 1500 * clients && attempts < done + done / 10, "{clients}, {cost_ms}: {done}, {attempts}");
        }
        assert_eq!(overload(1, Duration::from_millis(1)).await, (1500, 1500, LIMIT_MAX));
    }

    #[tokio::test(start_paused = true)]
    async fn without_answers_all_calls_end_within_their_timeout() {
        let began = Instant::now();
        assert_eq!(overload(1, Duration::from_secs(3600)).await.0, 0);
        assert!(began.elapsed() < Options::default().timeout + Duration::from_secs(1));
    }
}
