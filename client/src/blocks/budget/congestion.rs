//! Lets stores succeed on links that carry less than a window per budget (decision 0086).
//!
//! Full slices would all time out there, after they have used the links. Once writes have timed out, store jobs therefore
//! take turns, and keep only the bytes in flight that fit their budget, the *limit*. A job keeps its turn, because parts
//! are useless without their head.
//!
//! The limit is cut into small slices that overlap, each on a slab of its own. With one slice at a time, engines would
//! gather at the busiest node while the links of the others are idle.

use super::{
    guard::SLICE_KIB,
    window::{FAST_DIVISOR, QUEUE_BUDGETS},
};
use crate::{blocks::BlockError, limits::limiter::Sample, write::PATHS_MAX};
use futures::{StreamExt as _, stream::FuturesUnordered};
use parking_lot::Mutex;
use std::{collections::VecDeque, time::Duration};
use tokio::{
    sync::{Mutex as AsyncMutex, MutexGuard},
    time::{Instant, timeout},
};

/// The smallest slice, and the first limit after a timeout.
const SLICE_KIB_MIN: usize = 256;
/// A slice should take this share of its budget.
const TARGET_PERCENT: u32 = 40;
/// The congestion is over when no slice has been slow for this many budgets.
const CALM_BUDGETS: u32 = 10;
/// A success counts for this many budgets, which covers the timeout of the next slice but not that of a second one.
const ADVANCING_BUDGETS: u32 = 2;

pub(crate) struct Congestion {
    budget: Duration,
    limit: Mutex<Option<Limit>>,
    turn: AsyncMutex<()>,
}

#[derive(Clone, Copy)]
struct Limit {
    kib: usize,
    slow_at: Instant,
    /// When a slice last succeeded under this limit.
    stored_at: Option<Instant>,
}

/// Consecutive values of a job that are written together.
pub(crate) struct Cut<V> {
    /// The position of the first value in the job.
    pub(crate) first: usize,
    pub(crate) values: Vec<V>,
    /// The size of a slice, if the links are congested. Otherwise `values` has all that the job has left.
    pub(crate) slice_bytes: Option<usize>,
    /// What the job already has in flight.
    pub(crate) ahead_kib: usize,
}

impl Congestion {
    pub(crate) fn new(budget: Duration) -> Self {
        Self { budget, limit: Mutex::default(), turn: AsyncMutex::default() }
    }

    /// What a job may have in flight, if the links are congested.
    pub(crate) fn limit_kib(&self) -> Option<usize> {
        let mut limit = self.limit.lock();
        limit.take_if(|it| it.kib >= SLICE_KIB || it.slow_at.elapsed() > CALM_BUDGETS * self.budget);
        limit.map(|it| it.kib)
    }

    /// Waits for a job's turn. Returns `None` if jobs need not take turns.
    pub(crate) async fn turn(&self) -> Result<Option<MutexGuard<'_, ()>>, BlockError> {
        if self.limit_kib().is_none() {
            return Ok(None);
        }
        let turn = timeout(QUEUE_BUDGETS * self.budget, self.turn.lock()).await;
        let turn = turn.map_err(|_| BlockError::Queued { what: "transfers" })?;
        Ok(self.limit_kib().map(|_| turn))
    }

    /// Runs `step` for cuts of `values` within the limit, and passes each result to `on_result` when it is ready. Starts
    /// no further cut once that has returned false.
    pub(crate) async fn run_cuts<V, F: Future>(
        &self,
        values: Vec<V>,
        bytes_of: impl Fn(&V) -> usize,
        step: impl Fn(Cut<V>) -> F,
        mut on_result: impl FnMut(F::Output) -> bool,
    ) {
        let total = values.len();
        let mut rest = VecDeque::from(values);
        let mut running = FuturesUnordered::new();
        let mut in_flight = 0;
        let mut goes_on = true;
        loop {
            // The limit is read for each cut, because the time of every slice changes it.
            while goes_on && !rest.is_empty() {
                let limit_kib = self.limit_kib();
                let slice_bytes = limit_kib.map(|kib| slice_kib_within(kib) << 10);
                let (count, bytes) = leading_within(rest.iter().map(&bytes_of), slice_bytes.unwrap_or(usize::MAX));
                // A value that exceeds the limit goes alone.
                if in_flight > 0 && limit_kib.is_some_and(|kib| in_flight + bytes > kib << 10) {
                    break;
                }

                let first = total - rest.len();
                let values = rest.drain(..count).collect();
                let cut = Cut { first, values, slice_bytes, ahead_kib: in_flight >> 10 };
                let step = &step;
                running.push(async move { (bytes, step(cut).await) });
                in_flight += bytes;
            }

            let Some((bytes, result)) = running.next().await else { return };
            in_flight -= bytes;
            goes_on &= on_result(result);
        }
    }

    /// Whether the links are congested, and a slice has lately succeeded. A failed slice then shows no outage: its write
    /// may have ended so late that its commit had no time.
    pub(crate) fn is_advancing(&self) -> bool {
        let stored_at = self.limit.lock().and_then(|it| it.stored_at);
        stored_at.is_some_and(|at| at.elapsed() < ADVANCING_BUDGETS * self.budget)
    }

    /// Records a failed slice. Only a late failure can be congestion.
    pub(crate) fn record_failure(&self, took: Duration) {
        if took >= self.budget * 3 / 4 {
            let mut limit = self.limit.lock();
            let stored_at = limit.and_then(|it| it.stored_at);
            *limit = Some(Limit { kib: SLICE_KIB_MIN, slow_at: Instant::now(), stored_at });
        }
    }

    /// Records a slice that has succeeded. `queued_kib` is what the job had in flight when it began, including itself.
    pub(crate) fn record_success(&self, queued_kib: usize, took: Duration) {
        let mut limit = self.limit.lock();
        let Some(limit) = &mut *limit else { return };
        let sample = Sample { amount: queued_kib, took, target: self.budget * TARGET_PERCENT / 100 };
        // One slice may only have met an idle link. If all are quick, the limit about doubles each round trip.
        let most = SLICE_KIB.min(limit.kib + slice_kib_within(limit.kib));
        limit.kib = sample.fit(limit.kib, SLICE_KIB_MIN..=most);
        limit.stored_at = Some(Instant::now());
        if took >= self.budget / FAST_DIVISOR {
            limit.slow_at = Instant::now();
        }
    }
}

/// The size of slices that gives one to each path.
fn slice_kib_within(limit_kib: usize) -> usize {
    (limit_kib / PATHS_MAX as usize).max(SLICE_KIB_MIN)
}

/// The number and the sum of the leading `lengths` that have at most `bytes_max` together, but of at least one.
fn leading_within(lengths: impl Iterator<Item = usize>, bytes_max: usize) -> (usize, usize) {
    let (mut count, mut bytes) = (0, 0);
    for length in lengths {
        if count > 0 && bytes + length > bytes_max {
            break;
        }
        count += 1;
        bytes += length;
    }
    (count, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::sleep;

    const BUDGET: Duration = Duration::from_secs(1);

    /// The limit after 40 slices on a link of `kib_per_ms`.
    fn settle(congestion: &Congestion, kib_per_ms: usize) -> Option<usize> {
        for _ in 0..40 {
            let kib = congestion.limit_kib()?;
            congestion.record_success(kib, Duration::from_nanos((kib * 1_000_000 / kib_per_ms) as u64));
        }
        congestion.limit_kib()
    }

    #[tokio::test(start_paused = true)]
    async fn the_limit_follows_the_link_after_a_timeout_until_it_is_fast_again() {
        let congestion = Congestion::new(BUDGET);
        congestion.record_failure(BUDGET / 10);
        assert_eq!(congestion.limit_kib(), None);
        congestion.record_failure(BUDGET);
        assert_eq!([8, 2, 128].map(|rate| settle(&congestion, rate)), [Some(3200), Some(800), None]);
    }

    #[tokio::test(start_paused = true)]
    async fn jobs_take_turns_only_during_congestion() {
        let congestion = Congestion::new(BUDGET);
        congestion.record_failure(BUDGET);
        let _first = congestion.turn().await.unwrap().unwrap();
        assert!(matches!(congestion.turn().await, Err(BlockError::Queued { .. })));
        sleep(BUDGET).await;
        assert!(congestion.turn().await.unwrap().is_none());
    }

    fn limited_to(kib: usize) -> Congestion {
        let congestion = Congestion::new(BUDGET);
        *congestion.limit.lock() = Some(Limit { kib, slow_at: Instant::now(), stored_at: None });
        congestion
    }

    /// Runs a job with values of `kib`. Its first cut takes 250 ms, and the others 100 ms and succeed if they `pass`.
    /// Returns the first position, the number of values and the KiB ahead of each cut, in the order in which they ended.
    async fn cuts(congestion: &Congestion, kib: &[usize], pass: bool) -> Vec<(usize, usize, usize)> {
        let step = async |cut: Cut<usize>| {
            assert_eq!(cut.values, kib[cut.first..][..cut.values.len()]);
            sleep(Duration::from_millis(if cut.first == 0 { 250 } else { 100 })).await;
            (cut.first, cut.values.len(), cut.ahead_kib)
        };
        let mut ended = Vec::new();
        let record = |cut: (usize, usize, usize)| {
            ended.push(cut);
            pass || cut.0 == 0
        };
        congestion.run_cuts(kib.to_vec(), |kib| kib << 10, step, record).await;
        ended
    }

    #[tokio::test(start_paused = true)]
    async fn slices_overlap_within_the_limit_and_a_slow_one_holds_up_no_other() {
        let ended = cuts(&limited_to(512), &[256, 100, 156, 256, 256], true).await;
        assert_eq!(ended, [(1, 2, 256), (3, 1, 256), (0, 1, 0), (4, 1, 256)]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_value_above_the_limit_goes_alone_and_a_job_on_free_links_is_not_cut() {
        assert_eq!(cuts(&limited_to(512), &[256, 2_048, 256], true).await, [(0, 1, 0), (1, 1, 0), (2, 1, 0)]);
        assert_eq!(cuts(&Congestion::new(BUDGET), &[2_048; 100], true).await, [(0, 100, 0)]);
    }

    #[tokio::test(start_paused = true)]
    async fn after_a_failure_the_running_slices_end_and_no_further_one_starts() {
        assert_eq!(cuts(&limited_to(512), &[256; 4], false).await, [(1, 1, 256), (0, 1, 0)]);
    }

    #[tokio::test(start_paused = true)]
    async fn one_quick_slice_adds_only_one_slice_to_the_limit() {
        for (before, after) in [(1_024, 1_280), (8_192, 9_216)] {
            let congestion = limited_to(before);
            congestion.record_success(before, BUDGET / 100);
            assert_eq!(congestion.limit_kib(), Some(after));
        }
    }

    #[test]
    fn a_large_limit_is_cut_into_eight_slices() {
        assert_eq!([256, 2_048, 16_384].map(slice_kib_within), [256, 256, 2_048]);
    }

    #[tokio::test(start_paused = true)]
    async fn one_timeout_after_a_stored_slice_is_congestion_and_two_are_an_outage() {
        let congestion = limited_to(512);
        assert!(!congestion.is_advancing());
        congestion.record_success(256, BUDGET / 2);
        for is_advancing in [true, false] {
            sleep(BUDGET).await;
            congestion.record_failure(BUDGET);
            assert_eq!(congestion.is_advancing(), is_advancing);
        }
    }
}
