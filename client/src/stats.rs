//! The counters that a client's reads, writes and calls update, and the snapshot that `Client::stats` returns.

use crate::metrics::{self, Meters};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};
use tokio::time::Instant;

/// The counters of one client since it connected.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Stats {
    /// RPC attempts to meta and data nodes, by method.
    pub control_calls: BTreeMap<&'static str, u64>,
    /// Retries of RPCs, puts and reads.
    pub retries: u64,
    /// Bytes of completed one-sided writes, all copies.
    pub fabric_written_bytes: u64,
    /// Completed one-sided writes.
    pub fabric_writes: u64,
    /// Bytes of completed one-sided reads.
    pub fabric_read_bytes: u64,
    /// Completed one-sided reads.
    pub fabric_reads: u64,
    /// One-sided operations that failed.
    pub fabric_failures: u64,
    /// Writes that failed because the data node had closed the lane. Their frames moved to other slabs.
    pub lost_lane_writes: u64,
    /// Gets served through a cached descriptor.
    pub cache_hits: u64,
    /// Copies that failed verification.
    pub damaged_copies: u64,
    /// Damaged copies that their holder dropped after a report.
    pub dropped_copies: u64,
    /// Time spent in each phase of puts.
    pub put_time: PutTime,
}

/// Time spent in each phase of puts, summed over all operations. Overlapping phases each count in full. For sequential
/// puts the phases add up to roughly the total latency.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PutTime {
    /// Waiting for a slab.
    pub slab: Duration,
    /// Waiting for room in the window.
    pub window: Duration,
    /// Checksumming payloads, including any copy into registered memory.
    pub crc: Duration,
    /// Building the headers and the padding of frames.
    pub build: Duration,
    /// Writing the frames to their holders.
    pub fabric: Duration,
    /// Commits, from sending to the outcomes.
    pub commit: Duration,
}

/// The hedged reads of one client since it connected.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct HedgeStats {
    /// Late reads that were also sent to another copy.
    pub reads: u64,
    /// Bytes that hedges requested from other copies.
    pub bytes: u64,
    /// Hedged reads that the other copy completed first.
    pub wins: u64,
}

impl Stats {
    /// The number of RPC attempts across all methods.
    #[doc(hidden)]
    #[must_use]
    pub fn control_calls_total(&self) -> u64 {
        self.control_calls.values().sum()
    }
}

/// The live counters behind [`Stats`].
#[derive(Debug)]
pub(crate) struct Counters {
    calls: Mutex<BTreeMap<&'static str, u64>>,
    /// The end of the latest pause that a shortage of space imposed on a put.
    space_wait_end: Mutex<Option<Instant>>,
    /// Counts the replies that say that the pages ahead of this client's are being stored.
    pub(crate) queue_advances: AtomicU64,
    pub(crate) retries: Counter,
    pub(crate) written_bytes: Counter,
    pub(crate) writes: Counter,
    pub(crate) read_bytes: Counter,
    pub(crate) reads: Counter,
    pub(crate) local_bytes: Counter,
    pub(crate) failures: Counter,
    pub(crate) lost_lane_writes: Counter,
    pub(crate) cache_hits: Counter,
    pub(crate) hedges: Counter,
    pub(crate) hedged_bytes: Counter,
    pub(crate) hedge_wins: Counter,
    pub(crate) damaged: Counter,
    pub(crate) dropped: Counter,
    pub(crate) awaiting_slab: Timer,
    pub(crate) awaiting_window: Timer,
    pub(crate) checksumming: Timer,
    pub(crate) building: Timer,
    pub(crate) writing: Timer,
    pub(crate) committing: Timer,
    pub(crate) meters: Meters,
}

impl Default for Counters {
    fn default() -> Self {
        Self {
            calls: Mutex::default(),
            space_wait_end: Mutex::default(),
            queue_advances: AtomicU64::new(0),
            retries: Counter::exported_as(metrics::RETRIES),
            written_bytes: Counter::exported_as(metrics::WRITTEN_BYTES),
            writes: Counter::exported_as(metrics::WRITES),
            read_bytes: Counter::exported_as(metrics::READ_BYTES),
            reads: Counter::exported_as(metrics::READS),
            local_bytes: Counter::exported_as(metrics::LOCAL_BYTES),
            failures: Counter::exported_as(metrics::FAILURES),
            lost_lane_writes: Counter::exported_as(metrics::LOST_LANE_WRITES),
            cache_hits: Counter::exported_as(metrics::CACHE_HITS),
            hedges: Counter::exported_as(metrics::HEDGES),
            hedged_bytes: Counter::exported_as(metrics::HEDGED_BYTES),
            hedge_wins: Counter::exported_as(metrics::HEDGE_WINS),
            damaged: Counter::exported_as(metrics::DAMAGED),
            dropped: Counter::exported_as(metrics::DROPPED),
            awaiting_slab: Timer::default(),
            awaiting_window: Timer::default(),
            checksumming: Timer::default(),
            building: Timer::default(),
            writing: Timer::default(),
            committing: Timer::default(),
            meters: Meters::default(),
        }
    }
}

/// Time spent, in nanoseconds.
#[derive(Debug, Default)]
pub(crate) struct Timer(AtomicU64);

impl Timer {
    pub(crate) fn add(&self, spent: Duration) {
        self.0.fetch_add(u64::try_from(spent.as_nanos()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }
    fn read(&self) -> Duration {
        Duration::from_nanos(self.0.load(Ordering::Relaxed))
    }
}

/// A per-client counter that also feeds a metric.
#[derive(Debug)]
pub(crate) struct Counter {
    count: AtomicU64,
    /// The exported metric, which all clients in the process share.
    exported: ::metrics::Counter,
}

impl Counter {
    fn exported_as(metric: &'static str) -> Self {
        Self { count: AtomicU64::new(0), exported: ::metrics::counter!(metric) }
    }
    pub(crate) fn add(&self, count: u64) {
        self.count.fetch_add(count, Ordering::Relaxed);
        self.exported.increment(count);
    }
    pub(crate) fn read(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }
}

impl Counters {
    pub(crate) fn record_call(&self, method: &'static str) {
        *self.calls.lock().entry(method).or_default() += 1;
        metrics::record_call(method);
    }

    pub(crate) fn record_space_wait(&self, pause: Duration) {
        let mut end = self.space_wait_end.lock();
        *end = end.max(Some(Instant::now() + pause));
    }

    /// Whether a put has waited for space within the last `period`.
    pub(crate) fn has_waited_for_space(&self, period: Duration) -> bool {
        self.space_wait_end.lock().is_some_and(|end| end.elapsed() <= period)
    }

    pub(crate) fn read_hedges(&self) -> HedgeStats {
        HedgeStats { reads: self.hedges.read(), bytes: self.hedged_bytes.read(), wins: self.hedge_wins.read() }
    }

    pub(crate) fn read(&self) -> Stats {
        Stats {
            control_calls: self.calls.lock().clone(),
            retries: self.retries.read(),
            fabric_written_bytes: self.written_bytes.read(),
            fabric_writes: self.writes.read(),
            fabric_read_bytes: self.read_bytes.read(),
            fabric_reads: self.reads.read(),
            fabric_failures: self.failures.read(),
            lost_lane_writes: self.lost_lane_writes.read(),
            cache_hits: self.cache_hits.read(),
            damaged_copies: self.damaged.read(),
            dropped_copies: self.dropped.read(),
            put_time: PutTime {
                slab: self.awaiting_slab.read(),
                window: self.awaiting_window.read(),
                crc: self.checksumming.read(),
                build: self.building.read(),
                fabric: self.writing.read(),
                commit: self.committing.read(),
            },
        }
    }
}
