//! The deadline of one page, batch of weights or command, which limits its time without progress (decisions 0062 and 0086).
//!
//! | event | effect |
//! | --- | --- |
//! | The work advances, or the reads ahead of it do. | The timeout starts anew. |
//! | It waits in a queue of pages or commands that advances. | That time does not count. |
//! | An attempt fails. | None, so the work ends in time even if all other work succeeds. |
//!
//! Nothing moves a deadline back, or beyond the end that the application has set for the call.

use crate::{error::CallError, limits::TimeLimit, session::Session};
use parking_lot::Mutex;
use quarry_fabric::{Activity, Wait};
use std::{mem, pin::pin, time::Duration};
use tokio::time::{Instant, timeout_at};

/// A *setback* is an attempt that advanced and then failed. After this many, progress no longer counts. Otherwise a
/// page that always fails at the head of a busy queue would be read for ever.
const SETBACKS_MAX: u32 = 6;
/// How often a waiting read checks the progress of others.
const CHECK_PERIOD: Duration = Duration::from_millis(500);

/// What the timeout of a call about values limits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Timeout {
    WholeCall,
    /// For a call that is one step of a transfer whose length the application cannot foresee.
    TimeWithoutProgress,
}

impl Timeout {
    /// The deadline of a call that starts now. Fails once the session is closing.
    pub(crate) fn deadline(self, session: &Session) -> Result<Deadline, CallError> {
        let at = session.deadline()?;
        Ok(match self {
            Self::WholeCall => Deadline::fixed(at),
            Self::TimeWithoutProgress => {
                Deadline { is_lenient: true, ..Deadline::moving(TimeLimit::new(&session.options, None)) }
            }
        })
    }
}

#[derive(Debug)]
pub(crate) struct Deadline {
    /// The longest time without progress. `None` if the deadline never moves.
    timeout: Option<Duration>,
    began: Instant,
    end: Instant,
    /// Whether the silences that a slow path excuses do not count. Pages need none, because the nodes admit them.
    is_lenient: bool,
    activity: Activity,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    at: Instant,
    has_failed: bool,
    /// Whether the work has advanced since its last failure.
    has_advanced: bool,
    setbacks_left: u32,
}

/// The beginning of a wait in a queue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WaitStart {
    began: Instant,
    deadline: Instant,
}

impl Deadline {
    pub(crate) fn fixed(at: Instant) -> Self {
        let state = Mutex::new(State { at, has_failed: false, has_advanced: false, setbacks_left: SETBACKS_MAX });
        Self { timeout: None, began: Instant::now(), end: at, is_lenient: false, activity: Activity::default(), state }
    }

    pub(crate) fn moving(limit: TimeLimit) -> Self {
        Self { timeout: Some(limit.step), end: limit.end(), ..Self::fixed(limit.step()) }
    }

    pub(crate) fn with_setbacks(mut self, setbacks: u32) -> Self {
        self.state.get_mut().setbacks_left = setbacks;
        self
    }

    pub(crate) const fn is_moving(&self) -> bool {
        self.timeout.is_some()
    }

    /// How long an operation may wait for a slow path: as long as the deadline allows after any progress.
    pub(crate) fn silence_max(&self) -> Duration {
        self.timeout.unwrap_or(Duration::MAX)
    }

    /// When the work ends unless it advances.
    pub(crate) fn at(&self) -> Instant {
        self.state.lock().at
    }

    /// When the work ends in any case.
    pub(crate) const fn end(&self) -> Instant {
        self.end
    }

    pub(crate) fn left(&self) -> Duration {
        self.at().saturating_duration_since(Instant::now())
    }

    pub(crate) const fn began(&self) -> Instant {
        self.began
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    /// Whether an attempt has failed.
    pub(crate) fn has_failed(&self) -> bool {
        self.state.lock().has_failed
    }

    /// Moves the deadline to `at`, unless it is later already.
    pub(crate) fn postpone(&self, at: Instant) {
        let mut state = self.state.lock();
        state.at = state.at.max(at.min(self.end));
    }

    /// Counts the timeout from `at`.
    pub(crate) fn restart_at(&self, at: Instant) {
        if let Some(timeout) = self.timeout {
            self.postpone(at + timeout);
        }
    }

    /// Counts the timeout from the last completion of the transfers that this work waits behind, if progress counts.
    pub(crate) fn follow(&self, last_completion: Option<Instant>) {
        let counts = self.state.lock().setbacks_left > 0;
        if counts && let Some(at) = last_completion {
            self.restart_at(at);
        }
    }

    /// Records an operation of a path that [counts as working](crate::endpoints::flow::Flow::is_working) up to `works_until`.
    pub(crate) fn record_operation(&self, works_until: impl FnOnce() -> Option<Instant>) {
        if !self.is_moving() {
            return;
        }
        self.record_progress();
        let counts = self.is_lenient && self.state.lock().setbacks_left > 0;
        if counts && let Some(at) = works_until() {
            self.restart_at(at);
        }
    }

    pub(crate) fn record_progress(&self) {
        self.activity.record();
        let counts = {
            let mut state = self.state.lock();
            state.has_advanced = true;
            state.setbacks_left > 0
        };
        if counts {
            self.restart_at(Instant::now());
        }
    }

    pub(crate) fn record_failure(&self) {
        let mut state = self.state.lock();
        state.has_failed = true;
        if mem::take(&mut state.has_advanced) {
            state.setbacks_left = state.setbacks_left.saturating_sub(1);
        }
    }

    /// Records an attempt that advanced and still failed.
    pub(crate) fn record_setback(&self) {
        self.record_progress();
        self.record_failure();
    }

    /// Awaits `future`, unless the work makes no progress for `period`.
    pub(crate) async fn unless_stalled<T>(&self, period: Duration, future: impl Future<Output = T>) -> Option<T> {
        Wait::until(self.end).or_stalled_for(period).run(&self.activity, future).await
    }

    /// Awaits `future` until the deadline. It waits behind the reads of `ahead`, whose progress counts as its own.
    pub(crate) async fn behind<T>(&self, ahead: &Activity, future: impl Future<Output = T>) -> Option<T> {
        let mut future = pin!(future);
        let mut seen = ahead.last_completion();
        loop {
            if let Ok(output) = timeout_at(self.at().min(Instant::now() + CHECK_PERIOD), &mut future).await {
                return Some(output);
            }

            let last = ahead.last_completion();
            if mem::replace(&mut seen, last) != last {
                self.record_progress();
            }
            if self.left().is_zero() {
                return None;
            }
        }
    }

    /// Awaits `turn` until only `margin` is left. The time up to the queue's last advance does not count.
    pub(crate) async fn in_queue<T>(
        &self,
        margin: Duration,
        advanced_at: impl Fn() -> Option<Instant>,
        turn: impl Future<Output = T>,
    ) -> Option<T> {
        let wait = self.begin_wait();
        let mut turn = pin!(turn);
        loop {
            let output = timeout_at(self.at() - margin, &mut turn).await.ok();
            self.credit(wait, advanced_at());
            if output.is_some() || self.left() <= margin {
                return output;
            }
        }
    }

    pub(crate) fn begin_wait(&self) -> WaitStart {
        WaitStart { began: Instant::now(), deadline: self.at() }
    }

    /// Gives back the time from the beginning of `wait` to the last advance of its queue.
    pub(crate) fn credit(&self, wait: WaitStart, advanced_at: Option<Instant>) {
        if let Some(at) = advanced_at {
            self.postpone(wait.deadline + at.saturating_duration_since(wait.began));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::options::Options;
    use std::future::pending;
    use tokio::time::sleep;

    const SECOND: Duration = Duration::from_secs(1);

    fn moving(until: Option<Instant>) -> Deadline {
        Deadline::moving(TimeLimit::new(&Options { timeout: 10 * SECOND, until, ..Options::default() }, None))
    }

    /// The seconds that a read waits behind a queue that advances for a minute.
    async fn seconds_waited(deadline: Deadline) -> u64 {
        let (began, ahead) = (Instant::now(), Activity::default());
        let queue = async {
            for _ in 0..60 {
                sleep(SECOND).await;
                ahead.record();
            }
            pending::<()>().await;
        };
        assert_eq!(deadline.behind(&ahead, queue).await, None);
        began.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn progress_moves_the_timeout_of_a_page_but_no_explicit_deadline() {
        assert_eq!(seconds_waited(moving(None)).await, 70);
        assert_eq!(seconds_waited(moving(Some(Instant::now() + 25 * SECOND))).await, 25);
        assert_eq!(seconds_waited(Deadline::fixed(Instant::now() + 10 * SECOND)).await, 10);
    }

    #[tokio::test(start_paused = true)]
    async fn a_queue_that_advances_gives_back_the_wait_but_not_the_time_before_it() {
        let (began, deadline) = (Instant::now(), moving(None));
        sleep(4 * SECOND).await;
        let advanced_at = || Some(Instant::now().min(began + 60 * SECOND));
        assert_eq!(deadline.in_queue(SECOND, advanced_at, pending::<()>()).await, None);
        assert_eq!((began.elapsed(), deadline.left()), (65 * SECOND, SECOND));
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_allowed_setbacks_start_the_timeout_anew() {
        let deadline = moving(None).with_setbacks(1);
        for seconds_left in [10, 6] {
            sleep(4 * SECOND).await;
            deadline.record_setback();
            assert_eq!(deadline.left(), seconds_left * SECOND);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_read_that_keeps_failing_after_progress_ends() {
        for (advances, seconds) in [(false, 70), (true, 10)] {
            let deadline = moving(None);
            for _ in 0..SETBACKS_MAX {
                if advances {
                    deadline.record_progress();
                }
                deadline.record_failure();
            }
            assert_eq!(seconds_waited(deadline).await, seconds);
        }
    }
}
