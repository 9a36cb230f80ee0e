//! Decides how many clients may read pages beside the reads that have a deadline. No I/O and no clock.
//!
//! A node does not see one-sided reads, so their clients report those that used much of their time. A link is divided
//! among connections, so such a read slows down in proportion to the readers of pages. Each report thus gives a limit
//! under which it would have taken half its time. The lowest limit counts, and it relaxes while no report renews it.

use std::time::Duration;
use tokio::time::Instant;

/// The part of its time that a read should use.
const TARGET: f64 = 0.5;
/// Readers of pages that each get this multiple of the rate that a read needs are not the cause of its delay.
const HARMLESS_FACTOR: f64 = 8.0;
const DOUBLING_TIME: Duration = Duration::from_secs(4);

/// A client's report of a read from this node's memory.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TimedRead {
    pub(crate) bytes: u64,
    pub(crate) took: Duration,
    /// The time that it was allowed.
    pub(crate) budget: Duration,
}

/// The limit, and when it was set.
#[derive(Default)]
pub(super) struct Headroom(Option<(f64, Instant)>);

impl Headroom {
    /// Records a read that has competed with `readers` of pages, which together got `rate` bytes per second.
    pub(super) fn record(&mut self, now: Instant, read: TimedRead, readers: usize, rate: u64) {
        let fitting = (readers + 1) as f64 * TARGET * read.budget.div_duration_f64(read.took) - 1.0;
        let harmless = rate as f64 * read.budget.as_secs_f64() / (HARMLESS_FACTOR * read.bytes as f64);
        // `max` skips the NaN of an empty report.
        let limit = fitting.max(harmless).max(1.0);
        if limit < self.limit_at(now) {
            self.0 = Some((limit, now));
        }
    }

    /// The most clients that may read pages. It is at least one.
    #[expect(clippy::cast_possible_truncation, reason = "the cast saturates")]
    pub(super) fn readers_max(&self, now: Instant) -> usize {
        self.limit_at(now) as usize
    }

    fn limit_at(&self, now: Instant) -> f64 {
        self.0.map_or(f64::INFINITY, |(limit, at)| limit * (now - at).div_duration_f64(DOUBLING_TIME).exp2())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Adds the report of a read with a budget of 1 s, and returns the limit.
    fn report(headroom: &mut Headroom, bytes: u64, took_ms: u64, readers: usize, rate: u64) -> usize {
        let read = TimedRead { bytes, took: Duration::from_millis(took_ms), budget: Duration::from_secs(1) };
        headroom.record(Instant::now(), read, readers, rate);
        headroom.readers_max(Instant::now())
    }

    #[tokio::test(start_paused = true)]
    async fn the_tightest_read_sets_the_limit_which_then_relaxes() {
        let mut headroom = Headroom::default();
        assert_eq!(headroom.readers_max(Instant::now()), usize::MAX);
        assert_eq!(report(&mut headroom, 4 * MIB, 125, 0, 0), 3, "on an idle link, before a load begins");
        assert_eq!(report(&mut headroom, 4 * MIB, 100, 3, 20 * MIB), 3);
        assert_eq!(report(&mut headroom, 4 * MIB, 1000, 3, 20 * MIB), 1, "pages never starve");
        assert_eq!(headroom.readers_max(Instant::now() + 3 * DOUBLING_TIME), 8);
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_is_late_on_a_slow_link_of_its_own_leaves_a_fast_node_its_readers() {
        assert_eq!(report(&mut Headroom::default(), MIB, 1000, 8, 1000 * MIB), 125);
        assert_eq!(report(&mut Headroom::default(), 0, 0, 8, 0), usize::MAX);
    }
}
