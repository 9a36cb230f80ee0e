//! The calls that map to one request to an origin. None retries or caches the origin's reply.

use super::{
    checksums,
    failure::{self, OriginCallError, send, timed_out, unavailable},
    messages,
    metrics::{self, Operation},
    namespaces::{Namespace, Namespaces},
};
use crate::calls::scope::in_current_call;
use futures::future::BoxFuture;
use quarry_origin::{Change, ListRequest, Origin, OriginTime, PageChecksums, Step};
use quarry_proto::{objects, refusal::Refusal, v1};
use quarry_wire::{ids::NamespaceId, units::millis};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, timeout_at};

/// How long the node relies on a successful check of its right to write.
const WRITABLE_FOR: Duration = Duration::from_secs(60);
const WRITE_CHECK_TIMEOUT: Duration = Duration::from_secs(30);
const LIST_LIMIT_MAX: u32 = 1000;

pub(crate) async fn head(
    namespaces: &Namespaces,
    request: v1::LookRequest,
    deadline: Instant,
) -> Result<v1::LookReply, OriginCallError> {
    let key = objects::key(&request.key)?;
    let namespace = namespaces.get(NamespaceId(request.namespace), deadline).await?;
    let origin = namespace.client.get(deadline).await?;
    if request.writable {
        check_writable(&namespace, origin, deadline).await?;
    }
    Ok(messages::head_reply(send(Operation::Head, deadline, origin.head(&key)).await?))
}

pub(super) async fn check_writable(
    shared: &Arc<Namespace>,
    origin: &Arc<dyn Origin>,
    deadline: Instant,
) -> Result<(), OriginCallError> {
    if shared.writable_at.lock().is_some_and(|at| at.elapsed() < WRITABLE_FOR) {
        return Ok(());
    }
    let namespace = Arc::clone(shared);
    let origin = Arc::clone(origin);
    let check = async move {
        send(Operation::Check, Instant::now() + WRITE_CHECK_TIMEOUT, origin.check_writable()).await?;
        *namespace.writable_at.lock() = Some(Instant::now());
        Ok(())
    };
    shared.write_check.join((), |()| true, check, deadline).await.0
}

pub(crate) async fn list(
    namespaces: &Namespaces,
    request: v1::ListOriginRequest,
    deadline: Instant,
) -> Result<v1::ListOriginReply, OriginCallError> {
    if !(1..=LIST_LIMIT_MAX).contains(&request.limit) {
        return Err(Refusal::malformed("limit", "1 to 1000", request.limit).into());
    }
    let list = ListRequest {
        prefix: messages::text("prefix", &request.prefix)?,
        after: messages::text("after", &request.after)?,
        resume: Some(messages::text("resume", &request.resume)?).filter(|resume| !resume.is_empty()),
        limit: request.limit,
    };
    let namespace = namespaces.get(NamespaceId(request.namespace), deadline).await?;
    let origin = namespace.client.get(deadline).await?;
    let _permit = namespace.admit_lookup(deadline).await?;
    Ok(messages::list_reply(send(Operation::List, deadline, origin.list(list)).await?))
}

pub(crate) async fn check(
    namespaces: &Namespaces,
    request: v1::CheckOriginRequest,
    deadline: Instant,
) -> Result<v1::CheckOriginReply, Refusal> {
    let url = objects::origin(&request.origin)?;
    let started = Instant::now();
    let failed = |name, error| vec![Step { name, result: Err(error), took: started.elapsed() }];
    let mut has_objects = false;
    let opened = async {
        let origin = namespaces.client_of(url, deadline).await?;
        if request.find_object {
            has_objects = send(Operation::List, deadline, quarry_origin::has_objects(&*origin)).await?;
        }
        Ok(origin)
    };
    let steps = match opened.await {
        Ok(origin) => {
            // The task survives the call, so that it removes the object that it writes.
            let task =
                tokio::spawn(in_current_call(async move { quarry_origin::check(&*origin, request.read_only).await }));
            let steps = timeout_at(deadline, task).await.ok().and_then(Result::ok);
            steps.unwrap_or_else(|| failed(if request.read_only { "list" } else { "check" }, timed_out()))
        }
        Err(error) => failed("list", error),
    };
    metrics::requested(Operation::Check, steps.iter().find_map(|step| step.result.as_ref().err()));
    let steps = steps.into_iter().map(|step| v1::check_origin_reply::Step {
        name: step.name.to_owned(),
        failure: step.result.err().map(failure::message),
        took_ms: millis(step.took),
    });
    Ok(v1::CheckOriginReply { steps: steps.collect(), has_objects })
}

/// Begins a multipart upload. If the request already has an upload ID, lists the parts that the origin has of it.
pub(crate) async fn begin(
    namespaces: &Namespaces,
    request: v1::BeginUploadRequest,
    deadline: Instant,
) -> Result<v1::BeginUploadReply, OriginCallError> {
    let (namespace, upload) = messages::new_upload(request.target)?;
    let origin = origin_of(namespaces, namespace, deadline).await?;
    if upload.id.is_empty() {
        let upload_id = send(Operation::Begin, deadline, origin.begin(&upload)).await?;
        return Ok(v1::BeginUploadReply { upload_id, ..Default::default() });
    }
    messages::check_token("upload_id", &upload.id)?;
    let staged = send(Operation::Begin, deadline, origin.staged(&upload)).await?;
    let staged =
        staged.into_iter().map(|(number, receipt)| v1::StagedPart { number, receipt, page_crcs: Vec::new() }).collect();
    Ok(v1::BeginUploadReply { failure: None, upload_id: upload.id, staged })
}

pub(crate) async fn abort(
    namespaces: &Namespaces,
    request: v1::AbortUploadRequest,
    deadline: Instant,
) -> Result<v1::AbortUploadReply, OriginCallError> {
    let (namespace, upload) = messages::upload(request.target)?;
    let origin = origin_of(namespaces, namespace, deadline).await?;
    send(Operation::Abort, deadline, origin.abort(&upload)).await?;
    Ok(v1::AbortUploadReply::default())
}

pub(crate) async fn commit(
    namespaces: &Namespaces,
    request: v1::CommitUploadRequest,
    deadline: Instant,
) -> Result<Change, Refusal> {
    let replaced = request.target.as_ref().and_then(|target| target.replaced_version.clone());
    let (namespace, upload) = messages::upload(request.target)?;
    if request.receipts.len() != upload.layout.parts() as usize {
        return Err(Refusal::malformed("receipts", upload.layout.parts(), request.receipts.len()));
    }
    let origin = match origin_of(namespaces, namespace, deadline).await {
        Ok(origin) => origin,
        Err(failure) => return Ok(not_sent(failure)),
    };
    if !request.page_crcs.is_empty() {
        let pages = PageChecksums::new(upload.layout, upload.checksum, request.page_crcs);
        let pages = pages.ok_or_else(|| Refusal::malformed("page_crcs", "those of the object", "others"))?;
        if let Err(error) = checksums::store(&*origin, &upload, &pages, deadline).await {
            return Ok(Change::Failed(error));
        }
    }
    let commit = origin.commit(&upload, &request.receipts, OriginTime(request.not_after_ms));
    let change = change(Operation::Commit, deadline, commit).await;
    checksums::remove_after(&change, &*origin, &upload.key, replaced, deadline).await;
    Ok(change)
}

pub(crate) async fn delete(
    namespaces: &Namespaces,
    request: v1::DeleteOriginRequest,
    deadline: Instant,
) -> Result<Change, Refusal> {
    let key = objects::key(&request.key)?;
    messages::check_token("etag", &request.etag)?;
    let origin = match origin_of(namespaces, NamespaceId(request.namespace), deadline).await {
        Ok(origin) => origin,
        Err(failure) => return Ok(not_sent(failure)),
    };
    let delete = origin.delete(&key, &request.etag, OriginTime(request.not_after_ms));
    let change = change(Operation::Delete, deadline, delete).await;
    checksums::remove_after(&change, &*origin, &key, request.version, deadline).await;
    Ok(change)
}

async fn origin_of(
    namespaces: &Namespaces,
    id: NamespaceId,
    deadline: Instant,
) -> Result<Arc<dyn Origin>, OriginCallError> {
    Ok(Arc::clone(namespaces.get(id, deadline).await?.client.get(deadline).await?))
}

/// Reports a failure before the request was sent as a definite outcome. If the node refused the call instead, the
/// leader would assume that the request may be under way, and wait for its request lease to end.
pub(super) fn not_sent(failure: OriginCallError) -> Change {
    Change::Failed(match failure {
        OriginCallError::Origin(error) => error,
        OriginCallError::Refused(refusal) => unavailable(refusal.to_string()),
    })
}

/// Runs a request that changes the origin. After a timeout it counts as unanswered, because it may still take effect.
async fn change(operation: Operation, deadline: Instant, request: BoxFuture<'_, Change>) -> Change {
    let change = timeout_at(deadline, request).await.unwrap_or_else(|_| Change::Unanswered(timed_out()));
    match &change {
        Change::Done | Change::ConditionFailed => metrics::requested(operation, None),
        Change::Failed(error) | Change::Unanswered(error) => metrics::requested(operation, Some(error)),
    }
    change
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{FutureExt as _, future::pending};

    #[tokio::test(start_paused = true)]
    async fn a_change_that_runs_into_the_deadline_is_unanswered() {
        let change = change(Operation::Commit, Instant::now() + Duration::from_secs(1), pending().boxed()).await;
        assert_eq!(messages::change_reply(change).outcome(), v1::change_reply::Outcome::Unanswered);
    }
}
