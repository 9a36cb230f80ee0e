//! The order in which followers campaign after their leader fails.
//!
//! Voters reject other candidates until the leader has been silent for the maximum election timeout. openraft adds a
//! random delay to avoid split votes. Here followers instead campaign in a fixed order, one heartbeat apart, and the
//! first usually wins before the second starts.
//!
//! The random timeout remains as a fallback, for instance when candidates lack entries or are down. Voting and
//! eligibility stay with openraft.

use std::time::Duration;

use crate::config::Timing;
use crate::ids::GroupId;

/// The number of followers that campaign before `node`; `None` for learners and the leader. The order rotates by group,
/// which spreads a failed node's leaderships over the others.
pub(crate) fn election_rank(
    group: GroupId,
    voters: impl IntoIterator<Item = u64>,
    leader: u64,
    node: u64,
) -> Option<u32> {
    let mut candidates: Vec<u64> = voters.into_iter().filter(|voter| *voter != leader).collect();
    candidates.sort_unstable();
    // A learner or the leader is not among the candidates, and has no rank.
    let place = candidates.iter().position(|candidate| *candidate == node)?;
    let first = group.0 as usize % candidates.len();
    u32::try_from((place + candidates.len() - first) % candidates.len()).ok()
}

/// The time without leader contact after which a follower of this rank campaigns. The quarter heartbeat allows for
/// voters that received the last heartbeat slightly later.
pub(crate) fn campaign_delay(timing: Timing, rank: u32) -> Duration {
    timing.election_max + timing.heartbeat / 4 + timing.heartbeat * rank
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranks_are_unique_and_rotate_by_group() {
        let ranks = |group| [1, 2, 4, 5].map(|node| election_rank(GroupId(group), [5, 4, 3, 2, 1], 3, node).unwrap());
        assert_eq!(ranks(0), [0, 1, 2, 3]);
        assert_eq!(ranks(1), [3, 0, 1, 2]);
        assert_eq!(ranks(6), [2, 3, 0, 1]);
    }

    #[test]
    fn learners_and_the_leader_have_no_rank() {
        assert_eq!(election_rank(GroupId(1), [1, 2, 3], 3, 4), None);
        assert_eq!(election_rank(GroupId(1), [1, 2, 3], 3, 3), None);
        assert_eq!(election_rank(GroupId(1), [], 1, 3), None);
    }

    #[test]
    fn campaigns_start_after_the_lease_one_heartbeat_apart() {
        let timing = Timing::default();
        assert!(campaign_delay(timing, 0) > timing.election_max);
        assert_eq!(campaign_delay(timing, 2) - campaign_delay(timing, 1), timing.heartbeat);
    }
}
