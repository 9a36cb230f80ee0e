//! Builds the refusals that a node sends to its Raft peers, and explains a received one to the operator. In a refusal,
//! `expected` is the refusing peer's value, and `found` is the caller's.

use super::pb;
use crate::versions::Span;

impl pb::Refusal {
    pub(crate) fn new(reason: pb::Reason) -> Self {
        Self { reason: reason.into(), ..Self::default() }
    }

    pub(crate) fn mismatch(reason: pb::Reason, expected: u64, found: u64) -> Self {
        Self { reason: reason.into(), expected, found, ..Self::default() }
    }

    pub(super) fn versions(reason: pb::Reason, expected: Span, found: Span) -> Self {
        Self {
            reason: reason.into(),
            expected: expected.until.saturating_sub(1).into(),
            found: found.until.saturating_sub(1).into(),
            expected_since: expected.since.into(),
            found_since: found.since.into(),
        }
    }

    pub(crate) fn explain(&self) -> String {
        let Self { expected, found, .. } = self;
        // Builds that predate version ranges send only the newest version.
        let span = |since: u64, newest: &u64| {
            let since = if since == 0 { *newest } else { since };
            if since == *newest { newest.to_string() } else { format!("{since} to {newest}") }
        };
        let theirs = span(self.expected_since, expected);
        let ours = span(self.found_since, found);
        match self.reason() {
            pb::Reason::Protocol => format!(
                "the peer speaks raft protocol {theirs}, this node {ours}: run builds with a common protocol version"
            ),
            pb::Reason::State => format!(
                "the peer reads states and entries of version {theirs}, and this node proposes {ours}: first give every meta node a build that reads {ours}, then this one"
            ),
            pb::Reason::StateProposed => format!(
                "the peer proposes entries of version {theirs}, and this node reads {ours}: give this node a build that reads {theirs}"
            ),
            pb::Reason::WrongNode => {
                format!("this address belongs to node {expected}, not node {found}: correct the member's address")
            }
            pb::Reason::WrongCaller => {
                format!("the certificate belongs to node {expected}, but the caller claims to be node {found}")
            }
            pb::Reason::Generation => format!(
                "the peer is of generation {expected}, this node of {found}: the older one missed a restore or a recovery; see raft-admin health"
            ),
            pb::Reason::Unmarked => {
                "the peer has lost its data folder: replace it with raft-admin member replace".to_owned()
            }
            pb::Reason::NoSuchGroup => "the peer does not host the group".to_owned(),
            pb::Reason::Malformed => "the peer could not decode the message".to_owned(),
            pb::Reason::Stopped => "the group has stopped on the peer".to_owned(),
            pb::Reason::Busy => "the peer is at its limit of concurrent snapshot transfers".to_owned(),
            pb::Reason::Damaged => "the snapshot was corrupted in transit".to_owned(),
            pb::Reason::Unspecified => "the peer refused without a reason".to_owned(),
        }
    }
}
