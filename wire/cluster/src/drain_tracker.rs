//! Decides when the drain of a data node is over, from the shard leaders' replies to `DrainProgress`. It does no I/O
//! and reads no clock. An operator's command and a node that stops both wait by these rules.
//!
//! A shard is *blocked* if its leader reports a reason why it cannot move values. The wait fails once all unfinished
//! shards have been blocked for some time.
//!
//! These fields of a leader's reply decide the wait:
//!
//! - `draining`: the shard knows that the node is draining. A shard that does not counts as blocked.
//! - `values`: the number of values with a copy on the node.
//! - `last`: how many of those have no copy on a serving node that responds.
//! - `settled`: the leader's latest pass over the node found nothing that it could do.
//! - `transient`: the shard is blocked by a data node that is silent or fails its moves, and that may recover.

use quarry_proto::v1::DrainProgressReply as Progress;
use quarry_wire::backoff::Backoff;
use std::time::Duration;

const POLL: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));
/// How long a drain may stay blocked without progress.
const BLOCKED_MAX: Duration = Duration::from_secs(5);
/// How long a failing data node, such as the target of a move, may block a drain. That node can restart or be declared
/// dead within this time.
const FAILING_MAX: Duration = Duration::from_secs(45);

/// When the wait ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Until {
    /// The node can stop without the loss of a value, a pin, a lease or a grant.
    Unused,
    /// Every value that can move now has moved.
    Moved,
}

/// What a drain has done in all shards.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Totals {
    /// The values that have moved to other nodes.
    pub moved: u64,
    /// The bytes of their slots.
    pub moved_bytes: u64,
    /// The node's values that were evicted because no other node had room.
    pub dropped: u64,
    /// The colder values that other nodes evicted to make room.
    pub evicted: u64,
    /// The values that are still on the node.
    pub staying: u64,
    /// A leader has changed, so its last steps may be missing.
    pub is_partial: bool,
    /// The node has no memory, so nothing can move.
    pub is_down: bool,
}

impl Totals {
    const fn add(&mut self, progress: &Progress) {
        self.moved += progress.moved;
        self.moved_bytes += progress.moved_bytes;
        self.dropped += progress.dropped;
        self.evicted += progress.evicted;
    }
}

/// The state of a wait after a round of calls.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// The drain has reached its goal.
    Done,
    /// Another round is needed.
    Wait,
    /// The drain has been blocked for too long.
    Blocked,
    /// The node has lost its memory while it held this many last copies.
    Lost(u64),
}

/// Judges a drain by the successive replies of the shards. All times count from the start of the wait.
#[derive(Debug)]
pub struct DrainTracker {
    until: Until,
    /// The latest reply of each shard.
    shards: Vec<Progress>,
    /// The totals of earlier leaders.
    earlier: Totals,
    blocked_since: Option<Duration>,
    /// When the leases on the node end. This is `None` until the drain waits only for them.
    leases_end: Option<Duration>,
}

impl DrainTracker {
    /// Begins a wait.
    #[must_use]
    pub fn new(until: Until) -> Self {
        Self { until, shards: Vec::new(), earlier: Totals::default(), blocked_since: None, leases_end: None }
    }

    /// Takes the replies to a round of calls that lasted from `asked_at` to `at`.
    pub fn observe(&mut self, asked_at: Duration, at: Duration, shards: Vec<Progress>) -> Verdict {
        let before = self.totals();
        let mut lost = 0;
        for (old, new) in self.shards.iter().zip(&shards) {
            // A new incarnation means that the node has lost its memory, and with it its last copies.
            if old.incarnation != new.incarnation {
                lost += old.last;
            }
            // A new leader counts from zero, so the tracker keeps the totals of the old one.
            if old.term != new.term {
                self.earlier.add(old);
                self.earlier.is_partial = true;
            }
        }
        self.shards = shards;
        if lost > 0 {
            return Verdict::Lost(lost);
        }
        if self.totals().staying < before.staying {
            self.blocked_since = None;
        }
        if self.unfinished().next().is_some() {
            self.leases_end = None;
            return self.check_blocked(at, self.blocked_timeout());
        }
        // All shards have finished, but readers may still hold leases on the node. Only a round that starts after those
        // have ended completes the wait. That round also catches a grant that was planned before the drain and logged
        // after it.
        let lease = self.shards.iter().map(|it| it.lease_ms).max().unwrap_or(0);
        let leases_end = *self.leases_end.get_or_insert_with(|| at + Duration::from_millis(lease));
        if self.until == Until::Moved || asked_at > leases_end { Verdict::Done } else { Verdict::Wait }
    }

    /// Returns how long the drain may stay blocked, or `None` if an unfinished shard can still make progress.
    fn blocked_timeout(&self) -> Option<Duration> {
        let mut longest: Option<Duration> = None;
        for shard in self.unfinished() {
            if shard.draining && shard.blocked.is_empty() {
                return None;
            }
            let timeout = if shard.draining && shard.transient { FAILING_MAX } else { BLOCKED_MAX };
            longest = longest.max(Some(timeout));
        }
        longest
    }

    /// Ends the wait once the drain has been blocked for `timeout`. `None` means that the drain is not blocked.
    fn check_blocked(&mut self, at: Duration, timeout: Option<Duration>) -> Verdict {
        let Some(timeout) = timeout else {
            self.blocked_since = None;
            return Verdict::Wait;
        };
        let since = *self.blocked_since.get_or_insert(at);
        if at >= since + timeout { Verdict::Blocked } else { Verdict::Wait }
    }

    /// Returns the shards that have not reached `until`. A settled shard may finish with values left on the node: for
    /// `Unused` if all have a copy elsewhere, and for `Moved` unless their obstacle is transient.
    fn unfinished(&self) -> impl Iterator<Item = &Progress> {
        self.shards.iter().filter(|it| {
            let is_finished = match self.until {
                Until::Unused => (it.values == 0 || it.settled) && it.last + it.pinned + it.grants == 0,
                Until::Moved => it.values == 0 || it.settled && !it.transient,
            };
            !(it.draining && is_finished)
        })
    }

    /// What the drain has done so far.
    #[must_use]
    pub fn totals(&self) -> Totals {
        let mut totals = self.earlier;
        for shard in &self.shards {
            totals.add(shard);
            totals.staying += shard.values;
            totals.is_down |= shard.incarnation.is_none();
        }
        totals
    }

    /// The latest reply of each shard.
    #[must_use]
    pub fn shards(&self) -> &[Progress] {
        &self.shards
    }

    /// What holds the drain up, apart from its moves, pins and grants.
    #[must_use]
    pub fn obstacle(&self) -> Option<&str> {
        if self.shards.iter().any(|it| !it.draining) {
            Some("the node is not draining")
        } else if let Some(shard) = self.unfinished().find(|it| !it.blocked.is_empty()) {
            Some(&shard.blocked)
        } else if self.leases_end.is_some() {
            Some("waiting for leases")
        } else {
            None
        }
    }

    /// The pause before the next round of calls, if the one before was `previous`.
    #[must_use]
    pub fn pause(&self, at: Duration, previous: Duration) -> Duration {
        match self.leases_end {
            Some(end) => end.saturating_sub(at).clamp(POLL.first, POLL.max),
            None => POLL.after(previous),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_proto::v1::Ordinal;

    fn draining() -> Progress {
        Progress { draining: true, term: 1, incarnation: Some(Ordinal::default()), ..Progress::default() }
    }

    fn observe(tracker: &mut DrainTracker, second: u64, progress: Progress) -> Verdict {
        tracker.observe(Duration::from_secs(second), Duration::from_secs(second), vec![progress])
    }

    #[test]
    fn the_wait_ends_after_the_last_value_grant_pin_and_lease() {
        let mut tracker = DrainTracker::new(Until::Unused);
        for (second, progress, verdict) in [
            (0, Progress::default(), Verdict::Wait),
            (1, Progress { values: 2, last: 1, settled: true, ..draining() }, Verdict::Wait),
            (2, Progress { values: 1, ..draining() }, Verdict::Wait),
            (3, draining(), Verdict::Wait),
            (4, Progress { grants: 1, ..draining() }, Verdict::Wait),
            (60, Progress { pinned: 1, ..draining() }, Verdict::Wait),
            (61, Progress { lease_ms: 5_000, ..draining() }, Verdict::Wait),
            (66, Progress { lease_ms: 5_000, ..draining() }, Verdict::Wait),
            (67, Progress { lease_ms: 5_000, values: 1, settled: true, ..draining() }, Verdict::Done),
        ] {
            assert_eq!(observe(&mut tracker, second, progress), verdict, "{second}");
        }
    }

    #[test]
    fn only_a_lasting_obstacle_without_progress_fails_the_wait() {
        let blocked = |last, transient| Progress {
            values: last,
            last,
            settled: true,
            blocked: "why".to_owned(),
            transient,
            ..draining()
        };
        let mut tracker = DrainTracker::new(Until::Unused);
        for (second, progress, verdict) in [
            (0, blocked(9, true), Verdict::Wait),
            (44, blocked(9, true), Verdict::Wait),
            (50, blocked(8, false), Verdict::Wait),
            (55, blocked(8, false), Verdict::Blocked),
        ] {
            assert_eq!(observe(&mut tracker, second, progress), verdict, "{second}");
        }
        let mut tracker = DrainTracker::new(Until::Moved);
        assert_eq!(observe(&mut tracker, 0, blocked(9, true)), Verdict::Wait);
        assert_eq!(observe(&mut tracker, 1, blocked(9, false)), Verdict::Done);
    }

    #[test]
    fn totals_outlast_a_leader_and_lost_memory_is_no_success() {
        let mut tracker = DrainTracker::new(Until::Unused);
        observe(&mut tracker, 0, Progress { values: 9, last: 9, moved: 5, dropped: 1, ..draining() });
        observe(&mut tracker, 1, Progress { values: 7, last: 7, moved: 2, term: 2, ..draining() });
        assert_eq!(
            tracker.totals(),
            Totals { moved: 7, dropped: 1, staying: 7, is_partial: true, ..Totals::default() }
        );
        assert_eq!(observe(&mut tracker, 2, Progress { incarnation: None, term: 2, ..draining() }), Verdict::Lost(7));
        assert!(tracker.totals().is_down);
    }
}
