//! Fits the large transfers in one direction with one data node to the speed of that path.
//!
//! Only completions show that a path works, so a slow path needs small operations and few of them at once. The *limit*
//! of a flow is what its path moves in [`QUEUE_TIME`]. It bounds the bytes in flight and sets the size of operations.
//! Fast paths reach the maximum within a few operations, and then carry whole pages.
//!
//! Writes and staged reads call it around each large operation. See `docs/internals/slow-nodes.md` for all rules about
//! slow and failed nodes.

use crate::limits::limiter::{Limiter, Sample, Share};
use parking_lot::Mutex;
use quarry_fabric::{Activity, OperationError, Wait};
use std::{ops::Range, sync::Arc, time::Duration};
use tokio::time::Instant;

/// Far above a round trip, so that the limit never leaves a link idle, and far below an attempt timeout.
const QUEUE_TIME: Duration = Duration::from_millis(500);
const LIMIT_MIN: usize = 1 << 20;
const LIMIT_FIRST: usize = 4 << 20;
const LIMIT_MAX: usize = 64 << 20;
/// An operation takes this fraction of the limit, so it completes in time even if the path gets 40 times slower.
const OPERATIONS_PER_LIMIT: usize = 8;
/// The weight of the past in a [`Pace`], against one for a new operation.
const PAST_WEIGHT: u32 = 3;
/// Smaller transfers are neither split nor counted.
pub(crate) const OPERATION_BYTES_MIN: usize = 256 << 10;
/// A part of a staged page must arrive within its ticket, even if hundreds of readers share the node's link.
const PART_BYTES_MIN: usize = 32 << 10;
const PART_BYTES_FIRST: usize = 64 << 10;

/// The transfers in one direction between this client and one data node.
#[derive(Debug)]
pub(crate) struct Flow {
    /// Shared by the endpoints of all stripes.
    pub(crate) activity: Arc<Activity>,
    /// The probes with which waiting writes have checked the node.
    pub(crate) probes: Activity,
    limiter: Limiter,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// What one operation moves in [`QUEUE_TIME`], including its wait behind others.
    part_bytes: usize,
    pace: Option<Pace>,
}

/// The recent speed of a path.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pace {
    /// The time that one MiB takes, as a moving average.
    pub(crate) per_mib: Duration,
    /// When the last operation ended, if it took longer than [`QUEUE_TIME`].
    pub(crate) late_at: Option<Instant>,
}

/// One operation's share of a flow, until it is dropped.
#[derive(Debug)]
pub(crate) struct Operation<'a> {
    flow: &'a Flow,
    share: Share<'a>,
}

impl Default for Flow {
    fn default() -> Self {
        let state = Mutex::new(State { part_bytes: PART_BYTES_FIRST, pace: None });
        Self { activity: Arc::default(), probes: Activity::default(), limiter: Limiter::new(LIMIT_FIRST), state }
    }
}

impl Flow {
    /// Cuts `range` into equal parts, one per operation.
    pub(crate) fn split(&self, range: Range<usize>) -> impl ExactSizeIterator<Item = Range<usize>> + use<> {
        let wanted = (self.limiter.limit() / OPERATIONS_PER_LIMIT).max(OPERATION_BYTES_MIN);
        let bytes = range.len().div_ceil((range.len() / wanted).max(1)).max(1);
        let end = range.end;
        range.step_by(bytes).map(move |start| start..end.min(start + bytes))
    }

    /// The start of `range`, which is not empty, for a read that has one operation in flight.
    pub(crate) fn next_part(&self, range: Range<usize>) -> Range<usize> {
        let part = self.split(range).next().expect("the range is not empty");
        let parts = (part.len() / self.state.lock().part_bytes).max(1);
        part.start..part.start + part.len().div_ceil(parts)
    }

    /// Waits in order until `bytes` fit the limit, but not beyond `deadline`.
    ///
    /// If nothing completes for a while, the operation starts in spite of the limit. On a dead path it then times out
    /// in the fabric. And a caller that has stopped polling its own operations cannot block the others.
    pub(crate) async fn admit(&self, bytes: usize, deadline: Instant) -> Operation<'_> {
        let wait = Wait::until(deadline).or_stalled_for(2 * QUEUE_TIME);
        match wait.run(&self.activity, self.limiter.admit(bytes)).await {
            Some(share) => Operation { flow: self, share },
            None => self.begin(bytes),
        }
    }

    /// `None` until an operation has ended.
    pub(crate) fn pace(&self) -> Option<Pace> {
        self.state.lock().pace
    }

    /// Counts an operation that does not wait for the limit.
    pub(crate) fn begin(&self, bytes: usize) -> Operation<'_> {
        Operation { flow: self, share: self.limiter.begin(bytes) }
    }
}

impl Operation<'_> {
    /// Adapts the flow to an operation that has succeeded, or failed with `error`. Returns whether it was late.
    pub(crate) fn end(self, error: Option<&OperationError>) -> bool {
        let Self { flow, share } = self;
        let now = Instant::now();
        let took = now - share.began;
        let sample = |amount| Sample { amount, took, target: QUEUE_TIME };
        let own_per_mib = took.mul_f64(f64::from(1 << 20) / share.queued.max(1) as f64);
        let mut state = flow.state.lock();
        let past = state.pace.map_or(own_per_mib, |pace| pace.per_mib);
        let per_mib = match error {
            None => {
                let bounds = |limit: usize| LIMIT_MIN.max(limit / 2)..=LIMIT_MAX.min(2 * limit);
                flow.limiter.resize(|limit| sample(share.queued).fit(limit, bounds(limit)));
                (past * PAST_WEIGHT + own_per_mib) / (PAST_WEIGHT + 1)
            }
            Some(OperationError::Deadline) => {
                share.back_off(2, LIMIT_MIN);
                // The operation would have taken even longer.
                past.max(own_per_mib)
            }
            Some(_) => return false,
        };
        state.part_bytes = sample(share.amount).fit(state.part_bytes, PART_BYTES_MIN..=2 * share.amount);
        let is_late = took > QUEUE_TIME;
        state.pace = Some(Pace { per_mib, late_at: if is_late { Some(now) } else { None } });
        is_late
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::join_all;
    use tokio::time::{advance, sleep_until};

    const MIB: usize = 1 << 20;
    const HOUR: Duration = Duration::from_secs(3600);

    /// Sends pages over a link of `mib_per_second`, and returns the limit and the seconds that they took.
    async fn send(flow: &Flow, pages: usize, mib_per_second: f64) -> (usize, f64) {
        let began = Instant::now();
        let idle_at = Mutex::new(began);
        let operation = async |part: Range<usize>| {
            let operation = flow.admit(part.len(), began + HOUR).await;
            let done = {
                let mut idle_at = idle_at.lock();
                let time = Duration::from_secs_f64(part.len() as f64 / MIB as f64 / mib_per_second);
                *idle_at = Instant::now().max(*idle_at) + time;
                *idle_at
            };
            sleep_until(done).await;
            operation.end(None);
        };
        for _ in 0..pages {
            join_all(flow.split(0..4 * MIB).map(operation)).await;
        }
        (flow.limiter.limit(), began.elapsed().as_secs_f64())
    }

    #[tokio::test(start_paused = true)]
    async fn the_limit_follows_the_speed_of_the_path_and_leaves_it_no_pause() {
        let flow = Flow::default();
        assert_eq!(send(&flow, 1, 1000.0).await.0, LIMIT_MAX);
        assert_eq!(flow.split(0..4 * MIB).len(), 1);
        let (limit, seconds) = send(&flow, 10, 4.0).await;
        assert!((MIB..3 * MIB).contains(&limit) && seconds < 10.1, "{limit} bytes, {seconds} s");
        assert!((240..260).contains(&flow.pace().unwrap().per_mib.as_millis()), "{:?}", flow.pace());
        assert_eq!(flow.split(0..4 * MIB).len(), 4 * MIB / (limit / 8).max(OPERATION_BYTES_MIN));
    }

    #[tokio::test(start_paused = true)]
    async fn the_parts_of_a_read_double_on_a_fast_path_and_shrink_at_once_on_a_slow_one() {
        let flow = Flow::default();
        for (kib, ms) in [(64, 1), (128, 1), (256, 1), (512, 2_000), (128, 4_000), (32, 1)] {
            assert_eq!(flow.next_part(0..4 * MIB), 0..kib << 10);
            let operation = flow.begin(kib << 10);
            advance(Duration::from_millis(ms)).await;
            operation.end(None);
        }
    }

    #[test]
    fn parts_cover_their_range_without_a_small_rest() {
        let flow = Flow::default();
        assert_eq!(flow.split(7..MIB + 135).collect::<Vec<_>>(), [7..MIB / 2 + 71, MIB / 2 + 71..MIB + 135]);
        assert_eq!(flow.split(0..MIB / 2 + 128).len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn operations_that_time_out_together_halve_the_limit_once() {
        let flow = Flow::default();
        for limit in [LIMIT_FIRST / 2, LIMIT_MIN, LIMIT_MIN] {
            let operations = [flow.begin(MIB), flow.begin(MIB)];
            advance(HOUR).await;
            assert_eq!(operations.map(|it| it.end(Some(&OperationError::Deadline))), [true; 2]);
            assert_eq!(flow.limiter.limit(), limit);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_flow_delays_an_operation_until_room_is_freed_or_nothing_moves() {
        let (flow, began) = (Flow::default(), Instant::now());
        let first = flow.begin(LIMIT_FIRST);
        let free = async {
            sleep_until(began + QUEUE_TIME).await;
            drop(first);
        };
        let (_second, ()) = tokio::join!(flow.admit(LIMIT_FIRST, began + HOUR), free);
        assert_eq!(began.elapsed(), QUEUE_TIME);
        flow.admit(MIB, began + HOUR).await;
        assert_eq!(began.elapsed(), 3 * QUEUE_TIME);
    }

    #[tokio::test(start_paused = true)]
    async fn an_operation_is_late_after_500_ms_and_a_prompt_one_clears_that() {
        let flow = Flow::default();
        for (ms, is_late) in [(501, true), (500, false)] {
            let operation = flow.begin(MIB);
            advance(Duration::from_millis(ms)).await;
            assert_eq!(operation.end(None), is_late);
            assert_eq!(flow.pace().unwrap().late_at.is_some(), is_late);
        }
    }
}
