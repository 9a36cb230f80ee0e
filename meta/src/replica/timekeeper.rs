//! The leader's clock for log time, and the schedule of ticks.
//!
//! A stamp is the last stamp in the log at the election plus the leader's monotonic time since then. Log time therefore
//! never decreases or outruns real time, even across elections (*Log time is monotonic*). It pauses while a group has
//! no leader.
//!
//! `proposer.rs` stamps the entries, and `hosted.rs` proposes the ticks.

use parking_lot::Mutex;
use quarry_raft::Term;
use quarry_wire::units::LogTime;
use std::time::Duration;
use tokio::time::Instant;

/// Longest time between two stamps while a deadline is pending.
const STAMP_GAP_MAX: Duration = Duration::from_secs(600);
/// Shortest time between two stamps, except for the one at the deadline.
const STAMP_GAP_MIN: Duration = Duration::from_secs(1);

/// The clock of one group while this node leads it.
#[derive(Debug, Default)]
pub(crate) struct Timekeeper {
    clock: Mutex<Option<LeaderClock>>,
    /// The rate of a simulated clock that drifts.
    #[cfg(feature = "sim")]
    pub(crate) rate: std::sync::OnceLock<f64>,
}

#[derive(Debug, Clone, Copy)]
struct LeaderClock {
    term: Term,
    /// The log time at the start of the term.
    base: LogTime,
    began: Instant,
    /// The last stamp issued.
    last: LogTime,
}

impl Timekeeper {
    /// The stamp of an entry that the leader of `term` proposes at `now`. `log_time` is called once per term and must
    /// reflect all entries that earlier leaders committed.
    pub(crate) fn stamp(&self, term: Term, now: Instant, log_time: impl FnOnce() -> LogTime) -> LogTime {
        let mut clock = self.clock.lock();
        let clock = match &mut *clock {
            Some(clock) if clock.term == term => clock,
            other => {
                let base = log_time();
                other.insert(LeaderClock { term, base, began: now, last: base })
            }
        };
        let elapsed = now.saturating_duration_since(clock.began);
        #[cfg(feature = "sim")]
        let elapsed = self.rate.get().map_or(elapsed, |rate| elapsed.mul_f64(*rate));
        clock.last = clock.last.max(clock.base.after(elapsed));
        clock.last
    }
}

/// When the next stamp is due, if a deadline is pending. A new leader resumes from the last stamp, so stamps also
/// precede the deadline: a failover loses at most a tenth of the remaining time or [`STAMP_GAP_MIN`], if that is more.
pub(crate) fn stamp_due(last: LogTime, deadline: Option<LogTime>) -> Option<LogTime> {
    let deadline = deadline?;
    let gap = (deadline.since(last) / 10).clamp(STAMP_GAP_MIN, STAMP_GAP_MAX);
    Some(deadline.min(last.after(gap)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn a_new_leader_resumes_from_the_last_stamp() {
        let (keeper, start) = (Timekeeper::default(), Instant::now());
        assert_eq!(keeper.stamp(Term(1), start, || LogTime(500)), LogTime(500));
        assert_eq!(keeper.stamp(Term(1), start + SECOND, || panic!("read once a term")), LogTime(1_500));
        // The leader of term 2 reached only 900, and term 3 resumes from there.
        assert_eq!(keeper.stamp(Term(3), start + 60 * SECOND, || LogTime(900)), LogTime(900));
        assert_eq!(keeper.stamp(Term(3), start + 61 * SECOND, || panic!("read once a term")), LogTime(1_900));
    }

    #[tokio::test(start_paused = true)]
    async fn stamps_never_go_back() {
        let (keeper, start) = (Timekeeper::default(), Instant::now());
        assert_eq!(keeper.stamp(Term(1), start, || LogTime(10)), LogTime(10));
        assert_eq!(keeper.stamp(Term(1), start + 2 * SECOND, || panic!("read once a term")), LogTime(2_010));
        assert_eq!(keeper.stamp(Term(1), start + SECOND, || panic!("read once a term")), LogTime(2_010));
    }

    #[test]
    fn a_stamp_is_due_at_the_deadline_and_at_tenths_of_the_time_left() {
        assert_eq!(stamp_due(LogTime(0), None), None);
        assert_eq!(stamp_due(LogTime(0), Some(LogTime(500))), Some(LogTime(500)));
        assert_eq!(stamp_due(LogTime(0), Some(LogTime(5_000))), Some(LogTime(1_000)));
        assert_eq!(stamp_due(LogTime(0), Some(LogTime(30_000))), Some(LogTime(3_000)));
        assert_eq!(stamp_due(LogTime(0), Some(LogTime(100_000_000))), Some(LogTime(600_000)));
        assert_eq!(stamp_due(LogTime(7_000), Some(LogTime(7_000))), Some(LogTime(7_000)));
    }
}
