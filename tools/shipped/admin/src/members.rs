//! Admin calls that change the meta node membership and the standing of data nodes.
//!
//! The directory's leader serves these calls, and `quarry-cluster` finds it. All of them are idempotent.

use crate::{CallError, PROBE_TIMEOUT, failed, send, silent};
use quarry_cluster::{AttemptLimit, CallPolicy, DIRECTORY, LeaderSearch, Leaders};
use quarry_proto::{
    rpc::{self, Reply, Rpc},
    v1,
};
use quarry_trust::{Expect, Trust};
use quarry_wire::units::millis;
use std::time::Duration;
use tokio::time::Instant;

/// The state of one admin call to a leader, across retries.
struct LeaderCall<'a> {
    metas: &'a [String],
    /// The last refusal. It explains a failed call better than a later timeout does.
    refusal: Option<CallError>,
}

impl CallPolicy<CallError> for LeaderCall<'_> {
    const POLL_INTERVAL: Duration = Duration::from_millis(100);

    fn candidates(&self) -> Vec<String> {
        self.metas.to_vec()
    }

    fn attempt_limit(&self) -> AttemptLimit {
        AttemptLimit::HalfOfRemaining(PROBE_TIMEOUT)
    }

    fn record(&mut self, _: &str, error: &CallError) {
        if !error.is_unresponsive() {
            self.refusal = Some(error.clone());
        }
    }
}

/// Calls the directory's leader. It probes all nodes first, so that a hanging node cannot use up the deadline.
///
/// # Errors
/// A permanent [`CallError`] immediately, otherwise the last error at the deadline, with the unresponsive nodes.
pub(crate) async fn call_directory_leader<R: Reply>(
    trust: &Trust,
    metas: &[String],
    call: Rpc<R>,
    deadline: Duration,
) -> Result<R, CallError> {
    let until = Instant::now() + deadline;
    if metas.is_empty() || deadline.is_zero() {
        return Err(CallError::Deadline { address: metas.join(", "), after: deadline });
    }
    let search = LeaderSearch::new(silent(trust, metas, deadline / 2).await);
    call_leader(trust, metas, &Leaders::default(), search, DIRECTORY, call, until).await
}

/// Calls the leader of `group`, with the errors of [`call_directory_leader`].
pub(crate) async fn call_leader<R: Reply>(
    trust: &Trust,
    metas: &[String],
    leaders: &Leaders,
    mut search: LeaderSearch,
    group: u32,
    call: Rpc<R>,
    until: Instant,
) -> Result<R, CallError> {
    let mut caller = LeaderCall { metas, refusal: None };
    let call = &call.into_encoded();
    let attempt = |address: String, until: Instant| async move {
        // Round up to whole milliseconds, so that the timeout is never zero.
        let timeout = Duration::from_millis(millis(until - Instant::now()) + 1);
        let reply = send(trust, Expect::META, &address, call, timeout).await?;
        R::from_bytes(reply).map_err(|status| failed(&address, timeout, &status))
    };
    match leaders.call(group, until, &mut search, &mut caller, attempt).await {
        Ok(reply) => Ok(reply),
        Err(failed) if failed.is_final => Err(failed.last),
        Err(failed) => {
            Err(caller.refusal.unwrap_or(failed.last).with_unresponsive(search.unresponsive().iter().cloned()))
        }
    }
}

/// Starts a membership change. [`crate::status`] reports its progress.
///
/// # Errors
/// [`CallError`], with a `NodeRefused` refusal if the change is unsafe or impossible.
pub async fn change(
    trust: &Trust,
    metas: &[String],
    message: &v1::ChangeMembersRequest,
    deadline: Duration,
) -> Result<v1::ChangeMembersReply, CallError> {
    call_directory_leader(trust, metas, rpc::change_members(message), deadline).await
}

/// Sets a data node to serving, draining or decommissioned.
///
/// # Errors
/// [`CallError`].
pub async fn set_standing(
    trust: &Trust,
    metas: &[String],
    message: v1::SetStandingRequest,
    deadline: Duration,
) -> Result<v1::SetStandingReply, CallError> {
    call_directory_leader(trust, metas, rpc::set_standing(&message), deadline).await
}

/// Removes a data node from the directory.
///
/// # Errors
/// [`CallError`].
pub async fn forget(trust: &Trust, metas: &[String], node: u64, deadline: Duration) -> Result<(), CallError> {
    forget_with(trust, metas, v1::ForgetNodeRequest { node, abandon_durable: false }, deadline).await
}

/// Like [`forget`], with the options of `message`.
///
/// # Errors
/// [`CallError`].
pub async fn forget_with(
    trust: &Trust,
    metas: &[String],
    message: v1::ForgetNodeRequest,
    deadline: Duration,
) -> Result<(), CallError> {
    call_directory_leader(trust, metas, rpc::forget_node(&message), deadline).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_proto::refusal::Refusal;

    #[test]
    fn a_refusal_is_reported_with_the_unresponsive_nodes() {
        let mut caller = LeaderCall { metas: &[], refusal: None };
        let refusal = Box::new(Refusal::NotLeader(v1::NotLeader::default()));
        caller.record("c", &CallError::Refused { address: "c".to_owned(), refusal });
        caller.record("a", &CallError::Deadline { address: "a".to_owned(), after: PROBE_TIMEOUT });
        let text = caller.refusal.unwrap().with_unresponsive(["a".to_owned()]).to_string();
        assert!(text.starts_with("c: ") && text.ends_with("; no answer from: a"), "{text}");
    }
}
