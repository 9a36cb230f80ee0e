//! Who the nodes are: changes of the meta nodes, and what data nodes are used for.
//!
//! The directory's leader serves these calls, and `quarry-cluster` finds it. All of them are idempotent.

use crate::admin::{CallError, Calls, LOOK, call, silent};
use quarry_cluster::{AttemptLimit, Caller, DIRECTORY, LeaderSearch, Leaders};
use quarry_proto::v1;
use quarry_trust::{Expect, Trust};
use quarry_wire::units::millis;
use std::{future::Future, time::Duration};
use tokio::time::Instant;
use tonic::{Response, Status};

/// A tool's side of one call to the directory's leader.
struct DirectoryCall<'a> {
    metas: &'a [String],
    /// The last refusal. It explains a failed call better than a later timeout does.
    refusal: Option<CallError>,
}

impl Caller<CallError> for DirectoryCall<'_> {
    const POLL_INTERVAL: Duration = Duration::from_millis(100);

    fn candidates(&self) -> Vec<String> {
        self.metas.to_vec()
    }

    fn attempt_limit(&self) -> AttemptLimit {
        AttemptLimit::HalfOfRemaining(LOOK)
    }

    fn record(&mut self, _: &str, error: &CallError) {
        if !error.is_silence() {
            self.refusal = Some(error.clone());
        }
    }
}

/// Calls the directory's leader. It probes all nodes first, so that a hanging node cannot use up the deadline.
///
/// # Errors
/// [`CallError`]: at once if time does not change it, else at the deadline the last one, with all who did not answer.
pub(crate) async fn at_directory<T, F: Future<Output = Result<Response<T>, Status>>>(
    trust: &Trust,
    metas: &[String],
    deadline: Duration,
    run: impl Fn(Calls, Duration) -> F,
) -> Result<T, CallError> {
    let until = Instant::now() + deadline;
    if metas.is_empty() || deadline.is_zero() {
        return Err(CallError::Deadline { address: metas.join(", "), after: deadline });
    }
    let mut search = LeaderSearch::new(silent(trust, metas, deadline / 2).await);
    let mut caller = DirectoryCall { metas, refusal: None };
    let run = &run;
    let attempt = |address: String, until: Instant| async move {
        // Errors print the timeout, so round it up to whole milliseconds.
        let timeout = Duration::from_millis(millis(until - Instant::now()) + 1);
        call(trust, Expect::META, &address, timeout, |calls| run(calls, timeout)).await
    };
    match Leaders::default().call(DIRECTORY, until, &mut search, &mut caller, attempt).await {
        Ok(reply) => Ok(reply),
        Err(failed) if failed.is_final => Err(failed.last),
        Err(failed) => Err(caller.refusal.unwrap_or(failed.last).beside(search.unresponsive().iter().cloned())),
    }
}

/// A message that tells the server how long its caller waits.
pub(crate) fn request<T>(message: T, patience: Duration) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(patience);
    request
}

/// Begins a change of the meta nodes; [`crate::admin::status`] tells how far it is.
///
/// # Errors
/// [`CallError`], with a `NodeRefused` refusal if it is unwise or impossible.
pub async fn change(
    trust: &Trust,
    metas: &[String],
    asked: &v1::ChangeMembersRequest,
    deadline: Duration,
) -> Result<v1::ChangeMembersReply, CallError> {
    at_directory(trust, metas, deadline, |calls, patience| async move {
        v1::admin_client::AdminClient::new(calls).change_members(request(asked.clone(), patience)).await
    })
    .await
}

/// Says what a data node may be used for.
///
/// # Errors
/// [`CallError`].
pub async fn set_standing(
    trust: &Trust,
    metas: &[String],
    asked: v1::SetStandingRequest,
    deadline: Duration,
) -> Result<v1::SetStandingReply, CallError> {
    at_directory(trust, metas, deadline, |calls, patience| async move {
        v1::admin_client::AdminClient::new(calls).set_standing(request(asked, patience)).await
    })
    .await
}

/// Has a data node forgotten.
///
/// # Errors
/// [`CallError`].
pub async fn forget(trust: &Trust, metas: &[String], node: u64, deadline: Duration) -> Result<(), CallError> {
    at_directory(trust, metas, deadline, |calls, patience| async move {
        v1::admin_client::AdminClient::new(calls).forget_node(request(v1::ForgetNodeRequest { node }, patience)).await
    })
    .await
    .map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_proto::refusal::Refusal;

    #[test]
    fn a_refusal_is_reported_with_the_unresponsive_nodes() {
        let mut caller = DirectoryCall { metas: &[], refusal: None };
        let refusal = Box::new(Refusal::NotLeader(v1::NotLeader::default()));
        caller.record("c", &CallError::Refused { address: "c".to_owned(), refusal });
        caller.record("a", &CallError::Deadline { address: "a".to_owned(), after: LOOK });
        let text = caller.refusal.unwrap().beside(["a".to_owned()]).to_string();
        assert!(text.starts_with("c: ") && text.ends_with("; no answer from: a"), "{text}");
    }
}
