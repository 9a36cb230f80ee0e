//! Decides whether the disk is slow, and when to probe it.
//!
//! The journal's writer calls `begin` and `end` around each write and its sync. Heartbeats report a *slow* disk to the
//! meta nodes, whose grants then avoid it. On a *hung* disk, the node refuses durable commits instead of asking for a retry.
//!
//! A write is *late* only if it also lags far behind the *usual pace* of the cluster's disks, because avoiding one of
//! several equal disks gains nothing. The verdict does not expire, or each save would find the disk again. It ends with a
//! prompt write as large as the late one, or with a *probe*: a page of noise that the node writes by itself.

use quarry_wire::{backoff::Backoff, object::PAGE_PAYLOAD_BYTES};
use std::time::Duration;

/// The allowance for the transfer: 100 MB/s.
const NANOS_PER_BYTE: u64 = 10;
/// A late write takes this many times as long as at the usual pace.
const SLOWER_BY: u32 = 4;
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
/// The most bytes of reads that excuse a write: a page for each read that the journal runs at once.
const READ_BYTES_MAX: u64 = 128 << 20;
/// The time of a smaller write is mostly that of its sync.
const LARGE_BYTES_MIN: u64 = 256 << 10;
/// The pace of large writes is the mean of about this many recent bytes.
const PACE_BYTES: u64 = 16 << 20;
/// The pauses before probes. A disk that hiccuped returns in a second or two, and any other within 10 s of its recovery.
const PROBE_PAUSES: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(8));
/// A disk that is slow again within this time keeps its pause, because it may pass probes and still fail under load.
const RELAPSE: Duration = Duration::from_secs(60);

/// How long writes take, with their syncs. Zero means unknown.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Pace {
    pub(crate) small_write: Duration,
    /// Of large writes.
    pub(crate) per_mib: Duration,
}

impl Pace {
    fn time_for(self, bytes: u64) -> Duration {
        let kib = u32::try_from(bytes >> 10).unwrap_or(u32::MAX);
        self.small_write.saturating_add(self.per_mib.saturating_mul(kib) / 1024)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Latency {
    /// The write in progress.
    write: Option<Write>,
    /// When the writer last made progress. `None` while it waits for requests.
    busy_since: Option<Duration>,
    last_was_late: bool,
    /// By how much the last large write was overdue, per MiB.
    delay_per_mib: Duration,
    /// The time of the last small write.
    small_write: Duration,
    /// The size and the time of the recent large writes.
    large_bytes: u64,
    large_time: Duration,
    /// The median pace of all data nodes, from the last heartbeat.
    usual: Pace,
    /// While the disk is slow: the size of a prompt write that ends the verdict.
    proof_bytes: Option<u64>,
    probe_pause: Duration,
    probe_at: Duration,
}

#[derive(Clone, Copy, Debug)]
struct Write {
    began: Duration,
    bytes: u64,
    /// What the journal has read meanwhile. A disk that is busy with reads is not slow.
    read_bytes: u64,
}

impl Latency {
    pub(crate) fn set_busy(&mut self, since: Option<Duration>) {
        self.busy_since = since;
    }

    pub(crate) fn set_usual_pace(&mut self, usual: Pace) {
        self.usual = usual;
    }

    pub(crate) fn begin(&mut self, now: Duration, bytes: u64) {
        self.write = Some(Write { began: now, bytes, read_bytes: 0 });
    }

    pub(crate) fn record_read(&mut self, bytes: u64) {
        if let Some(write) = &mut self.write {
            write.read_bytes = (write.read_bytes + bytes).min(READ_BYTES_MAX);
        }
    }

    /// Returns whether the write was prompt. A write that only reads excuse is neither prompt nor late.
    pub(crate) fn end(&mut self, now: Duration) -> bool {
        let write = self.write.expect("a write has begun");
        let took = now.saturating_sub(write.began);
        let is_prompt = took < self.allowed_time(write.bytes, LATE);
        if self.is_overdue(now) {
            self.record_slow(now, write.bytes);
        } else if is_prompt {
            self.proof_bytes.take_if(|bytes| write.bytes >= *bytes);
        }
        self.last_was_late = took >= self.allowed_time(write.bytes + write.read_bytes, LATE);
        if let Some(delay) = self.delay(now).checked_div(self.mib()) {
            self.delay_per_mib = delay.min(DELAY_PER_MIB_MAX);
        }
        self.record_pace(write.bytes, took);
        self.write = None;
        self.busy_since = self.busy_since.map(|_| now);
        is_prompt
    }

    /// Returns whether a probe is due, and then schedules the next.
    pub(crate) fn take_probe(&mut self, now: Duration) -> bool {
        let is_due = self.proof_bytes.is_some() && now >= self.probe_at;
        if is_due {
            self.probe_pause = PROBE_PAUSES.after(self.probe_pause);
            self.probe_at = now + self.probe_pause;
        }
        is_due
    }

    /// Ends the verdict, even if the journal's files are too small for a whole page.
    pub(crate) fn record_passed_probe(&mut self) {
        self.proof_bytes = None;
    }

    pub(crate) fn is_slow(&self, now: Duration) -> bool {
        self.proof_bytes.is_some() || self.is_overdue(now) || self.is_hung(now)
    }

    /// A slow disk gathers large writes, which may take as long per byte as the last one.
    pub(crate) fn is_hung(&self, now: Duration) -> bool {
        self.delay(now) >= HUNG + self.delay_per_mib * self.mib()
    }

    pub(crate) fn pace(&self) -> Pace {
        let kib = u32::try_from(self.large_bytes >> 10).unwrap_or(u32::MAX);
        Pace { small_write: self.small_write, per_mib: (self.large_time * 1024).checked_div(kib).unwrap_or_default() }
    }

    fn record_slow(&mut self, now: Duration, bytes: u64) {
        if self.probe_pause.is_zero() || now > self.probe_at + RELAPSE {
            self.probe_pause = PROBE_PAUSES.first;
        }
        self.proof_bytes = self.proof_bytes.max(Some(bytes.min(PAGE_PAYLOAD_BYTES)));
        // No probe competes with the late writes of a disk that is still in use.
        self.probe_at = now + self.probe_pause;
    }

    fn record_pace(&mut self, bytes: u64, took: Duration) {
        if bytes < LARGE_BYTES_MIN {
            self.small_write = took;
            return;
        }
        if self.large_bytes >= PACE_BYTES {
            self.large_bytes /= 2;
            self.large_time /= 2;
        }
        self.large_bytes += bytes;
        self.large_time += took;
    }

    fn mib(&self) -> u32 {
        self.write.map_or(0, |write| u32::try_from(write.bytes >> 20).unwrap_or(u32::MAX))
    }

    /// How long the current write has taken beyond its transfer, or else how long the writer has been busy without
    /// progress.
    fn delay(&self, now: Duration) -> Duration {
        let due = self.write.map(|write| write.began + transfer_time(write.bytes));
        due.or(self.busy_since).map_or(Duration::ZERO, |since| now.saturating_sub(since))
    }

    fn is_overdue(&self, now: Duration) -> bool {
        let Some(write) = self.write else { return self.delay(now) >= self.allowed_time(0, HELD_UP) };
        let slack = if self.last_was_late { LATE } else { STUCK };
        now.saturating_sub(write.began) >= self.allowed_time(write.bytes + write.read_bytes, slack)
    }

    fn allowed_time(&self, bytes: u64, slack: Duration) -> Duration {
        (transfer_time(bytes) + slack).max(self.usual.time_for(bytes).saturating_mul(SLOWER_BY))
    }
}

const fn transfer_time(bytes: u64) -> Duration {
    Duration::from_nanos(bytes * NANOS_PER_BYTE)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: u64 = 4 << 20;
    const HOUR: Duration = Duration::from_secs(3600);

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    /// Returns whether the disk is slow after the write.
    fn write(latency: &mut Latency, at: Duration, bytes: u64, took: Duration) -> bool {
        latency.begin(at, bytes);
        latency.end(at + took);
        latency.is_slow(at + took)
    }

    #[test]
    fn a_stuck_sync_is_slow_before_it_returns() {
        let mut latency = Latency::default();
        latency.begin(Duration::ZERO, 4096);
        assert!(!latency.is_slow(ms(10)));
        assert!(latency.is_slow(ms(300)));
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
        write(&mut latency, at(0), PAGE, at(1));
        latency.begin(at(1), 64 << 20);
        assert_eq!([17, 24].map(|seconds| latency.is_hung(at(seconds))), [false, true]);
    }

    #[test]
    fn a_large_write_may_take_long() {
        assert!(!write(&mut Latency::default(), Duration::ZERO, 64 << 20, ms(600)));
    }

    #[test]
    fn neither_time_nor_a_small_write_ends_the_verdict_on_a_crawling_disk() {
        let mut latency = Latency::default();
        assert!(write(&mut latency, Duration::ZERO, 4 * PAGE, ms(16_000)));
        assert!(write(&mut latency, HOUR, 4096, ms(4)));
        assert!(write(&mut latency, 2 * HOUR, 4096, ms(300)) && write(&mut latency, 3 * HOUR, 4096, ms(4)));
        assert!(!write(&mut latency, 4 * HOUR, PAGE, ms(10)));
    }

    #[test]
    fn the_next_prompt_write_ends_the_verdict_after_a_hiccup() {
        let mut latency = Latency::default();
        assert!(write(&mut latency, Duration::ZERO, 4096, ms(300)));
        assert!(!write(&mut latency, ms(300), 4096, ms(1)));
        assert!(!latency.take_probe(HOUR));
    }

    #[test]
    fn probes_back_off_and_start_over_only_after_a_calm_minute() {
        let (mut latency, at) = (Latency::default(), Duration::from_secs);
        let mut probes = |slow_at: u64| {
            write(&mut latency, at(slow_at - 4), PAGE, at(4));
            let seconds: Vec<u64> = (0..24).filter(|second| latency.take_probe(at(slow_at + second))).collect();
            latency.record_passed_probe();
            assert!(!latency.is_slow(at(slow_at + 24)));
            seconds
        };
        assert_eq!(probes(10), [1, 3, 7, 15, 23]);
        assert_eq!(probes(50), [8, 16]);
        assert_eq!(probes(200), [1, 3, 7, 15, 23]);
    }

    #[test]
    fn a_disk_is_slow_only_if_it_lags_far_behind_the_usual_pace() {
        let is_slow = |small_ms, mib_ms, bytes, took_ms| {
            let mut latency = Latency::default();
            latency.set_usual_pace(Pace { small_write: ms(small_ms), per_mib: ms(mib_ms) });
            write(&mut latency, Duration::ZERO, bytes, ms(took_ms));
            write(&mut latency, HOUR, bytes, ms(took_ms))
        };
        assert_eq!([400, 1_600, 1_700].map(|took_ms| is_slow(1, 100, PAGE, took_ms)), [false, false, true]);
        assert_eq!([50, 190, 210].map(|took_ms| is_slow(50, 1, 4096, took_ms)), [false, false, true]);
        assert!(is_slow(1, 100, 4096, 50), "a low rate does not excuse slow syncs");
        assert!(!is_slow(1, 1, PAGE, 70), "the disk is far slower than the others, but fast enough");
    }

    #[test]
    fn a_hung_disk_is_slow_at_any_usual_pace() {
        let mut latency = Latency::default();
        latency.set_usual_pace(Pace { small_write: Duration::MAX, per_mib: Duration::MAX });
        latency.begin(Duration::ZERO, 4096);
        assert_eq!([5_000, 7_000].map(|millis| latency.is_slow(ms(millis))), [false, true]);
    }

    #[test]
    fn reads_excuse_a_late_write_within_bounds_but_prove_no_recovery() {
        let mut latency = Latency::default();
        let mut write_beside = |at, read_bytes, took_ms| {
            latency.begin(at, PAGE);
            latency.record_read(read_bytes);
            (latency.end(at + ms(took_ms)), latency.is_slow(at + ms(took_ms)))
        };
        assert_eq!(write_beside(Duration::ZERO, 100 << 20, 1_000), (false, false));
        assert_eq!(write_beside(HOUR, 1 << 30, 4_000), (false, true));
        assert_eq!(write_beside(2 * HOUR, 100 << 20, 1_000), (false, true));
    }

    #[test]
    fn the_pace_follows_the_recent_writes_of_each_size() {
        let mut latency = Latency::default();
        write(&mut latency, Duration::ZERO, 4096, ms(2));
        assert_eq!(latency.pace(), Pace { small_write: ms(2), per_mib: Duration::ZERO });
        write(&mut latency, HOUR, PAGE, ms(400));
        assert_eq!(latency.pace(), Pace { small_write: ms(2), per_mib: ms(100) });
        for hour in 2..40 {
            write(&mut latency, hour * HOUR, PAGE, ms(4));
        }
        assert_eq!(latency.pace().per_mib.as_millis(), 1);
    }
}
