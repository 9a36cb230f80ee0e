//! Version compatibility between builds, for the peer protocol and for replicated states and entries.
//!
//! The protocol is negotiated per link: each side sends a range `[since, until)`, and they use the newest common
//! version.
//!
//! States and entries cannot be negotiated, because all replicas store the same bytes. A build proposes one version,
//! and two builds connect only if each reads the version that the other proposes. A build that adds a version starts by
//! proposing the previous one. The application raises the proposed version once all members read the new one.

use std::fmt;

use tokio::sync::watch;

/// The half-open version range `[since, until)`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Span {
    /// The oldest supported version.
    pub since: u32,
    /// One past the newest supported version.
    pub until: u32,
}

impl Span {
    /// A range of a single version.
    #[must_use]
    pub const fn only(version: u32) -> Self {
        Self { since: version, until: version.saturating_add(1) }
    }

    /// Whether the range contains `version`.
    #[must_use]
    pub const fn has(self, version: u32) -> bool {
        self.since <= version && version < self.until
    }

    /// The newest version that is in both.
    #[must_use]
    pub fn common(self, other: Self) -> Option<u32> {
        let since = self.since.max(other.since);
        let until = self.until.min(other.until);
        if since < until { Some(until - 1) } else { None }
    }
}

/// The state and entry versions of a build.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateVersions {
    /// The versions that it reads, and applies exactly as their proposer does.
    pub reads: Span,
    /// The version of the commands that it proposes, one of those that it reads.
    pub proposes: u32,
}

impl StateVersions {
    /// Reads and proposes a single version.
    #[must_use]
    pub const fn only(version: u32) -> Self {
        Self { reads: Span::only(version), proposes: version }
    }
}

/// A node's current state versions, shared by its inbound and outbound links.
#[derive(Clone)]
pub(crate) struct SharedVersions(watch::Sender<StateVersions>);

impl SharedVersions {
    pub(crate) fn new(versions: StateVersions) -> Self {
        Self(watch::Sender::new(versions))
    }

    pub(crate) fn get(&self) -> StateVersions {
        *self.0.borrow()
    }

    /// Raises the proposed version to at least `version`.
    pub(crate) fn raise(&self, version: u32) {
        assert!(self.get().reads.has(version), "a build proposes only versions that it reads");
        self.0.send_modify(|versions| versions.proposes = versions.proposes.max(version));
    }

    /// Waits until this node proposes a version outside `peer_reads`.
    pub(crate) async fn raised_beyond(&self, peer_reads: Span) {
        let mut versions = self.0.subscribe();
        versions.wait_for(|versions| !peer_reads.has(versions.proposes)).await.expect("`self` is a sender");
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let newest = self.until.saturating_sub(1);
        if self.since >= newest { write!(f, "{newest}") } else { write!(f, "{} to {newest}", self.since) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn builds_use_the_newest_version_that_both_know() {
        let span = |since, until| Span { since, until };
        for (ours, theirs, common) in [
            (span(1, 2), span(1, 2), Some(1)),
            (span(1, 3), span(2, 5), Some(2)),
            (span(2, 5), span(1, 4), Some(3)),
            (span(1, 2), span(2, 3), None),
            (span(4, 6), span(1, 4), None),
            (span(3, 3), span(1, 9), None),
            (span(0, 0), span(0, 0), None),
        ] {
            assert_eq!(ours.common(theirs), common, "{ours} and {theirs}");
            assert_eq!(theirs.common(ours), common, "{theirs} and {ours}");
        }
    }

    #[test]
    fn a_span_displays_as_an_inclusive_range() {
        assert_eq!(Span::only(3).to_string(), "3");
        assert_eq!(Span { since: 3, until: 6 }.to_string(), "3 to 5");
    }
}
