//! The time of the last successful operation, by which waiting operations tell a slow peer from a dead one.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};
use tokio::time::Instant;

/// When an operation last succeeded on the endpoints that [share this](crate::ClientEndpoint::reporting_to).
#[derive(Debug)]
pub struct Activity {
    created: Instant,
    /// Nanoseconds from `created` to the last success, plus one. Zero before the first.
    last: AtomicU64,
}

impl Default for Activity {
    fn default() -> Self {
        Self { created: Instant::now(), last: AtomicU64::new(0) }
    }
}

impl Activity {
    /// The time of the last success, if there was one.
    #[must_use]
    pub fn last_completion(&self) -> Option<Instant> {
        let nanos = self.last.load(Ordering::Relaxed).checked_sub(1)?;
        Some(self.created + Duration::from_nanos(nanos))
    }

    /// Records a success. Endpoints do so themselves; other queues call this to use [`Wait::run`](crate::Wait::run).
    pub fn record(&self) {
        let nanos = u64::try_from(self.created.elapsed().as_nanos() + 1).unwrap_or(u64::MAX);
        self.last.fetch_max(nanos, Ordering::Relaxed);
    }
}
