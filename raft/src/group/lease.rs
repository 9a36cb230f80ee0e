//! The leader lease: for how long a quorum's acknowledgement proves that no other leader exists.
//!
//! A follower that acknowledges a leader helps to elect no other for at least `election_min`. openraft keeps that
//! promise only in memory, so a restarted follower delays its votes instead. The leader counts half of that time from
//! sending, which allows for a clock that runs at half the rate of a follower's. openraft ends the lease before it
//! transfers the leadership.

use std::time::Duration;

use tokio::time::Instant;

use crate::config::Timing;

impl Timing {
    /// How long after a quorum's acknowledgement the leader answers [lease reads](crate::Group::lease_read) alone.
    #[must_use]
    pub fn leader_lease(&self) -> Duration {
        self.election_min / 2
    }
}

/// The earliest vote of a group that starts at `now`. `had_leader` says whether its stored vote names a leader.
pub(crate) fn first_vote(timing: Timing, now: Instant, had_leader: bool) -> Instant {
    if had_leader { now + timing.election_min } else { now }
}
