//! The named invariants that the state machines check.

use std::fmt;

/// An invariant of a state or a transition.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Invariant {
    /// A descriptor is resolvable only if a signed batch has exactly its leaf.
    NoPartialCopies,
    /// Every byte of a holder is exactly one of free, granted, committed or quarantined.
    FreshSpace,
    /// One commit has one outcome, the first applied.
    IdempotentCommits,
    /// Freed memory stays in quarantine until every possible lease on it has expired.
    LeasesHold,
    /// Incarnations, epochs and lend numbers never decrease.
    EpochsMonotonic,
    /// Every resource in use has an owner that eventually releases it.
    NothingLeaks,
    /// Log time, lease horizon and feed position never decrease.
    LogTimeMonotonic,
    /// No key, certificate or record without its signature.
    NothingUnsigned,
    /// Derived indexes match the primary state.
    IndexAgrees,
    /// The shard never gives up a journaled copy that a current value needs.
    DurableMeansDurable,
}

impl fmt::Display for Invariant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoPartialCopies => "No partial copies",
            Self::FreshSpace => "Fresh space",
            Self::IdempotentCommits => "Idempotent commits",
            Self::LeasesHold => "Leases hold",
            Self::EpochsMonotonic => "Epochs are monotonic",
            Self::NothingLeaks => "Nothing leaks",
            Self::LogTimeMonotonic => "Log time is monotonic",
            Self::NothingUnsigned => "Nothing unsigned",
            Self::DurableMeansDurable => "Durable means durable",
            Self::IndexAgrees => "Indexes match the state",
        })
    }
}

/// An invariant does not hold.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("invariant violated: {invariant}: {detail}")]
pub struct Violation {
    /// The violated invariant.
    pub invariant: Invariant,
    /// Description of the offending state.
    pub detail: String,
}

impl Violation {
    /// `Ok` if `holds`, else the violation with `detail`.
    pub(crate) fn unless(holds: bool, invariant: Invariant, detail: impl FnOnce() -> String) -> Result<(), Self> {
        if holds { Ok(()) } else { Err(Self { invariant, detail: detail() }) }
    }
}
