//! Fits the transfers in one direction with one data node to the speed of that path.
//!
//! Only completions show that a path works, so a slow path needs small operations and few of them at once. The *limit*
//! of a flow is what its path moves in [`QUEUE_TIME`]. It bounds the bytes in flight and sets the size of operations.
//! Like TCP, an idle flow starts small, because others may have filled the link meanwhile. Fast paths reach the maximum
//! within two round trips, and then carry whole pages.
//!
//! A full link also silences single connections for seconds. Each completion therefore *excuses* a silence that is
//! proportional to the silence before it, so only a slow path gets more time than a dead node is given.
//!
//! | the path | if | so that |
//! | --- | --- | --- |
//! | is *moving* | its silence is within the excuse | a call that runs out of time names no node |
//! | is *working* | its silence is within three excuses | a timeout repeats the operation |
//! | is *congested* | it is working, with an excuse of 400 ms or more | timeouts with other nodes prove nothing either |
//! | is *slow* | its last operation took 25 ms per MiB | transfers use one connection, and are rarely hedged |
//!
//! Reads and writes of values run as a [`Transfer`]. Staged reads only report their operations. See
//! `docs/internals/slow-nodes.md` for all rules about slow and failed nodes.

use crate::limits::limiter::{Limiter, Sample, Share, Ticket};
use futures::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use parking_lot::Mutex;
use quarry_fabric::{Activity, OperationError, Wait};
use std::{collections::VecDeque, mem, ops::Range, pin::pin, sync::Arc, time::Duration};
use tokio::time::Instant;

/// Far above a round trip, so that the limit never leaves a link idle, and far below an attempt timeout.
const QUEUE_TIME: Duration = Duration::from_millis(500);
const LIMIT_MIN: usize = 2 * OPERATION_BYTES_MIN;
const LIMIT_FIRST: usize = OPERATIONS_PER_LIMIT * OPERATION_BYTES_MIN;
const LIMIT_MAX: usize = 64 << 20;
/// After this long without a completion, the limit returns to [`LIMIT_FIRST`].
const IDLE_AFTER: Duration = Duration::from_secs(1);
/// An operation takes this fraction of the limit, so it completes in time even if the path gets 40 times slower.
const OPERATIONS_PER_LIMIT: usize = 8;
/// Completes in time even if hundreds of clients share the node's link. Smaller transfers ignore the limit.
pub(crate) const OPERATION_BYTES_MIN: usize = 32 << 10;

/// The weight of the past in a [`Pace`], against one for a new operation.
const PAST_WEIGHT: u32 = 3;
/// With fewer bytes in flight and a shorter time, an operation measures only the latency.
const MEASURED_MIN: (usize, Duration) = (256 << 10, Duration::from_millis(100));
/// A path is slow if its last operation took this long, also per MiB in flight.
const SLOW_FROM: Duration = Duration::from_millis(25);
/// A silence excuses this multiple of itself, which covers four retransmissions of TCP.
const EXCUSE_FACTOR: u32 = 16;
const EXCUSE_MAX: Duration = Duration::from_secs(5);
/// A path counts as working for this many excuses. That leaves time to try new connections.
const EXCUSES_WHILE_WORKING: u32 = 3;
/// And for at least this long, because a busy host delays any thread.
const WORKING_MIN: Duration = Duration::from_millis(100);

/// The limit of staged pages only sizes their parts, because the data node admits them.
const PAGE_LIMIT_FIRST: usize = 4 << 20;
const PAGE_PART_BYTES_FIRST: usize = 64 << 10;
/// A page has one part in flight, so the limit alone must not make that too small to fill a link.
const PAGE_PART_BYTES_USUAL: usize = 256 << 10;

/// The transfers in one direction between this client and one data node.
#[derive(Debug)]
pub(crate) struct Flow {
    /// Shared by the endpoints of all stripes.
    pub(crate) activity: Arc<Activity>,
    /// The probes with which waiting writes have checked the node.
    pub(crate) probes: Activity,
    limiter: Limiter,
    pages: Limiter,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// What one operation moves in [`QUEUE_TIME`], including its wait behind others.
    part_bytes: usize,
    pace: Option<Pace>,
    is_slow: bool,
    completed_at: Option<Instant>,
    excuse: Duration,
}

impl State {
    fn works_until(&self) -> Option<Instant> {
        self.completed_at.map(|at| at + WORKING_MIN.max(EXCUSES_WHILE_WORKING * self.excuse))
    }

    fn is_working(&self) -> bool {
        self.works_until().is_some_and(|until| Instant::now() < until)
    }
}

/// The recent speed of a path.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pace {
    /// The time that one MiB takes, as a moving average.
    pub(crate) per_mib: Duration,
    /// When the last operation ended, if it took longer than [`QUEUE_TIME`].
    pub(crate) late_at: Option<Instant>,
}

/// The bytes of one read or write that have not arrived yet. Transfers start in the order of their creation, so under
/// overload the earlier ones end in time.
#[derive(Debug)]
pub(crate) struct Transfer<'a> {
    flow: &'a Flow,
    ticket: Ticket,
    missing: VecDeque<Range<usize>>,
    /// Stays set if an attempt is cancelled, whose operations are then neither missing nor known to have arrived.
    is_running: bool,
}

/// Why an operation has failed, as far as its flow needs to know.
pub(crate) trait Failure {
    fn is_timeout(&self) -> bool;
}

impl Failure for OperationError {
    fn is_timeout(&self) -> bool {
        matches!(self, Self::Deadline)
    }
}

/// One operation's share of a flow, until it is dropped.
#[derive(Debug)]
pub(crate) struct Operation<'a> {
    flow: &'a Flow,
    share: Share<'a>,
}

impl Default for Flow {
    fn default() -> Self {
        let state = State {
            part_bytes: PAGE_PART_BYTES_FIRST,
            pace: None,
            is_slow: false,
            completed_at: None,
            excuse: Duration::ZERO,
        };
        Self {
            activity: Arc::default(),
            probes: Activity::default(),
            limiter: Limiter::in_parts(LIMIT_FIRST, operation_bytes),
            pages: Limiter::new(PAGE_LIMIT_FIRST),
            state: Mutex::new(state),
        }
    }
}

impl Flow {
    /// Queues a transfer. No operation crosses the end of one of its `segments`.
    pub(crate) fn transfer(&self, segments: impl IntoIterator<Item = Range<usize>>) -> Transfer<'_> {
        if self.activity.last_completion().is_some_and(|at| at.elapsed() >= IDLE_AFTER) {
            self.limiter.resize(|limit| limit.min(LIMIT_FIRST));
        }
        Transfer {
            flow: self,
            ticket: self.limiter.ticket(),
            missing: segments.into_iter().collect(),
            is_running: false,
        }
    }

    /// The start of `range`, which is not empty, for the read of a staged page.
    pub(crate) fn next_part(&self, range: Range<usize>) -> Range<usize> {
        let bytes = first_part(range.len(), self.pages.limit(), PAGE_PART_BYTES_USUAL);
        range.start..range.start + bytes.div_ceil((bytes / self.state.lock().part_bytes).max(1))
    }

    /// Counts an operation of a staged page.
    pub(crate) fn begin(&self, bytes: usize) -> Operation<'_> {
        Operation { flow: self, share: self.pages.begin(bytes) }
    }

    /// The bytes that transfers may have in flight.
    pub(crate) fn limit(&self) -> usize {
        self.limiter.limit()
    }

    /// `None` until an operation has measured it.
    pub(crate) fn pace(&self) -> Option<Pace> {
        self.state.lock().pace
    }

    /// Whether the path has completed an operation lately, for a path of its speed. A timeout is then no fault of the node.
    pub(crate) fn is_working(&self) -> bool {
        self.state.lock().is_working()
    }

    /// Records the success of a small operation or a call, whose time shows how full the link is.
    pub(crate) fn record_round_trip(&self, began: Instant) {
        let now = Instant::now();
        self.excuse(&mut self.state.lock(), now - began, now);
    }

    /// Whether the path is working, and its recent times are those of a full link.
    pub(crate) fn is_congested(&self) -> bool {
        let state = self.state.lock();
        state.is_working() && state.excuse >= EXCUSE_FACTOR * SLOW_FROM
    }

    /// Whether the path works, and has not even been silent for unusually long.
    pub(crate) fn is_moving(&self) -> bool {
        let state = self.state.lock();
        state.completed_at.is_some_and(|at| at.elapsed() < state.excuse.max(WORKING_MIN))
    }

    pub(crate) fn works_until(&self) -> Option<Instant> {
        self.state.lock().works_until()
    }

    /// Whether the path was slow when it last completed an operation, and that was after `since`.
    pub(crate) fn was_slow(&self, since: Instant) -> bool {
        self.state.lock().is_slow && self.activity.last_completion() > Some(since)
    }

    /// The time that one MiB takes, if the path is working but slow.
    pub(crate) fn slow_pace(&self) -> Option<Duration> {
        let state = self.state.lock();
        if state.is_slow && state.is_working() { state.pace.map(|pace| pace.per_mib) } else { None }
    }

    /// The time that one MiB is likely to take. After a late operation that holds even if the path no longer works.
    pub(crate) fn expected_pace(&self) -> Option<Duration> {
        let is_recent = |pace: &Pace| pace.late_at.is_some_and(|at| at.elapsed() < EXCUSES_WHILE_WORKING * EXCUSE_MAX);
        self.pace().filter(is_recent).map(|pace| pace.per_mib).or_else(|| self.slow_pace())
    }

    /// Records a success that took the time `usual`. The excuse falls slowly, because a link that has stalled once will
    /// again. A fast path still forgets a delay within milliseconds.
    fn excuse(&self, state: &mut State, usual: Duration, now: Instant) {
        let earlier = if state.is_working() { state.excuse * 15 / 16 } else { Duration::ZERO };
        let silence = state.completed_at.replace(now).map_or(usual, |at| usual.min(now - at));
        state.excuse = earlier.max(EXCUSE_MAX.min(EXCUSE_FACTOR * silence));
        self.activity.excuse(now + state.excuse);
    }

    /// Waits until the first part of `bytes` fits the limit, but not beyond `deadline`.
    ///
    /// If the path no longer works, the operation starts in spite of the limit. On a dead path it then times out
    /// in the fabric. And a caller that has stopped polling its own operations cannot block the others.
    async fn admit(&self, ticket: Ticket, bytes: usize, deadline: Instant) -> Operation<'_> {
        let mut turn = pin!(self.limiter.admit_as(ticket, bytes));
        loop {
            let wait = Wait::until(deadline).or_stalled_for(QUEUE_TIME);
            match wait.run(&self.activity, &mut turn).await {
                Some(share) => return Operation { flow: self, share },
                None if self.is_working() && Instant::now() < deadline => {}
                None => return Operation { flow: self, share: self.limiter.begin(bytes) },
            }
        }
    }
}

/// The length of the next operation for `bytes`. A small transfer is cut only on a path that has proved slow.
fn operation_bytes(bytes: usize, limit: usize) -> usize {
    if (bytes..=limit).contains(&LIMIT_FIRST) { bytes } else { first_part(bytes, limit, OPERATION_BYTES_MIN) }
}

/// The first of the equal parts into which `bytes` are cut under `limit`, so that no small rest remains.
fn first_part(bytes: usize, limit: usize, least: usize) -> usize {
    bytes.div_ceil((bytes / (limit / OPERATIONS_PER_LIMIT).max(least)).max(1))
}

impl Transfer<'_> {
    /// Runs `operate` for the missing bytes. After a failure it starts no more, and returns once no operation is in flight.
    /// The next attempt goes on from there. None may follow a cancelled one.
    pub(crate) async fn attempt<E: Failure, F: Future<Output = Result<(), E>>>(
        &mut self,
        deadline: Instant,
        operate: impl Fn(Range<usize>) -> F,
    ) -> Result<(), E> {
        assert!(!mem::replace(&mut self.is_running, true), "an attempt follows a cancelled one");
        let (flow, whole) = (self.flow, self.missing[0].clone());
        let is_single = self.missing.len() == 1;
        let is_small = is_single && whole.len() < OPERATION_BYTES_MIN;
        let share =
            if is_single && !is_small { flow.limiter.admit_as(self.ticket, whole.len()).now_or_never() } else { None };
        let operation = share.filter(|share| share.amount == whole.len()).map(|share| Operation { flow, share });
        let outcome = if is_small || operation.is_some() {
            let began = Instant::now();
            let outcome = operate(whole).await;
            match operation {
                Some(operation) => operation.end(outcome.as_ref().err()),
                None if outcome.is_ok() => flow.record_round_trip(began),
                None => {}
            }
            outcome
        } else {
            // Boxed to keep the futures of single operations small.
            Box::pin(self.attempt_in_parts(deadline, operate)).await
        };
        self.is_running = false;
        outcome
    }

    async fn attempt_in_parts<E: Failure, F: Future<Output = Result<(), E>>>(
        &mut self,
        deadline: Instant,
        operate: impl Fn(Range<usize>) -> F,
    ) -> Result<(), E> {
        let Self { flow, ticket, missing, .. } = self;
        let mut running = FuturesUnordered::new();
        let mut failures = Vec::new();
        while let Some(next) = missing.front_mut() {
            let mut admit = pin!(flow.admit(*ticket, next.len(), deadline));
            let operation = loop {
                tokio::select! {
                    biased;
                    operation = &mut admit => break Some(operation),
                    Some(ended) = running.next() => if let Err(failure) = ended {
                        failures.push(failure);
                        break None;
                    },
                }
            };
            let Some(operation) = operation else { break };
            let part = next.start..next.start + operation.share.amount;
            next.start = part.end;
            missing.pop_front_if(|rest| rest.start == rest.end);
            running.push(operation.run(part.clone(), operate(part)));
        }
        while let Some(ended) = running.next().await {
            failures.extend(ended.err());
        }

        // One timeout closes the endpoint, and so explains the other failures.
        failures.sort_by_key(|(_, error)| !error.is_timeout());
        failures.iter().for_each(|(part, _)| missing.push_front(part.clone()));
        failures.into_iter().next().map_or(Ok(()), |(_, error)| Err(error))
    }
}

impl Operation<'_> {
    async fn run<E: Failure>(
        self,
        part: Range<usize>,
        work: impl Future<Output = Result<(), E>>,
    ) -> Result<(), (Range<usize>, E)> {
        let outcome = work.await;
        self.end(outcome.as_ref().err());
        outcome.map_err(|error| (part, error))
    }

    /// Adapts the flow to an operation that has succeeded, or failed with `error`.
    pub(crate) fn end(self, error: Option<&impl Failure>) {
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
                share.limiter().resize(|limit| sample(share.queued).fit(limit, bounds(limit)));
                let usual = took.min(own_per_mib);
                flow.excuse(&mut state, usual, now);
                state.is_slow = usual >= SLOW_FROM;
                (past * PAST_WEIGHT + own_per_mib) / (PAST_WEIGHT + 1)
            }
            Some(error) if error.is_timeout() => {
                share.limiter().resize(|_| LIMIT_MIN);
                // The operation would have taken even longer.
                past.max(own_per_mib)
            }
            Some(_) => return,
        };
        state.part_bytes = sample(share.amount).fit(state.part_bytes, OPERATION_BYTES_MIN..=2 * share.amount);
        if share.queued >= MEASURED_MIN.0 || took >= MEASURED_MIN.1 {
            // An operation that began just before a common timeout does not show that the path is prompt again.
            let earlier = error.and(state.pace).and_then(|pace| pace.late_at);
            state.pace = Some(Pace { per_mib, late_at: if took > QUEUE_TIME { Some(now) } else { earlier } });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::join_all;
    use std::iter::once;
    use tokio::time::{advance, sleep, sleep_until};

    const MIB: usize = 1 << 20;
    const HOUR: Duration = Duration::from_secs(3600);
    const SUCCESS: Option<&OperationError> = None;

    /// A link that carries one operation at a time.
    struct Link {
        flow: Flow,
        idle_at: Mutex<Instant>,
        operations: Mutex<Vec<Range<usize>>>,
    }

    impl Link {
        fn new() -> Self {
            Self { flow: Flow::default(), idle_at: Mutex::new(Instant::now()), operations: Mutex::default() }
        }

        async fn carry(&self, part: Range<usize>, mib_per_second: f64) -> Result<(), OperationError> {
            let time = Duration::from_secs_f64(part.len() as f64 / MIB as f64 / mib_per_second);
            let done = Instant::now().max(*self.idle_at.lock()) + time;
            *self.idle_at.lock() = done;
            sleep_until(done).await;
            self.flow.activity.record();
            self.operations.lock().push(part);
            Ok(())
        }

        /// Returns the seconds that `bytes` took.
        async fn send(&self, bytes: usize, mib_per_second: f64) -> f64 {
            let began = Instant::now();
            let mut transfer = self.flow.transfer(once(0..bytes));
            transfer.attempt(began + HOUR, |part| self.carry(part, mib_per_second)).await.unwrap();
            began.elapsed().as_secs_f64()
        }

        fn take_sizes(&self) -> Vec<usize> {
            self.operations.lock().drain(..).map(|part| part.len()).collect()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_limit_follows_the_speed_of_the_path_and_leaves_it_no_pause() {
        let link = Link::new();
        link.send(16 * MIB, 1000.0).await;
        link.take_sizes();
        link.send(4 * MIB, 1000.0).await;
        assert_eq!((link.flow.limiter.limit(), link.take_sizes()), (LIMIT_MAX, vec![4 * MIB]));

        let seconds = link.send(4 * MIB, 4.0).await + link.send(100 * MIB, 4.0).await + link.send(8 * MIB, 4.0).await;
        let limit = link.flow.limiter.limit();
        assert!((MIB..3 * MIB).contains(&limit) && seconds < 28.1, "{limit} bytes, {seconds} s");
        assert!((200..260).contains(&link.flow.slow_pace().unwrap().as_millis()), "{:?}", link.flow.pace());
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_flow_starts_with_small_operations() {
        let link = Link::new();
        link.send(16 * MIB, 1000.0).await;
        link.take_sizes();
        advance(IDLE_AFTER).await;
        link.send(MIB, 0.1).await;
        assert!(link.take_sizes().iter().all(|bytes| *bytes == OPERATION_BYTES_MIN));
    }

    #[tokio::test(start_paused = true)]
    async fn transfers_end_one_after_another() {
        let link = Link::new();
        let seconds = join_all([(); 3].map(|()| link.send(4 * MIB, 1.0))).await;
        assert!(seconds[0] < 4.6 && seconds[1] < 8.6 && seconds[2] < 12.1, "{seconds:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_second_attempt_sends_only_what_has_not_arrived() {
        let link = Link::new();
        let mut transfer = link.flow.transfer([7..MIB, MIB..2 * MIB + 5]);
        let fails_midway = |part: Range<usize>| async {
            if part.contains(&(MIB / 2)) { Err(OperationError::Deadline) } else { link.carry(part, 1.0).await }
        };
        assert_eq!(transfer.attempt(Instant::now() + HOUR, fails_midway).await, Err(OperationError::Deadline));
        transfer.attempt(Instant::now() + HOUR, |part| link.carry(part, 1.0)).await.unwrap();

        let mut parts = link.operations.into_inner();
        parts.sort_by_key(|part| part.start);
        assert!(parts.windows(2).all(|pair| pair[0].end == pair[1].start) && parts.iter().any(|it| it.end == MIB));
        assert_eq!(parts[0].start..parts[parts.len() - 1].end, 7..2 * MIB + 5);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_slow_path_is_excused_for_long() {
        for (mib_per_second, is_slow) in [(1000.0, false), (1.0, true)] {
            let link = Link::new();
            link.send(16 * MIB, mib_per_second).await;
            assert!(link.flow.is_working() && link.flow.slow_pace().is_some() == is_slow);
            sleep(QUEUE_TIME).await;
            assert_eq!(link.flow.activity.excused_until() > Some(Instant::now()), is_slow);
            sleep(EXCUSES_WHILE_WORKING * EXCUSE_MAX).await;
            assert!(!link.flow.is_working() && link.flow.slow_pace().is_none());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_parts_of_a_page_double_on_a_fast_path_and_shrink_at_once_on_a_slow_one() {
        let flow = Flow::default();
        for (kib, ms) in [(64, 1), (128, 1), (256, 1), (512, 2_000), (128, 4_000), (32, 1)] {
            assert_eq!(flow.next_part(0..4 * MIB), 0..kib << 10);
            let operation = flow.begin(kib << 10);
            advance(Duration::from_millis(ms)).await;
            operation.end(SUCCESS);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_flow_delays_an_operation_until_nothing_moves() {
        let (flow, began) = (Flow::default(), Instant::now());
        let admit = || flow.admit(flow.limiter.ticket(), MIB, began + HOUR);
        let _unpolled = join_all([(); OPERATIONS_PER_LIMIT].map(|()| admit())).await;
        assert_eq!(began.elapsed(), Duration::ZERO);
        admit().await;
        assert_eq!(began.elapsed(), QUEUE_TIME);
    }

    #[tokio::test(start_paused = true)]
    async fn a_path_that_has_only_timed_out_is_expected_to_be_slow_for_a_while() {
        let flow = Flow::default();
        let first = flow.begin(MIB);
        advance(Duration::from_secs(1)).await;
        for operation in [first, flow.begin(MIB)] {
            operation.end(Some(&OperationError::Deadline));
        }
        assert_eq!((flow.slow_pace(), flow.expected_pace()), (None, Some(Duration::from_secs(1))));
        advance(EXCUSES_WHILE_WORKING * EXCUSE_MAX).await;
        assert_eq!(flow.expected_pace(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn an_operation_is_late_after_500_ms_and_a_prompt_one_clears_that() {
        let flow = Flow::default();
        for (ms, is_late) in [(501, true), (500, false)] {
            let operation = flow.begin(MIB);
            advance(Duration::from_millis(ms)).await;
            operation.end(SUCCESS);
            assert_eq!(flow.pace().unwrap().late_at.is_some(), is_late);
        }
    }
}
