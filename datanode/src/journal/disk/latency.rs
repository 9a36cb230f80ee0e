//! Decides whether the disk is slow, from the time that synced writes take beyond the transfer of their bytes.
//!
//! The journal's writer calls `begin` and `end` around each write and its sync. Heartbeats report a *slow* disk to the
//! meta nodes. On a *hung* disk, the node refuses durable commits instead of asking for a retry.

use std::time::Duration;

/// The allowance for the transfer: 100 MB/s.
const NANOS_PER_BYTE: u64 = 10;
/// Two consecutive delays of this length make the disk slow.
const LATE: Duration = Duration::from_millis(35);
/// One delay of this length makes the disk slow, also while it lasts.
const STUCK: Duration = Duration::from_millis(250);
/// Work that is not timed by its bytes, such as a checkpoint, makes the disk slow while it takes longer than this.
const HELD_UP: Duration = Duration::from_secs(1);
/// A delay of this length makes the disk hung. It exceeds 5 s, the slowest sync that commits are meant to wait for.
const HUNG: Duration = Duration::from_secs(6);
/// A longer delay was a stall, and says nothing about the rate of the disk.
const DELAY_PER_MIB_MAX: Duration = Duration::from_millis(500);
/// The verdict expires, because a node that receives no writes cannot show that it has recovered.
const VERDICT_TTL: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct Latency {
    /// When the write in progress should complete.
    due: Option<Duration>,
    /// When the writer last made progress. `None` while it waits for requests.
    busy_since: Option<Duration>,
    last_was_late: bool,
    slow_until: Duration,
    /// The bytes of the write in progress.
    bytes: u64,
    /// By how much the last large write was overdue, per MiB.
    delay_per_mib: Duration,
}

impl Latency {
    pub(crate) fn set_busy(&mut self, since: Option<Duration>) {
        self.busy_since = since;
    }

    pub(crate) fn begin(&mut self, now: Duration, bytes: u64) {
        self.due = Some(now + Duration::from_nanos(bytes * NANOS_PER_BYTE));
        self.bytes = bytes;
    }

    pub(crate) fn end(&mut self, now: Duration) {
        if let Some(delay) = self.delay(now).checked_div(self.mib()) {
            self.delay_per_mib = delay.min(DELAY_PER_MIB_MAX);
        }
        self.bytes = 0;
        self.slow_until = if self.is_overdue(now) { now + VERDICT_TTL } else { Duration::ZERO };
        self.last_was_late = self.due.take().is_some_and(|due| now >= due + LATE);
        self.busy_since = self.busy_since.map(|_| now);
    }

    pub(crate) fn is_slow(&self, now: Duration) -> bool {
        now < self.slow_until || self.is_overdue(now) || self.delay(now) >= HELD_UP
    }

    /// A slow disk gathers large writes, which may take as long per byte as the last one.
    pub(crate) fn is_hung(&self, now: Duration) -> bool {
        self.delay(now) >= HUNG + self.delay_per_mib * self.mib()
    }

    fn mib(&self) -> u32 {
        u32::try_from(self.bytes >> 20).unwrap_or(u32::MAX)
    }

    /// How long the current write is overdue, or else how long the writer has been busy without progress.
    fn delay(&self, now: Duration) -> Duration {
        self.due.or(self.busy_since).map_or(Duration::ZERO, |since| now.saturating_sub(since))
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
    fn any_work_that_holds_the_writer_makes_the_disk_slow_and_then_hung() {
        let mut latency = Latency::default();
        latency.set_busy(Some(Duration::ZERO));
        let verdict = |latency: &Latency, now| (latency.is_slow(now), latency.is_hung(now));
        let verdicts = [0, 1, 6].map(|seconds| verdict(&latency, Duration::from_secs(seconds)));
        assert_eq!(verdicts, [(false, false), (true, false), (true, true)]);
        latency.set_busy(None);
        assert_eq!(verdict(&latency, HUNG), (false, false));
    }

    #[test]
    fn a_disk_that_keeps_its_low_rate_does_not_hang() {
        let (mut latency, at) = (Latency::default(), Duration::from_secs);
        latency.begin(at(0), 4 << 20);
        latency.end(at(1));
        latency.begin(at(1), 64 << 20);
        assert_eq!([17, 24].map(|seconds| latency.is_hung(at(seconds))), [false, true]);
    }

    #[test]
    fn a_large_write_may_take_long() {
        let mut latency = Latency::default();
        latency.begin(Duration::ZERO, 64 << 20);
        latency.end(Duration::from_millis(600));
        assert!(!latency.is_slow(Duration::from_millis(600)));
    }
}
