//! `PutOrigin`: uploads a small object by one request, within the limits of a part.
//!
//! The shard's leader holds a request lease during the call, and must wait for its end if the outcome is unknown. A
//! failure before the request is therefore reported as `Change::Failed`, which says that nothing was sent. Waiting for
//! permits and reading the object may take only half of the time, so that the rest remains for the origin.

use super::{
    part::{Pace, PartPlan},
    staging::Stager,
};
use crate::origins::{
    checksums,
    failure::{timed_out, unavailable},
    messages,
    metrics::{self, Operation, PartInFlight},
    namespaces::{Namespace, Namespaces},
    requests::not_sent,
};
use quarry_origin::{Change, OriginError, OriginTime, PutReply};
use quarry_proto::{convert::required, refusal::Refusal, v1};
use quarry_wire::object::SINGLE_REQUEST_BYTES_MAX;
use std::sync::Arc;
use tokio::time::{Instant, timeout_at};

impl Stager {
    pub(crate) async fn put_whole(
        &self,
        namespaces: &Namespaces,
        request: v1::PutOriginRequest,
        deadline: Instant,
    ) -> Result<PutReply, Refusal> {
        // The throttle slows uploads down in favour of reads. It is off for as long as an urgent call runs.
        let _lifted = if request.urgent { Some(self.throttle.lift()) } else { None };
        let commit = required("commit", request.commit)?;
        let replaced = commit.target.as_ref().and_then(|target| target.replaced_version.clone());
        let (id, upload) = messages::new_upload(commit.target)?;
        let length = upload.layout.length();
        if length > SINGLE_REQUEST_BYTES_MAX {
            return Err(Refusal::malformed("length", format_args!("at most {SINGLE_REQUEST_BYTES_MAX}"), length));
        }
        let key = upload.key.clone();
        let Ok(plan) = self.sources.plan((id, upload), 0, request.pages)? else {
            return Ok(Change::Failed(no_page()).into());
        };
        let namespace = match namespaces.get(id, deadline).await {
            Ok(namespace) => namespace,
            Err(failure) => return Ok(not_sent(failure).into()),
        };
        let sent = tokio::select! {
            biased;
            never = self.throttle.watch() => never,
            sent = self.send_whole(&namespace, plan, OriginTime(commit.not_after_ms), deadline) => sent,
        };
        let reply = sent.unwrap_or_else(|error| Change::Failed(error).into());
        if replaced.is_some()
            && let Ok(origin) = namespace.client.get(deadline).await
        {
            checksums::remove_after(&reply.change, &**origin, &key, replaced, deadline).await;
        }
        Ok(reply)
    }

    /// Fails if the request was not sent.
    async fn send_whole(
        &self,
        namespace: &Namespace,
        plan: PartPlan,
        not_after: OriginTime,
        deadline: Instant,
    ) -> Result<PutReply, OriginError> {
        let upload = plan.upload.clone();
        let length = plan.bytes();
        let ready_by = Instant::now() + deadline.saturating_duration_since(Instant::now()) / 2;
        let Some(_permits) = self.admit(namespace, length, ready_by).await else {
            metrics::deferred();
            return Err(unavailable("other uploads have used up the node's limits"));
        };
        let _in_flight = PartInFlight::new();
        let origin = Arc::clone(namespace.upload_client.get(ready_by).await?);
        let pace = Pace { namespace: Arc::clone(&namespace.limiter), node: Arc::clone(&self.throttle) };
        let collect = Arc::clone(&self.sources).collect(plan, pace);
        let task = self.background.spawn(async move {
            let bytes = timeout_at(ready_by, collect).await.ok().flatten().ok_or_else(no_page)?;
            Ok::<_, OriginError>(origin.put(&upload, bytes, not_after).await)
        });
        let task = task.map_err(|error| unavailable(format!("cannot start the upload threads: {error}")))?;
        let reply = match timeout_at(deadline, task).await {
            Ok(Ok(sent)) => sent?,
            Ok(Err(_)) | Err(_) => Change::Unanswered(timed_out()).into(),
        };
        match &reply.change {
            Change::Done | Change::ConditionFailed => metrics::requested(Operation::Put, None),
            Change::Failed(error) | Change::Unanswered(error) => metrics::requested(Operation::Put, Some(error)),
        }
        if reply.change == Change::Done {
            metrics::uploaded(length);
        }
        Ok(reply)
    }
}

fn no_page() -> OriginError {
    unavailable("no holder supplied the object's page in time")
}
