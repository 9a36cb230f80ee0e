//! Decides whether the disk is slow, from the time that synced writes take beyond the transfer of their bytes.

use std::time::Duration;

/// The allowance for the transfer: 100 MB/s.
const NANOS_PER_BYTE: u64 = 10;
/// Two consecutive delays of this length make the disk slow.
const LATE: Duration = Duration::from_millis(35);
/// One delay of this length makes the disk slow, also while it lasts.
const STUCK: Duration = Duration::from_millis(250);
/// The verdict expires, because a node that receives no writes cannot show that it has recovered.
const VERDICT_TTL: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct Latency {
    /// When the write in progress should complete.
    due: Option<Duration>,
    last_was_late: bool,
    slow_until: Duration,
}

impl Latency {
    pub(crate) fn begin(&mut self, now: Duration, bytes: u64) {
        self.due = Some(now + Duration::from_nanos(bytes * NANOS_PER_BYTE));
    }

    pub(crate) fn end(&mut self, now: Duration) {
        self.slow_until = if self.is_overdue(now) { now + VERDICT_TTL } else { Duration::ZERO };
        self.last_was_late = self.due.take().is_some_and(|due| now >= due + LATE);
    }

    pub(crate) fn is_slow(&self, now: Duration) -> bool {
        now < self.slow_until || self.is_overdue(now)
    }

    fn is_overdue(&self, now: Duration) -> bool {
        self.due.is_some_and(|due| now >= due + if self.last_was_late { LATE } else { STUCK })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stuck_sync_is_slow_before_it_returns() {
        let mut latency = Latency::default();
        latency.begin(Duration::ZERO, 4096);
        assert!(!latency.is_slow(Duration::from_millis(10)));
        assert!(latency.is_slow(Duration::from_millis(300)));
    }

    #[test]
    fn a_large_write_may_take_long() {
        let mut latency = Latency::default();
        latency.begin(Duration::ZERO, 64 << 20);
        latency.end(Duration::from_millis(600));
        assert!(!latency.is_slow(Duration::from_millis(600)));
    }
}
