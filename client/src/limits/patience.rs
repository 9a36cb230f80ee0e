//! The deadline of one read. For a page of an object, it starts anew whenever the read or its queue advances.

use crate::limits::TimeLimit;
use parking_lot::Mutex;
use quarry_fabric::{Activity, Wait};
use std::{mem, pin::pin, time::Duration};
use tokio::time::{Instant, timeout_at};

/// After this many attempts that advanced and then failed, the deadline stays. Otherwise a page that always fails at the
/// head of a busy queue would be read for ever.
const SETBACKS_MAX: u32 = 6;
/// How often a waiting read checks the progress of others.
const CHECK_PERIOD: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(crate) struct Patience {
    /// `None` if the deadline never moves.
    limit: Option<TimeLimit>,
    began: Instant,
    activity: Activity,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    deadline: Instant,
    /// Whether the read has advanced since its last failure.
    has_advanced: bool,
    setbacks: u32,
}

impl Patience {
    pub(crate) fn fixed(deadline: Instant) -> Self {
        let state = Mutex::new(State { deadline, has_advanced: false, setbacks: 0 });
        Self { limit: None, began: Instant::now(), activity: Activity::default(), state }
    }

    pub(crate) fn moving(limit: TimeLimit) -> Self {
        Self { limit: Some(limit), ..Self::fixed(limit.step()) }
    }

    pub(crate) const fn is_moving(&self) -> bool {
        self.limit.is_some()
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    /// When the read ends unless it advances.
    pub(crate) fn deadline(&self) -> Instant {
        self.state.lock().deadline
    }

    pub(crate) fn left(&self) -> Duration {
        self.deadline().saturating_duration_since(Instant::now())
    }

    /// When the read ends in any case.
    pub(crate) fn end(&self) -> Instant {
        self.limit.map_or_else(|| self.deadline(), TimeLimit::end)
    }

    pub(crate) fn record_progress(&self) {
        self.activity.record();
        let mut state = self.state.lock();
        state.has_advanced = true;
        if let Some(limit) = self.limit
            && state.setbacks < SETBACKS_MAX
        {
            state.deadline = limit.step();
        }
    }

    pub(crate) fn record_failure(&self) {
        let mut state = self.state.lock();
        state.setbacks += u32::from(mem::take(&mut state.has_advanced));
    }

    /// Awaits `future`, unless the read makes no progress for `period`.
    pub(crate) async fn unless_stalled<T>(&self, period: Duration, future: impl Future<Output = T>) -> Option<T> {
        Wait::until(self.end()).or_stalled_for(period).run(&self.activity, future).await
    }

    /// Awaits `future` until the deadline. It waits behind the work of `ahead`, whose progress counts as this read's.
    pub(crate) async fn behind<T>(&self, ahead: &Activity, future: impl Future<Output = T>) -> Option<T> {
        let mut future = pin!(future);
        let mut seen = ahead.last_completion();
        loop {
            if let Ok(output) = timeout_at(self.deadline().min(Instant::now() + CHECK_PERIOD), &mut future).await {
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
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::options::Options;
    use std::future::pending;
    use tokio::time::sleep;

    const SECOND: Duration = Duration::from_secs(1);

    fn moving(until: Option<Instant>) -> Patience {
        Patience::moving(TimeLimit::new(&Options { timeout: 10 * SECOND, until, ..Options::default() }, None))
    }

    /// The seconds that a read waits behind a queue that advances for a minute.
    async fn seconds_waited(patience: Patience) -> u64 {
        let (began, ahead) = (Instant::now(), Activity::default());
        let queue = async {
            for _ in 0..60 {
                sleep(SECOND).await;
                ahead.record();
            }
            pending::<()>().await;
        };
        assert_eq!(patience.behind(&ahead, queue).await, None);
        began.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn progress_moves_the_timeout_of_a_page_but_no_explicit_deadline() {
        assert_eq!(seconds_waited(moving(None)).await, 70);
        assert_eq!(seconds_waited(moving(Some(Instant::now() + 25 * SECOND))).await, 25);
        assert_eq!(seconds_waited(Patience::fixed(Instant::now() + 10 * SECOND)).await, 10);
    }

    #[tokio::test(start_paused = true)]
    async fn a_read_that_keeps_failing_after_progress_ends() {
        for (advances, seconds) in [(false, 70), (true, 10)] {
            let patience = moving(None);
            for _ in 0..SETBACKS_MAX {
                if advances {
                    patience.record_progress();
                }
                patience.record_failure();
            }
            assert_eq!(seconds_waited(patience).await, seconds);
        }
    }
}
