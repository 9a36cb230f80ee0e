//! The leader lease: for how long a quorum's acknowledgement proves that no other leader exists.
//!
//! A follower that acknowledges a leader helps to elect no other for at least `election_min`. openraft renews that
//! promise when the follower restarts. The leader counts half of that time from sending, which allows for a clock that
//! runs at half the rate of a follower's. openraft ends the lease before it transfers the leadership.

use std::time::Duration;

use crate::config::Timing;

impl Timing {
    /// How long after a quorum's acknowledgement the leader answers [lease reads](crate::Group::lease_read) alone.
    #[must_use]
    pub fn leader_lease(&self) -> Duration {
        self.election_min / 2
    }
}
