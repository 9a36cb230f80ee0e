//! Call deadlines and constructors of common refusals.

use quarry_proto::{deadline, refusal::Refusal, v1};
use quarry_raft::{GroupId, LeaderHint, ProposeError, ReadError};
use std::time::Duration;
use tokio::time::Instant;
use tonic::Request;

/// One part in this many of a call's timeout is reserved for the reply, so that a typed refusal arrives before the
/// transport times out.
const REPLY_RESERVE_DIVISOR: u32 = 20;
/// Upper bound on any call's timeout.
const DEADLINE_MAX: Duration = Duration::from_secs(60);

/// The deadline of a call, from its `grpc-timeout` header or `default_timeout`.
pub(crate) fn deadline<T>(request: &Request<T>, default_timeout: Duration) -> Instant {
    let timeout = deadline::of(request.metadata().as_ref()).unwrap_or(default_timeout).min(DEADLINE_MAX);
    Instant::now() + (timeout - timeout / REPLY_RESERVE_DIVISOR)
}

/// Redirects the caller to the leader of `group`.
pub(crate) fn not_leader(group: GroupId, leader: LeaderHint) -> Refusal {
    let (leader, address) = leader.map_or_else(|| (0, String::new()), |(node, address)| (node.0, address));
    Refusal::NotLeader(v1::NotLeader { group: group.0, leader, address })
}

/// The request did not reach the log and may be retried.
pub(crate) fn not_ready(why: impl Into<String>, retry_after: Duration) -> Refusal {
    Refusal::NotReady(v1::NotReady { why: why.into(), retry_after_ms: quarry_wire::units::millis(retry_after) })
}

/// The request may have reached the log, so its outcome is unknown.
pub(crate) fn indeterminate(why: impl Into<String>) -> Refusal {
    Refusal::Indeterminate(v1::Indeterminate { why: why.into() })
}

/// Converts the failure of a preparatory proposal. The caller's own command was not proposed, so it is safe to repeat.
pub(crate) fn not_proposed(refusal: Refusal) -> Refusal {
    match refusal {
        Refusal::Indeterminate(unknown) => not_ready(unknown.why, RETRY),
        definite => definite,
    }
}

/// The refusal of a node that belongs to no cluster yet.
pub(crate) fn not_bootstrapped() -> Refusal {
    not_ready(
        "this meta node belongs to no cluster yet: it waits for a bootstrap or has lost its data folder; see raft-admin health",
        Duration::from_secs(1),
    )
}

/// The state machine returned the outcome of a different command. This is a server bug, never the caller's error.
pub(crate) fn unexpected_outcome(outcome: &impl std::fmt::Debug) -> Refusal {
    tracing::error!(?outcome, "outcome does not match its command");
    indeterminate("internal error: the outcome does not match the command")
}

/// A request exceeds a size limit.
pub(crate) fn too_large(what: &str, limit: usize, found: usize) -> Refusal {
    Refusal::TooLarge(v1::TooLarge { what: what.to_owned(), limit: limit as u64, found: found as u64 })
}

pub(crate) fn proposal_refused(group: GroupId, error: ProposeError) -> Refusal {
    match error {
        ProposeError::NotLeader { leader } => not_leader(group, leader),
        ProposeError::Indeterminate { why } => indeterminate(why),
        ProposeError::TooLarge { bytes, limit } => too_large("command", limit, bytes),
        ProposeError::ShuttingDown => not_ready("this node is shutting down", Duration::from_secs(1)),
    }
}

pub(crate) fn read_refused(group: GroupId, error: ReadError) -> Refusal {
    match error {
        ReadError::NotLeader { leader } => not_leader(group, leader),
        ReadError::NoQuorum { why } => not_ready(format!("no majority of group {group} answers: {why}"), RETRY),
        ReadError::DeadlinePassed => not_ready(format!("group {group} did not confirm the read in time"), RETRY),
        ReadError::ShuttingDown => not_ready("this node is shutting down", Duration::from_secs(1)),
    }
}

/// Retry delay after a transient failure.
pub(crate) const RETRY: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_deadline_precedes_the_callers_timeout() {
        let mut request = Request::new(());
        let default_timeout = Duration::from_secs(10);
        assert_eq!(deadline(&request, default_timeout) - Instant::now(), Duration::from_millis(9_500));
        request.set_timeout(Duration::from_secs(1));
        assert_eq!(deadline(&request, default_timeout) - Instant::now(), Duration::from_millis(950));
        request.set_timeout(Duration::from_secs(100_000));
        assert_eq!(deadline(&request, default_timeout) - Instant::now(), Duration::from_secs(57));
    }
}
