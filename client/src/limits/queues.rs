//! Limits the commands about objects that a client has in flight, so that overload makes them queue here.
//!
//! In a shard's queue they would outlast their attempts and be repeated, until no call ends in time. The limit follows
//! the latency of the replies, like a congestion window, so the clients of an overloaded shard all send less. A call
//! that waits for a permit does not use up its timeout while earlier calls are answered.
//!
//! Puts, parts and deletes take a `Permit` from a queue of their namespace before they call the shard.

use super::{
    deadline::Deadline,
    limiter::{Limiter, Share},
};
use crate::error::CallError;
use quarry_fabric::Activity;
use quarry_wire::object::OBJECTS_PER_CALL_MAX;
use std::time::Duration;
use tokio::time::Instant;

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

#[derive(Debug)]
pub(crate) struct CommandQueue {
    limiter: Limiter,
    answers: Activity,
    attempt_timeout: Duration,
}

/// The right to have one command in flight.
#[derive(Debug)]
pub(crate) struct Permit<'a> {
    queue: &'a CommandQueue,
    share: Share<'a>,
}

impl CommandQueue {
    fn new(attempt_timeout: Duration) -> Self {
        Self { limiter: Limiter::new(LIMIT_FIRST), answers: Activity::default(), attempt_timeout }
    }

    /// Waits for a permit, for as long as other calls are answered.
    pub(crate) async fn take(&self, deadline: &Deadline) -> Result<Permit<'_>, CallError> {
        match deadline.in_queue(Duration::ZERO, || self.answers.last_completion(), self.limiter.admit(1)).await {
            Some(share) => Ok(Permit { queue: self, share }),
            None => Err(CallError::Deadline { last: "waiting for the shard to answer earlier calls".to_owned() }),
        }
    }
}

impl Permit<'_> {
    /// Returns the permit with the result of its call. A quick answer raises a limit that is used up.
    pub(crate) fn end<T>(self, result: Result<T, CallError>) -> Result<T, CallError> {
        let CommandQueue { limiter, answers, attempt_timeout } = self.queue;
        if result.is_ok() {
            answers.record();
            if self.share.began.elapsed() < *attempt_timeout / 6 && limiter.free() == 0 {
                limiter.resize(|limit| LIMIT_MAX.min(limit + 1));
            }
        }
        result
    }

    /// Ignores the time so far, which the shard has spent waiting for an unavailable origin.
    pub(crate) fn restart_clock(&mut self) {
        self.share.began = Instant::now();
    }
}

/// A late call lowers the limit, even if it is cancelled.
impl Drop for Permit<'_> {
    fn drop(&mut self) {
        let took = self.share.began.elapsed();
        if took >= self.queue.attempt_timeout {
            // A call that has timed out shows that half would still be too many.
            self.share.back_off(8, LIMIT_MIN);
        } else if took > self.queue.attempt_timeout / 2 {
            self.share.back_off(2, LIMIT_MIN);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{config::options::Options, limits::TimeLimit};
    use futures::future::join_all;
    use parking_lot::Mutex;
    use tokio::time::{sleep_until, timeout_at};

    /// Runs 1,500 calls from each client at once, against a shard that serves attempts in order at `cost` each, also
    /// abandoned ones. Returns the calls that succeeded, the attempts, and the last limit.
    async fn overload(clients: usize, cost: Duration) -> (usize, usize, usize) {
        let options = Options::default();
        let (limit, shard) = (TimeLimit::new(&options, None), Mutex::new((Instant::now(), 0)));
        let call = async |queue: &CommandQueue| {
            let deadline = Deadline::moving(limit);
            let permit = queue.take(&deadline).await?;
            while !deadline.left().is_zero() {
                let served_at = {
                    let mut shard = shard.lock();
                    *shard = (shard.0.max(Instant::now()) + cost, shard.1 + 1);
                    shard.0
                };
                let until = deadline.at().min(Instant::now() + options.attempt_timeout);
                if timeout_at(until, sleep_until(served_at)).await.is_ok() {
                    return permit.end(Ok(()));
                }
            }
            permit.end(Err(CallError::Closed))
        };
        let queues: Vec<_> = (0..clients).map(|_| CommandQueue::new(options.attempt_timeout)).collect();
        let results = join_all((0..1500 * clients).map(|index| call(&queues[index % clients]))).await;
        let last = queues[0].limiter.limit();
        assert_eq!(queues[0].limiter.free(), last);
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
