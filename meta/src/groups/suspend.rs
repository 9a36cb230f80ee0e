//! Detects that the host was suspended. The monotonic clock stops meanwhile, so a leader lease would outlast its term.

use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use std::time::Duration;

/// Shorter suspensions add up until they count. They are within the drift that a leader lease allows for.
const TOLERANCE: Duration = Duration::from_millis(1);

/// Tells whether the host has resumed within the last leader lease.
#[derive(Debug)]
pub(crate) struct SuspendWatch {
    lease: Duration,
    seen: Mutex<Seen>,
}

#[derive(Debug, Default)]
struct Seen {
    /// The total time of all suspensions.
    suspended: Duration,
    /// On the monotonic clock, the end of every lease from before the last one.
    unsafe_until: Duration,
}

impl SuspendWatch {
    pub(crate) fn new(lease: Duration) -> Self {
        Self { lease, seen: Mutex::default() }
    }

    pub(crate) fn has_just_resumed(&self) -> bool {
        let read = |clock| Duration::try_from(clock_gettime(clock)).unwrap_or_default();
        // In this order, a delay between the two readings does not look like a suspension.
        self.observe(read(ClockId::Boottime), read(ClockId::Monotonic))
    }

    fn observe(&self, boot: Duration, monotonic: Duration) -> bool {
        let (mut seen, suspended) = (self.seen.lock(), boot.saturating_sub(monotonic));
        if suspended > seen.suspended + TOLERANCE {
            *seen = Seen { suspended, unsafe_until: monotonic + self.lease };
        }
        monotonic < seen.unsafe_until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suspension_voids_the_leader_lease_for_its_length() {
        let watch = SuspendWatch::new(Duration::from_millis(300));
        let observe = |boot, monotonic| watch.observe(Duration::from_millis(boot), Duration::from_millis(monotonic));
        assert!(!observe(1_000, 1_000) && !observe(1_100, 1_150));
        assert!(observe(9_200, 1_200) && observe(9_499, 1_499));
        assert!(!observe(9_500, 1_500));
    }
}
