//! A circuit breaker. After an outage has cost one job its budget, later jobs fail at once until a probe succeeds.

use crate::failure::{Exception, Kind};
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

pub(super) struct Breaker {
    budget: Duration,
    /// The wait before each probe.
    pause: Duration,
    /// Why the breaker is open, if it is.
    cause: Arc<Mutex<Option<Exception>>>,
    prober: Mutex<Option<AbortOnDropHandle<()>>>,
}

impl Breaker {
    pub(super) fn new(budget: Duration, pause: Duration) -> Self {
        Self { budget, pause, cause: Arc::default(), prober: Mutex::default() }
    }

    /// Fails while the breaker is open.
    pub(super) fn check(&self) -> Result<(), Exception> {
        let Some(Exception { message, .. }) = &*self.cause.lock() else { return Ok(()) };
        Err(Exception::new(Kind::Unavailable, format!("skipped until the cluster responds: {message}")))
    }

    /// Opens the breaker if `failure` indicates an outage. It closes when `probe` gets an answer within the budget.
    pub(super) fn report<F>(&self, failure: &Exception, probe: impl Fn() -> F + Send + 'static)
    where
        F: Future<Output = Result<(), Exception>> + Send,
    {
        let mut open = self.cause.lock();
        if !is_outage(failure) || open.is_some() {
            return;
        }
        *open = Some(failure.clone());
        let budget = self.budget;
        let pause = self.pause;
        let cause = Arc::clone(&self.cause);
        *self.prober.lock() = Some(AbortOnDropHandle::new(tokio::spawn(async move {
            loop {
                sleep(pause).await;
                // The probe gets the client's full timeout, because a failover can take longer than the budget.
                let began = Instant::now();
                if !probe().await.is_err_and(|failure| is_outage(&failure)) && began.elapsed() <= budget {
                    break;
                }
            }
            *cause.lock() = None;
        })));
    }
}

pub(super) fn is_outage(failure: &Exception) -> bool {
    matches!(failure.kind, Kind::Deadline | Kind::Indeterminate | Kind::Unavailable)
}
