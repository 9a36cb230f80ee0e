//! Waiting for a condition, with a deadline.

use std::{fmt::Display, time::Duration};
use tokio::time::{Instant, sleep};

/// Timeout for any operation of a healthy cluster, with a margin for busy machines.
pub const TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Polls `check` until it returns a value.
///
/// # Panics
/// At the deadline, with `what` in the message.
pub async fn eventually<T>(deadline: Duration, what: impl Display, mut check: impl AsyncFnMut() -> Option<T>) -> T {
    let until = Instant::now() + deadline;
    loop {
        if let Some(found) = check().await {
            return found;
        }
        assert!(Instant::now() < until, "timed out after {deadline:?} waiting until: {what}");
        sleep(POLL_INTERVAL).await;
    }
}

/// Runs calls that must succeed with [`TIMEOUT`] in place of their client's shorter timeout.
pub fn patiently<F: Future>(calls: F) -> impl Future<Output = F::Output> {
    quarry_client::with_deadline(Instant::now() + TIMEOUT, calls)
}

/// [`eventually`] within [`TIMEOUT`].
pub async fn soon<T>(what: impl Display, check: impl AsyncFnMut() -> Option<T>) -> T {
    eventually(TIMEOUT, what, check).await
}
