//! Decides how long a put waits for an unavailable origin before it goes on unchecked.
//!
//! One slow or throttled reply must not turn `Exists` into a later conflict, so a put first repeats the check. Once a
//! put has gone on unchecked, the following ones do not wait.
//!
//! When a put opens, the cluster checks in the origin that the key is free. An *unchecked* put goes on without that
//! answer, and its upload ends in a conflict if the key was taken.

use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;

const WAIT_MAX: Duration = Duration::from_secs(15);
/// An unchecked put shows an outage for this long.
const KNOWN_FOR: Duration = Duration::from_secs(60);

/// When the last put of a namespace opened, if it was unchecked.
#[derive(Debug, Default)]
pub(crate) struct Outage(Mutex<Option<Instant>>);

impl Outage {
    /// Returns the time from which an open that begins `now` may go on unchecked. It is early enough that half of the
    /// time until `deadline` remains, even if one more attempt times out.
    pub(crate) fn wait_end(&self, now: Instant, deadline: Instant, attempt_timeout: Duration) -> Instant {
        if self.is_known(now) {
            return now;
        }
        now + (deadline.saturating_duration_since(now) / 2).min(WAIT_MAX).saturating_sub(attempt_timeout)
    }

    /// Whether a recent put has gone on unchecked, and none has been checked since.
    pub(crate) fn is_known(&self, now: Instant) -> bool {
        self.0.lock().is_some_and(|at| now < at + KNOWN_FOR)
    }

    pub(crate) fn record_open(&self, now: Instant, is_unchecked: bool) {
        *self.0.lock() = if is_unchecked { Some(now) } else { None };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_put_of_an_outage_waits() {
        let (outage, began, second) = (Outage::default(), Instant::now(), Duration::from_secs(1));
        let wait =
            |now: Instant, timeout: u32| (outage.wait_end(now, now + timeout * second, 3 * second) - now).as_secs();
        assert_eq!([2, 10, 3600].map(|timeout| wait(began, timeout)), [0, 2, 12]);
        outage.record_open(began, true);
        assert_eq!([began + second, began + KNOWN_FOR].map(|now| wait(now, 10)), [0, 2]);
        outage.record_open(began, false);
        assert_eq!(wait(began, 10), 2);
    }
}
