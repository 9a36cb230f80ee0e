//! A circuit breaker. After an outage has cost one job its budget, later jobs fail at once until a probe succeeds.

use super::BlockError;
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
