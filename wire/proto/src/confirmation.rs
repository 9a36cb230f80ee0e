//! The `quarry-confirmation` header, by which a `Resolve` accepts the leader lease in place of a read-index round,
//! and a `Describe` demands such a round.

use tonic::metadata::{MetadataMap, MetadataValue};

/// The header's name.
pub const HEADER: &str = "quarry-confirmation";
const LEADER_LEASE: &str = "leader-lease";
const MAJORITY: &str = "majority";

/// How a shard leader establishes that it still leads before it answers a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Confirmation {
    /// A majority replies after the call has arrived. This depends on no clock.
    Majority,
    /// A majority has replied within the leader lease, or else replies now.
    LeaderLease,
}

impl Confirmation {
    /// The confirmation that a call accepts. An absent or unknown header means a majority.
    #[must_use]
    pub fn of(headers: &MetadataMap) -> Self {
        if headers.get(HEADER).is_some_and(|value| value == LEADER_LEASE) { Self::LeaderLease } else { Self::Majority }
    }

    /// Adds the header for `LeaderLease`. `Majority` is the default and needs none.
    pub fn attach(self, headers: &mut MetadataMap) {
        if self == Self::LeaderLease {
            headers.insert(HEADER, MetadataValue::from_static(LEADER_LEASE));
        }
    }
}

/// Makes a `Describe` fail at any node but the directory's confirmed leader.
pub fn demand_majority(headers: &mut MetadataMap) {
    headers.insert(HEADER, MetadataValue::from_static(MAJORITY));
}

/// Whether a call has the header of [`demand_majority`].
#[must_use]
pub fn is_majority_demanded(headers: &MetadataMap) -> bool {
    headers.get(HEADER).is_some_and(|value| value == MAJORITY)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_header_accepts_the_leader_lease() {
        for confirmation in [Confirmation::Majority, Confirmation::LeaderLease] {
            let mut headers = MetadataMap::new();
            confirmation.attach(&mut headers);
            assert_eq!(Confirmation::of(&headers), confirmation);
            headers.insert(HEADER, MetadataValue::from_static("none"));
            assert_eq!(Confirmation::of(&headers), Confirmation::Majority);
        }
    }
}
