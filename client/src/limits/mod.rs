//! The limits of calls: `deadline` limits their time without progress, and `limiter` their work in flight. `resources`
//! and `queues` hold what all calls about objects share.

pub(crate) mod deadline;
pub(crate) mod limiter;
pub(crate) mod page_buffers;
pub(crate) mod queues;
pub(crate) mod resources;

use crate::config::options::{Options, scoped_deadline};
use std::time::Duration;
use tokio::time::Instant;

/// Longer timeouts are cut to this, so that adding them to an instant cannot overflow.
const TIMEOUT_MAX: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
const POLL_PAUSE_FIRST: Duration = Duration::from_millis(5);
const POLL_PAUSE_MAX: Duration = Duration::from_millis(500);

/// The timeout and the end that the application has chosen for one call. Each step derives its deadline from them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TimeLimit {
    step: Duration,
    /// The end of the whole call, if the application has set one.
    end: Option<Instant>,
}

impl TimeLimit {
    /// The limits of a call that begins now. `timeout` replaces that of `options`.
    pub(crate) fn new(options: &Options, timeout: Option<Duration>) -> Self {
        let scoped = scoped_deadline();
        let usual = if scoped.is_some() { TIMEOUT_MAX } else { options.timeout };
        Self { step: timeout.unwrap_or(usual).min(TIMEOUT_MAX), end: scoped.into_iter().chain(options.until).min() }
    }

    /// The deadline of a step that begins now.
    pub(crate) fn step(self) -> Instant {
        self.after(self.step)
    }

    /// The end of the whole call.
    pub(crate) fn end(self) -> Instant {
        self.after(TIMEOUT_MAX)
    }

    /// The instant `period` from now, or the end of the call if that is earlier.
    pub(crate) fn after(self, period: Duration) -> Instant {
        let own = Instant::now() + period.min(TIMEOUT_MAX);
        self.end.map_or(own, |end| end.min(own))
    }
}

/// The pause before the next poll of a state that has been awaited for `waited`. It delays the result by a quarter.
pub(crate) fn poll_pause(waited: Duration) -> Duration {
    (waited / 4).clamp(POLL_PAUSE_FIRST, POLL_PAUSE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::with_deadline;

    #[tokio::test(start_paused = true)]
    async fn each_step_gets_the_timeout_anew_until_the_end_of_the_call() {
        let (began, second) = (Instant::now(), Duration::from_secs(1));
        let options = Options { timeout: 3 * second, until: Some(began + 9 * second), ..Options::default() };
        let (usual, endless) = (TimeLimit::new(&options, None), TimeLimit::new(&options, Some(Duration::MAX)));
        let scoped = with_deadline(began + 8 * second, async { TimeLimit::new(&options, None) }).await;
        assert_eq!([usual, endless, scoped].map(|limit| (limit.step() - began).as_secs()), [3, 9, 8]);
        tokio::time::advance(4 * second).await;
        assert_eq!([usual, endless, scoped].map(|limit| (limit.step() - began).as_secs()), [7, 9, 8]);
    }
}
