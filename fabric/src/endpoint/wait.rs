//! How long a read or write of the fabric waits for its completion, and whether its task polls or sleeps meanwhile.
//! Callers pass a `Wait` with each operation.

use crate::Activity;
use std::{pin::pin, time::Duration};
use tokio::time::{Instant, timeout_at};

/// An operation's deadline, and whether its task spins before it sleeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Wait {
    deadline: Instant,
    /// When the wait began, and how long it may last without a success.
    stall: Option<(Instant, Duration)>,
    /// The longest silence that [`Activity::excuse`] can excuse.
    excused_max: Duration,
    pub(crate) spins: bool,
    /// Ends the operation unstarted once its peer has been connecting for this long and the endpoint is idle.
    pub(crate) handshake: Option<Duration>,
}

impl Wait {
    /// Sleeps until the operation ends or `deadline` passes. An [`Instant`] converts to this.
    #[must_use]
    pub fn until(deadline: Instant) -> Self {
        Self { deadline, stall: None, excused_max: Duration::ZERO, spins: false, handshake: None }
    }

    /// Polls for the completion for [`EndpointConfig::spin`](crate::EndpointConfig::spin), then sleeps. This saves two
    /// context switches, which dominate the latency of small operations.
    ///
    /// Spinning blocks the thread, so use it only for an operation that is awaited alone. In a join, the first
    /// operation would spin before the second is posted. The task does not spin if the endpoint has other operations in
    /// flight, and rarely spins after recent spins failed.
    #[must_use]
    pub fn spinning_until(deadline: Instant) -> Self {
        Self::until(deadline).spinning()
    }

    /// This wait, but [spinning](Self::spinning_until).
    #[must_use]
    pub fn spinning(self) -> Self {
        Self { spins: true, ..self }
    }

    /// Also ends the operation once no operation has succeeded for `limit`, counted from now at the earliest.
    ///
    /// A queue behind a slow link thus causes no timeout while it moves. All operations of the endpoint count, and
    /// those of the endpoints that share its [`Activity`].
    #[must_use]
    pub fn or_stalled_for(self, limit: Duration) -> Self {
        Self { stall: Some((Instant::now(), limit)), ..self }
    }

    /// Lets a silence outlast the limit of [`or_stalled_for`](Self::or_stalled_for) while it is
    /// [excused](Activity::excuse), up to a length of `longest`.
    #[must_use]
    pub fn excusing(self, longest: Duration) -> Self {
        Self { excused_max: longest, ..self }
    }

    /// Counts the limit of [`or_stalled_for`](Self::or_stalled_for) from now, for an attempt on another path.
    #[must_use]
    pub fn restarted(self) -> Self {
        self.stall.map_or(self, |(_, limit)| self.or_stalled_for(limit))
    }

    pub(crate) fn with_handshake(self, handshake: Option<Duration>) -> Self {
        Self { handshake, ..self }
    }

    /// When the wait ends unless another operation succeeds.
    pub(crate) fn end(&self, activity: &Activity) -> Instant {
        let Some((began, limit)) = self.stall else { return self.deadline };
        let quiet_since = activity.last_completion().map_or(began, |last| last.max(began));
        let excused = activity.excused_until().map_or(Duration::ZERO, |until| until - quiet_since);
        let limit = limit.max(excused.min(self.excused_max));
        quiet_since.checked_add(limit).map_or(self.deadline, |end| end.min(self.deadline))
    }

    /// Whether an operation with this wait would not even start.
    #[must_use]
    pub fn has_ended(&self, activity: &Activity) -> bool {
        Instant::now() >= self.end(activity)
    }

    /// Awaits `future`. Returns `None` if the wait ends first.
    pub async fn run<T>(&self, activity: &Activity, future: impl Future<Output = T>) -> Option<T> {
        let mut future = pin!(future);
        loop {
            let end = self.end(activity);
            if let Ok(output) = timeout_at(end, &mut future).await {
                return Some(output);
            }
            // Wait on if another operation has succeeded meanwhile, and so has moved the end.
            if self.end(activity) == end {
                return None;
            }
        }
    }
}

impl From<Instant> for Wait {
    fn from(deadline: Instant) -> Self {
        Self::until(deadline)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::pending;
    use tokio::time::sleep;

    const SECOND: Duration = Duration::from_secs(1);

    /// The seconds that a wait lasts, while an operation succeeds in each of the first `successes` seconds.
    async fn seconds_waited(deadline: u32, successes: u32) -> u64 {
        let (began, activity) = (Instant::now(), Activity::default());
        let others = async {
            for _ in 0..successes {
                sleep(SECOND).await;
                activity.record();
            }
            pending::<()>().await;
        };
        assert_eq!(
            Wait::until(began + deadline * SECOND).or_stalled_for(3 * SECOND).run(&activity, others).await,
            None
        );
        began.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn successes_extend_a_wait_up_to_its_deadline() {
        assert_eq!(seconds_waited(60, 0).await, 3);
        assert_eq!(seconds_waited(60, 10).await, 13);
        assert_eq!(seconds_waited(8, 10).await, 8);
    }

    #[tokio::test(start_paused = true)]
    async fn an_excuse_extends_only_a_wait_that_allows_it() {
        let (began, activity) = (Instant::now(), Activity::default());
        activity.excuse(began + 5 * SECOND);
        let wait = Wait::until(began + 60 * SECOND).or_stalled_for(3 * SECOND);
        let seconds = |longest| (wait.excusing(longest * SECOND).end(&activity) - began).as_secs();
        assert_eq!([0, 4, 9].map(seconds), [3, 4, 5]);
    }
}
