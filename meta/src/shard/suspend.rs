//! Detects that the host was suspended. The monotonic clock stops meanwhile, so a leader lease would outlast its term.
//!
//! The pause of a virtual machine can stop the boot clock too. It is then invisible, and only turning lease reads off
//! is safe.

use parking_lot::Mutex;
use quarry_proto::confirmation::Confirmation;
use rustix::time::{ClockId, clock_gettime};
use std::time::Duration;

/// Shorter suspensions add up until they count. They are within the drift that a leader lease allows for.
const TOLERANCE: Duration = Duration::from_millis(1);

/// Decides whether a read may rely on the leader lease.
#[derive(Debug)]
pub(crate) struct SuspendWatch {
    /// `None` if lease reads are off.
    lease: Option<Duration>,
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
    pub(crate) fn new(lease: Option<Duration>) -> Self {
        Self { lease, seen: Mutex::default() }
    }

    /// The confirmation for a read whose caller accepts `accepted`.
    pub(crate) fn confirmation(&self, accepted: Confirmation) -> Confirmation {
        let read = |clock| Duration::try_from(clock_gettime(clock)).unwrap_or_default();
        // In this order, a delay between the two readings does not look like a suspension.
        if self.observe(read(ClockId::Boottime), read(ClockId::Monotonic)) { Confirmation::Majority } else { accepted }
    }

    /// Whether the leader lease is void at these clock readings.
    fn observe(&self, boot: Duration, monotonic: Duration) -> bool {
        let Some(lease) = self.lease else { return true };
        let mut seen = self.seen.lock();
        let suspended = boot.saturating_sub(monotonic);
        if suspended > seen.suspended + TOLERANCE {
            *seen = Seen { suspended, unsafe_until: monotonic + lease };
        }
        monotonic < seen.unsafe_until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suspension_voids_the_leader_lease_for_its_length() {
        let watch = SuspendWatch::new(Some(Duration::from_millis(300)));
        let observe = |boot, monotonic| watch.observe(Duration::from_millis(boot), Duration::from_millis(monotonic));
        assert!(!observe(1_000, 1_000) && !observe(1_100, 1_150));
        assert!(observe(9_200, 1_200) && observe(9_499, 1_499));
        assert!(!observe(9_500, 1_500));
    }

    #[test]
    fn with_lease_reads_off_a_majority_confirms_every_read() {
        assert_eq!(SuspendWatch::new(None).confirmation(Confirmation::LeaderLease), Confirmation::Majority);
    }
}
