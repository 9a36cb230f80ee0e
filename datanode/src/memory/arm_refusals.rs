//! Converts the reasons for which this node cannot arm a grant into the refusals that the caller receives.

use crate::{
    calls::refusals::not_ready,
    journal::JournalError,
    memory::{claims::ArmRefusal, holdings::ArmError},
};
use quarry_proto::{
    refusal::Refusal,
    v1::{self, arm_refused::Reason},
};
use quarry_wire::ids::NodeId;

pub(crate) fn arm_refusal(error: &ArmError) -> Refusal {
    let refused = |reason: Reason, expected: String, found: String| {
        Refusal::ArmRefused(v1::ArmRefused { reason: reason.into(), expected, found })
    };
    let why = match error {
        ArmError::Refused(why) => why,
        ArmError::Journal { node, needed_bytes, source } => return no_journal_space(*node, *needed_bytes, source),
        ArmError::Fabric(error) => {
            tracing::warn!(%error, "a lane or write region cannot be opened");
            return refused(Reason::NoLane, "a lane".to_owned(), error.to_string());
        }
    };
    let found = why.to_string();
    match why {
        ArmRefusal::NotAHolder { grant, .. } => refused(Reason::NotAHolder, format!("a holder of {grant}"), found),
        ArmRefusal::Writer { owner, .. } => refused(Reason::Writer, owner.to_string(), found),
        ArmRefusal::NoIncarnation { .. } => not_ready(&found, 100),
        ArmRefusal::Incarnation { current, .. } => refused(Reason::Incarnation, current.to_string(), found),
        ArmRefusal::OutOfBounds { extent, .. } => refused(Reason::OutOfBounds, format!("within {extent:?}"), found),
        ArmRefusal::Lending { current, .. } => refused(Reason::Lending, format!("{current} or later"), found),
        ArmRefusal::LowerToken { highest, .. } => refused(Reason::LowerToken, format!("above {highest}"), found),
        ArmRefusal::Closed { .. } => refused(Reason::GrantClosed, "a grant not yet closed".to_owned(), found),
        ArmRefusal::LaneClosed { .. } => refused(Reason::LaneClosed, "an open lane".to_owned(), found),
        ArmRefusal::NoLane { limit } => refused(Reason::NoLane, format!("a free lane of {limit}"), found),
    }
}

/// Refuses a durable grant for which the journal cannot reserve space. The writer may retry (`terminal` is false),
/// because deletes free space and another node may have room.
fn no_journal_space(node: NodeId, needed_bytes: u64, error: &JournalError) -> Refusal {
    let (resource, free_bytes, retry_after_ms) = match error {
        JournalError::NoSpace { free_bytes, .. } => (format!("journal ({node})"), *free_bytes, 100),
        fault => (format!("journal ({node}: {fault})"), 0, 1_000),
    };
    Refusal::NoSpace(v1::NoSpace { resource, retry_after_ms, needed_bytes, free_bytes, terminal: false })
}
