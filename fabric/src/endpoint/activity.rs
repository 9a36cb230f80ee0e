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
    /// Likewise, the end of the silence that is excused.
    excused: AtomicU64,
}

impl Default for Activity {
    fn default() -> Self {
        Self { created: Instant::now(), last: AtomicU64::new(0), excused: AtomicU64::new(0) }
    }
}

impl Activity {
    /// The time of the last success, if there was one.
    #[must_use]
    pub fn last_completion(&self) -> Option<Instant> {
        self.load(&self.last)
    }

    /// Records a success. Endpoints do so themselves; other queues call this to use [`Wait::run`](crate::Wait::run).
    pub fn record(&self) {
        self.last.fetch_max(self.encode(Instant::now()), Ordering::Relaxed);
    }

    /// Declares a silence up to `until` normal for this path. Only the [waits that allow it](crate::Wait::excusing) go on.
    pub fn excuse(&self, until: Instant) {
        self.excused.store(self.encode(until), Ordering::Relaxed);
    }

    /// What [`excuse`](Self::excuse) was last given.
    #[must_use]
    pub fn excused_until(&self) -> Option<Instant> {
        self.load(&self.excused)
    }

    fn load(&self, instant: &AtomicU64) -> Option<Instant> {
        let nanos = instant.load(Ordering::Relaxed).checked_sub(1)?;
        Some(self.created + Duration::from_nanos(nanos))
    }

    fn encode(&self, instant: Instant) -> u64 {
        u64::try_from((instant - self.created).as_nanos() + 1).unwrap_or(u64::MAX)
    }
}
