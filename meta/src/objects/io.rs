//! The I/O of an attempt to upload or delete an object (`attempt.rs`): shard reads, proposals and origin requests.
//!
//! [`LeaderIo`] performs it on a meta node. The simulator implements [`AttemptIo`] with a faulty origin.

use super::{
    error::OriginError,
    origins::{CALL_TIMEOUT, Origins, is_unimplemented},
    staging::{Receipts, Staging},
};
use crate::{
    datanodes::holders::CallError,
    replica::hosted::PROPOSAL_TIMEOUT,
    shard::{HostedShard, objects::Progress},
};
use quarry_meta_state::{
    Feature,
    shard::objects::{ObjectCommand, ObjectId, ObjectRecord, ObjectResult, UploadEnd},
};
use quarry_proto::{
    refusal::Refusal,
    rpc,
    v1::{self, change_reply, stage_part_request::Source},
};
use quarry_wire::{ids::NodeId, object::Layout, units::LogTime};
use std::{sync::Arc, time::Duration};
use tokio::{sync::OwnedSemaphorePermit, time::Instant};

/// Timeout of a commit or a delete. It is long because an origin can be slow to assemble many parts, and a commit that
/// times out keeps its request lease, which delays a later delete.
const CHANGE_TIMEOUT: Duration = CALL_TIMEOUT.saturating_mul(2);

/// The shard and the origin of one object. A `node` is the data node that sends the request.
pub trait AttemptIo {
    /// Counts an upload against the limit of its node until it is dropped.
    type Permit;

    /// The object's record in the leader's replica.
    fn record(&self) -> Option<Arc<ObjectRecord>>;
    /// The leader's log clock; `None` if this node does not lead.
    fn log_now(&self) -> Option<LogTime>;
    /// Proposes a command to the shard; `None` if the proposal fails.
    fn propose(&self, command: ObjectCommand) -> impl Future<Output = Option<ObjectResult>>;
    /// Sends a HEAD for the object's key. Returns the node that sent it, and the reply.
    fn head(&self) -> impl Future<Output = Result<(NodeId, v1::LookReply), OriginError>>;
    /// Whether the origin is known to have accepted an upload of this namespace.
    fn is_origin_proven(&self) -> bool {
        false
    }
    /// Discards the staged parts.
    fn abort(&self, target: v1::UploadTarget) -> impl Future<Output = Result<(), OriginError>>;
    /// Starts an upload, or lists its staged parts if `target` has an upload ID.
    fn begin(
        &self,
        node: NodeId,
        target: v1::UploadTarget,
    ) -> impl Future<Output = Result<v1::BeginUploadReply, OriginError>>;
    /// Checks that every part without a receipt can be read.
    fn check_pages(&self, layout: Layout, receipts: &Receipts) -> impl Future<Output = Result<(), OriginError>>;
    /// Stages the parts without a receipt and returns all receipts. Returns `None` once the object stops uploading.
    fn stage(
        &self,
        layout: Layout,
        target: &v1::UploadTarget,
        receipts: Receipts,
    ) -> impl Future<Output = Result<Option<Vec<String>>, OriginError>>;
    /// Stops reporting the staged bytes.
    fn clear_progress(&self);
    /// Sends a commit, once.
    fn commit(&self, node: NodeId, message: v1::CommitUploadRequest) -> impl Future<Output = ChangeResult>;
    /// Whether a small object may be uploaded by one request. Before state version 9, a leader may trust an abort.
    fn allows_single(&self) -> bool;
    /// A node that may send that request without a HEAD, and the origin's time at its last one.
    fn recent_contact(&self, layout: Layout) -> Option<(NodeId, u64)>;
    /// Checks that the request can be sent, and waits until `node` has room for it.
    fn acquire_permit(&self, node: NodeId, layout: Layout) -> impl Future<Output = Result<Self::Permit, OriginError>>;
    /// Sends a small object with the terms of `commit`, once.
    fn put(&self, node: NodeId, layout: Layout, commit: v1::CommitUploadRequest) -> impl Future<Output = ChangeResult>;
    /// Sends a delete, once.
    fn delete(&self, node: NodeId, message: v1::DeleteOriginRequest) -> impl Future<Output = ChangeResult>;
}

/// The result of a commit or a delete.
#[derive(Debug)]
pub struct ChangeResult {
    /// Whether the request has taken effect or never will.
    pub(super) is_answered: bool,
    pub(super) failure: Option<OriginError>,
    /// The ETag of the object that a single request has created.
    pub(super) etag: Option<String>,
}

impl From<v1::PutOriginReply> for ChangeResult {
    fn from(v1::PutOriginReply { change, etag }: v1::PutOriginReply) -> Self {
        let change = change.unwrap_or_default();
        let is_created = change.outcome() == change_reply::Outcome::Done && !etag.is_empty();
        let etag = if is_created { Some(etag) } else { None };
        Self { etag, ..change.into() }
    }
}

impl From<v1::ChangeReply> for ChangeResult {
    fn from(reply: v1::ChangeReply) -> Self {
        let is_answered = reply.outcome() != change_reply::Outcome::Unanswered;
        Self { is_answered, failure: reply.failure.map(Into::into), etag: None }
    }
}

impl ChangeResult {
    fn of_failed_call(node: NodeId, error: &CallError) -> Self {
        let is_answered = match error {
            CallError::NoAddress => true,
            CallError::Refused(refusal) => {
                matches!(refusal, Refusal::NotReady(_) | Refusal::TooManyRequests(_) | Refusal::Forbidden(_))
            }
            CallError::Failed(_) | CallError::TimedOut => is_unimplemented(error),
        };
        Self { is_answered, failure: Some(OriginError::unreachable(node, error)), etag: None }
    }
}

/// The local replica of a shard that this node leads, and the data nodes.
pub(super) struct LeaderIo<'a> {
    shard: &'a HostedShard,
    origins: &'a Origins,
    id: &'a ObjectId,
    /// The namespace's limit of parts that one node uploads at once.
    upload_parts: u32,
    progress: Progress<'a>,
}

impl<'a> LeaderIo<'a> {
    pub(super) const fn new(shard: &'a HostedShard, origins: &'a Origins, id: &'a ObjectId, upload_parts: u32) -> Self {
        Self { shard, origins, id, upload_parts, progress: shard.objects.progress(id) }
    }

    const fn staging(&self, layout: Layout) -> Staging<'a> {
        let Self { shard, origins, id, upload_parts, .. } = *self;
        Staging { shard, origins, id, layout, upload_parts }
    }

    /// The available copies of a small object's page. An empty object has no page.
    fn sources(&self, layout: Layout) -> Result<Vec<Source>, OriginError> {
        self.staging(layout).sources(0, &self.origins.silent_nodes())
    }
}

impl AttemptIo for LeaderIo<'_> {
    type Permit = OwnedSemaphorePermit;

    fn record(&self) -> Option<Arc<ObjectRecord>> {
        self.shard.hosted.read(|state| state.upload_record(self.id).cloned())
    }

    fn log_now(&self) -> Option<LogTime> {
        self.shard.hosted.log_now().ok()
    }

    async fn propose(&self, command: ObjectCommand) -> Option<ObjectResult> {
        if matches!(command, ObjectCommand::EndUpload { end: UploadEnd::Uploaded { .. }, .. }) {
            self.origins.proven.insert(self.id.namespace);
        }
        Some(self.shard.propose_object(command, Instant::now() + PROPOSAL_TIMEOUT).await.ok()?.outcome)
    }

    async fn head(&self) -> Result<(NodeId, v1::LookReply), OriginError> {
        let (node, reply) = self.origins.head(self.id, false, Instant::now() + CALL_TIMEOUT).await?;
        self.origins.contacts.record(Instant::now(), self.id.namespace, node, reply.origin_ms);
        Ok((node, reply))
    }

    fn is_origin_proven(&self) -> bool {
        self.origins.proven.contains(self.id.namespace)
    }

    async fn abort(&self, target: v1::UploadTarget) -> Result<(), OriginError> {
        self.origins.abort(target).await
    }

    async fn begin(&self, node: NodeId, target: v1::UploadTarget) -> Result<v1::BeginUploadReply, OriginError> {
        self.origins.begin(node, target).await
    }

    async fn check_pages(&self, layout: Layout, receipts: &Receipts) -> Result<(), OriginError> {
        self.staging(layout).check_pages(receipts).await
    }

    async fn stage(
        &self,
        layout: Layout,
        target: &v1::UploadTarget,
        receipts: Receipts,
    ) -> Result<Option<Vec<String>>, OriginError> {
        self.staging(layout).run(target, receipts, &self.progress).await
    }

    fn clear_progress(&self) {
        self.progress.clear();
    }

    async fn commit(&self, node: NodeId, message: v1::CommitUploadRequest) -> ChangeResult {
        let call = self.origins.holders.call(node, rpc::commit_upload(&message), Instant::now() + CHANGE_TIMEOUT);
        call.await.map_or_else(|error| ChangeResult::of_failed_call(node, &error), Into::into)
    }

    fn allows_single(&self) -> bool {
        self.shard.supports(Feature::SingleRequestUploads)
    }

    fn recent_contact(&self, layout: Layout) -> Option<(NodeId, u64)> {
        let namespace = self.id.namespace;
        let origin_ms = |node| self.origins.contacts.origin_ms(Instant::now(), namespace, node);
        let sources = self.sources(layout).ok()?;
        if !self.origins.has_conditions(namespace) {
            return None;
        }
        let mut nodes = sources.first().map_or_else(
            || self.origins.live_nodes(),
            |page| page.holders.iter().map(|holder| NodeId(holder.node)).collect(),
        );
        nodes.retain(|node| origin_ms(*node).is_some());
        let (node, _) = self.origins.least_busy(namespace, nodes.into_iter(), self.upload_parts)?;
        Some((node, origin_ms(node)?))
    }

    async fn acquire_permit(&self, node: NodeId, layout: Layout) -> Result<Self::Permit, OriginError> {
        self.sources(layout)?;
        self.origins.require_create_once(self.id.namespace, Instant::now() + CALL_TIMEOUT).await?;
        let slots = self.origins.least_busy(self.id.namespace, [node].into_iter(), self.upload_parts);
        let (_, slots) = slots.expect("one node is the least busy");
        Ok(slots.acquire_owned().await.expect("the semaphore is never closed"))
    }

    async fn put(&self, node: NodeId, layout: Layout, commit: v1::CommitUploadRequest) -> ChangeResult {
        let pages = match self.sources(layout) {
            Ok(pages) => pages,
            Err(failure) => return ChangeResult { is_answered: true, failure: Some(failure), etag: None },
        };
        let urgent = self.shard.objects.is_awaited() || self.origins.is_backlogged(node);
        let message = v1::PutOriginRequest { commit: Some(commit), pages, urgent };
        let call = self.origins.holders.call(node, rpc::put_origin(&message), Instant::now() + CHANGE_TIMEOUT);
        let result = call.await.map_or_else(|error| ChangeResult::of_failed_call(node, &error), Into::into);
        if result.failure.is_some() {
            self.origins.contacts.forget(self.id.namespace);
        }
        result
    }

    async fn delete(&self, node: NodeId, message: v1::DeleteOriginRequest) -> ChangeResult {
        let call = self.origins.holders.call(node, rpc::delete_origin(&message), Instant::now() + CHANGE_TIMEOUT);
        call.await.map_or_else(|error| ChangeResult::of_failed_call(node, &error), Into::into)
    }
}
