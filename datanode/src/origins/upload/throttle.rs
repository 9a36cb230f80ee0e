//! Slows uploads down while they would take CPU time from reads.
//!
//! With a socket provider, the node's CPU serves every read. The throttle counts the reader endpoints' wake-ups, so
//! reads that need no CPU do not trigger it.
//!
//! Uploads must keep a quarter of their idle rate, which depends on the origin and is not configured anywhere. The
//! throttle therefore has no rate of its own: see [`Pauses`]. It is off while the leader waits for an urgent part.

use crate::{memory::store::Store, origins::metrics};
use parking_lot::Mutex;
use std::{
    fs,
    num::NonZero,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};
use tokio::time::{Instant, sleep_until};
use tokio_util::task::{TaskTracker, task_tracker::TaskTrackerToken};

/// Uploads pause at most once per period.
const PERIOD: Duration = Duration::from_millis(200);
/// Uploads pause only after 1/N of their best period's bytes. A third leaves a margin above the promised quarter.
const BEST_PARTS: u64 = 3;
/// The node counts as serving reads from this many wake-ups per second.
const WAKE_UPS_PER_SECOND_MIN: f64 = 1_000.0;
/// One core for the uploads and one for bursts of reads. This is an estimate: only two-core hosts were measured.
const SPARE_CORES: f64 = 2.0;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// Samples are rarer while the throttle is on, because each can delay a read.
const HOLD: Duration = Duration::from_secs(1);
/// `USER_HZ`, the fixed unit of `/proc/stat`.
const TICKS_PER_SECOND: f64 = 100.0;

/// One node's throttle, which applies to namespaces without an upload rate.
pub(crate) struct Throttle {
    store: Arc<Store>,
    /// The cores that this process may use.
    cores: usize,
    /// Only the main runtime locks this.
    last: Mutex<Sample>,
    is_on: AtomicBool,
    /// The calls that wait for an urgent part.
    urgent: TaskTracker,
    /// Only the background threads lock this.
    pauses: Mutex<Pauses>,
}

/// Decides when uploads pause. They always run for the first half of a period, and beyond it until they have sent a
/// third of the most that any period has seen. The first rule holds before the idle rate is known, and the second
/// when the reads leave them little CPU.
struct Pauses {
    began: Instant,
    sent_bytes: u64,
    best_bytes: u64,
}

/// Cumulative counters at one time.
#[derive(Clone, Copy)]
struct Sample {
    at: Instant,
    wake_ups: u64,
    /// `None` if `/proc/stat` is unreadable.
    spare_ticks: Option<u64>,
}

impl Throttle {
    pub(crate) fn new(store: Arc<Store>) -> Self {
        let last = Sample::take(&store);
        let cores = thread::available_parallelism().map_or(1, NonZero::get);
        let pauses = Mutex::new(Pauses::new(last.at));
        Self { store, cores, last: Mutex::new(last), is_on: AtomicBool::new(false), urgent: TaskTracker::new(), pauses }
    }

    /// Lifts the throttle until the token is dropped. That covers all parts, because an urgent one queues behind them.
    pub(crate) fn lift(&self) -> TaskTrackerToken {
        self.urgent.token()
    }

    /// Keeps the throttle up to date. Each running part polls this on the main runtime, so an idle node samples nothing.
    pub(crate) async fn watch(&self) -> ! {
        loop {
            sleep_until(self.update()).await;
        }
    }

    /// Returns when the next sample is due.
    fn update(&self) -> Instant {
        let mut last = self.last.lock();
        let interval = || if self.is_on.load(Ordering::Relaxed) { HOLD } else { SAMPLE_INTERVAL };
        if last.at.elapsed() >= interval() {
            let now = Sample::take(&self.store);
            let is_on = is_contended(std::mem::replace(&mut *last, now), now, self.cores);
            if is_on && self.urgent.is_empty() {
                metrics::throttled(HOLD.as_secs());
            }
            self.is_on.store(is_on, Ordering::Relaxed);
        }
        last.at + interval()
    }

    /// Admits a chunk, and returns when it may be sent.
    pub(crate) fn admit(&self, now: Instant, bytes: usize) -> Instant {
        let may_pause = self.is_on.load(Ordering::Relaxed) && self.urgent.is_empty();
        self.pauses.lock().admit(now, bytes as u64, may_pause)
    }
}

impl Pauses {
    const fn new(now: Instant) -> Self {
        Self { began: now, sent_bytes: 0, best_bytes: 0 }
    }

    fn admit(&mut self, now: Instant, bytes: u64, may_pause: bool) -> Instant {
        if now >= self.began + PERIOD {
            (self.began, self.sent_bytes) = (now, 0);
        }
        if may_pause && now >= self.began + PERIOD / 2 && self.sent_bytes >= self.best_bytes / BEST_PARTS {
            return self.began + PERIOD;
        }
        self.sent_bytes += bytes;
        self.best_bytes = self.best_bytes.max(self.sent_bytes);
        now
    }
}

impl Sample {
    fn take(store: &Store) -> Self {
        let spare_ticks = fs::read_to_string("/proc/stat").ok().and_then(|text| spare_ticks(&text));
        Self { at: Instant::now(), wake_ups: store.lock().reader_wake_ups(), spare_ticks }
    }
}

/// The host's CPU time that is idle, waits for a disk, or runs user code at a low priority.
fn spare_ticks(proc_stat: &str) -> Option<u64> {
    let fields: Vec<&str> = proc_stat.lines().next()?.strip_prefix("cpu ")?.split_whitespace().collect();
    let [_user, nice, _system, idle, iowait, ..] = fields[..] else { return None };
    [nice, idle, iowait].into_iter().map(|ticks| ticks.parse::<u64>().ok()).sum()
}

fn is_contended(before: Sample, after: Sample, cores: usize) -> bool {
    let per_second = |from: u64, to: u64| to.saturating_sub(from) as f64 / (after.at - before.at).as_secs_f64();
    let idle = before.spare_ticks.zip(after.spare_ticks).map(|(from, to)| per_second(from, to) / TICKS_PER_SECOND);
    // Serving the reads takes one of the process's cores.
    let spare = idle.unwrap_or(f64::INFINITY).min(cores as f64 - 1.0);
    per_second(before.wake_ups, after.wake_ups) >= WAKE_UPS_PER_SECOND_MIN && spare < SPARE_CORES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uploads_yield_only_to_many_reads_on_a_host_without_spare_cores() {
        let before = Sample { at: Instant::now(), wake_ups: 500, spare_ticks: Some(1_000) };
        let after_a_second = |wake_ups, spare_ticks, cores| {
            is_contended(before, Sample { at: before.at + Duration::from_secs(1), wake_ups, spare_ticks }, cores)
        };
        assert!(after_a_second(1_500, Some(1_199), 64), "1.99 idle cores");
        assert!(!after_a_second(1_500, Some(1_200), 64), "two idle cores");
        assert!(after_a_second(1_500, Some(7_000), 2), "the idle cores are outside the container");
        assert!(!after_a_second(1_499, Some(1_000), 2), "few reads");
        assert!(!after_a_second(0, Some(1_000), 2), "a new read key restarts the count");
        assert!(after_a_second(1_500, None, 2) && !after_a_second(1_500, None, 3));
    }

    /// Sends chunks that take `chunk_ms` each for ten seconds from `now`, and returns their number.
    fn chunks_sent(pauses: &mut Pauses, now: &mut Instant, chunk_ms: u64, may_pause: bool) -> u64 {
        let (end, mut chunks) = (*now + Duration::from_secs(10), 0);
        while *now < end {
            *now = pauses.admit(*now, 256 << 10, may_pause) + Duration::from_millis(chunk_ms);
            chunks += 1;
        }
        chunks
    }

    #[test]
    fn throttled_uploads_keep_a_quarter_of_any_idle_rate() {
        for chunk_ms in [1, 7, 30] {
            let mut now = Instant::now();
            let mut pauses = Pauses::new(now);
            let mut send = |chunk_ms, may_pause| chunks_sent(&mut pauses, &mut now, chunk_ms, may_pause);
            let (first, idle) = (send(chunk_ms, true), send(chunk_ms, false));
            assert_eq!(idle, 10_000_u64.div_ceil(chunk_ms));
            assert!((idle / 2..idle * 4 / 5).contains(&first), "{first} of {idle} before the idle rate is known");
            let starved = send(3 * chunk_ms, true);
            assert!(starved >= idle / 4, "{starved} of {idle} with a third of the CPU");
        }
    }

    #[test]
    fn spare_time_is_idle_waiting_or_nice() {
        assert_eq!(spare_ticks("cpu  1 20 300 4000 50000 6 7 0 0 0\ncpu0 1 2 3 4 5\n"), Some(54_020));
        assert!(spare_ticks(&fs::read_to_string("/proc/stat").unwrap()).is_some());
        assert_eq!([spare_ticks(""), spare_ticks("cpu  1 2")], [None; 2]);
    }
}
