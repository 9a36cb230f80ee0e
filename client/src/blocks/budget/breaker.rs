//! A circuit breaker. After an outage has cost one job its budget, later jobs fail at once until a probe succeeds.
//!
//! `guard.rs` keeps one for lookups and one for stores. See `docs/internals/slow-nodes.md` for all rules about slow and
//! failed nodes.

use crate::blocks::BlockError;
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

pub(super) struct Breaker {
    /// The time within which a probe must be answered to close the breaker, if there is a limit.
    budget: Option<Duration>,
    /// The wait before each probe.
    pause: Duration,
    /// Why the breaker is open, if it is.
    cause: Arc<Mutex<Option<String>>>,
    prober: Mutex<Option<AbortOnDropHandle<()>>>,
}

impl Breaker {
    pub(super) fn new(budget: Option<Duration>, pause: Duration) -> Self {
        Self { budget, pause, cause: Arc::default(), prober: Mutex::default() }
    }

    /// Fails while the breaker is open.
    pub(super) fn check(&self) -> Result<(), BlockError> {
        self.cause.lock().clone().map_or(Ok(()), |cause| Err(BlockError::Skipped { cause }))
    }

    /// Opens the breaker if `failure` indicates an outage. It closes when `probe` gets an answer within the budget.
    pub(super) fn report<F>(&self, failure: &BlockError, probe: impl Fn() -> F + Send + 'static)
    where
        F: Future<Output = Result<(), BlockError>> + Send,
    {
        let mut open = self.cause.lock();
        if !failure.is_outage() || open.is_some() {
            return;
        }
        *open = Some(failure.to_string());
        let budget = self.budget;
        let pause = self.pause;
        let cause = Arc::clone(&self.cause);
        *self.prober.lock() = Some(AbortOnDropHandle::new(tokio::spawn(async move {
            loop {
                sleep(pause).await;
                // The probe gets the client's full timeout, because a failover can take longer than the budget.
                let began = Instant::now();
                let is_outage = probe().await.is_err_and(|failure| failure.is_outage());
                if !is_outage && budget.is_none_or(|budget| began.elapsed() <= budget) {
                    break;
                }
            }
            *cause.lock() = None;
        })));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CallError;

    const MS: Duration = Duration::from_millis(1);

    fn outage() -> BlockError {
        CallError::Deadline { last: String::new() }.into()
    }

    /// Opens a breaker that pauses 100 ms, answers its probes with `replies` after their delays, and checks when it closes.
    async fn assert_closes_at(ms: u32, budget: Option<Duration>, replies: Vec<(Duration, Result<(), BlockError>)>) {
        let breaker = Breaker::new(budget, 100 * MS);
        let replies = Mutex::new(replies.into_iter());
        breaker.report(&outage(), move || {
            let (delay, reply) = replies.lock().next().unwrap();
            async move {
                sleep(delay).await;
                reply
            }
        });
        // A second outage must not replace the running probes.
        breaker.report(&outage(), || async { Ok(()) });
        sleep((ms - 1) * MS).await;
        assert!(matches!(breaker.check(), Err(BlockError::Skipped { .. })));
        sleep(2 * MS).await;
        assert!(breaker.check().is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn only_an_outage_opens_the_breaker() {
        let breaker = Breaker::new(None, MS);
        breaker.report(&BlockError::Limited, || async { Ok(()) });
        assert!(breaker.check().is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn the_first_probe_that_is_answered_within_the_budget_closes_the_breaker() {
        let replies = vec![(10 * MS, Err(outage())), (501 * MS, Ok(())), (500 * MS, Ok(()))];
        assert_closes_at(110 + 601 + 600, Some(500 * MS), replies).await;
    }

    #[tokio::test(start_paused = true)]
    async fn without_a_budget_even_a_late_refusal_closes_the_breaker() {
        assert_closes_at(60_100, None, vec![(60_000 * MS, Err(BlockError::Limited))]).await;
    }
}
