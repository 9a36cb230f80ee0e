//! The I/O of an attempt to upload or delete an object (`attempt.rs`): shard reads, proposals and origin requests.
//!
//! [`LeaderIo`] performs it on a meta node. The simulator implements [`AttemptIo`] with a faulty origin.

use super::{
    error::OriginError,
    origins::{CALL_TIMEOUT, Origins},
    staging::{Receipts, Staging},
};
use crate::{
    datanodes::holders::CallError,
    groups::hosted::PROPOSAL_TIMEOUT,
    shard::{HostedShard, objects::Progress},
};
use quarry_meta_state::shard::objects::{ObjectCommand, ObjectId, ObjectRecord, ObjectResult};
use quarry_proto::{
    refusal::Refusal,
    v1::{self, change_reply},
};
use quarry_wire::{ids::NodeId, object::Layout, units::LogTime};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// Timeout of a commit or a delete. It is long because an origin can be slow to assemble many parts, and a commit that
/// times out keeps its request lease, which delays a later delete.
const CHANGE_TIMEOUT: Duration = CALL_TIMEOUT.saturating_mul(2);

/// The shard and the origin of one object. A `node` is the data node that sends the request.
pub trait AttemptIo {
    /// The object's record in the leader's replica.
    fn record(&self) -> Option<Arc<ObjectRecord>>;
    /// The leader's log clock; `None` if this node does not lead.
    fn log_now(&self) -> Option<LogTime>;
    /// Proposes a command to the shard; `None` if the proposal fails.
    fn propose(&self, command: ObjectCommand) -> impl Future<Output = Option<ObjectResult>>;
    /// Sends a HEAD for the object's key. Returns the node that sent it, and the reply.
    fn head(&self) -> impl Future<Output = Result<(NodeId, v1::LookReply), OriginError>>;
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
    /// Sends a delete, once.
    fn delete(&self, node: NodeId, message: v1::DeleteOriginRequest) -> impl Future<Output = ChangeResult>;
}

/// The result of a commit or a delete.
#[derive(Debug)]
pub struct ChangeResult {
    /// Whether the request has taken effect or never will.
    pub(super) is_answered: bool,
    pub(super) failure: Option<OriginError>,
}

impl From<v1::ChangeReply> for ChangeResult {
    fn from(reply: v1::ChangeReply) -> Self {
        let is_answered = reply.outcome() != change_reply::Outcome::Unanswered;
        Self { is_answered, failure: reply.failure.map(Into::into) }
    }
}

impl ChangeResult {
    fn of_failed_call(node: NodeId, error: &CallError) -> Self {
        let is_answered = match error {
            CallError::NoAddress => true,
            CallError::Refused(refusal) => {
                matches!(refusal, Refusal::NotReady(_) | Refusal::TooManyRequests(_) | Refusal::Forbidden(_))
            }
            CallError::Failed(_) | CallError::TimedOut => false,
        };
        Self { is_answered, failure: Some(OriginError::unreachable(node, error)) }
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
}

impl AttemptIo for LeaderIo<'_> {
    fn record(&self) -> Option<Arc<ObjectRecord>> {
        self.shard.hosted.read(|state| state.object_version(self.id).cloned())
    }

    fn log_now(&self) -> Option<LogTime> {
        self.shard.hosted.log_now().ok()
    }

    async fn propose(&self, command: ObjectCommand) -> Option<ObjectResult> {
        Some(self.shard.propose_object(command, Instant::now() + PROPOSAL_TIMEOUT).await.ok()?.outcome)
    }

    async fn head(&self) -> Result<(NodeId, v1::LookReply), OriginError> {
        self.origins.head(self.id, false, Instant::now() + CALL_TIMEOUT).await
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
        let call =
            self.origins.call(node, message, Instant::now() + CHANGE_TIMEOUT, |mut client, request| async move {
                client.commit_upload(request).await
            });
        call.await.map_or_else(|error| ChangeResult::of_failed_call(node, &error), Into::into)
    }

    async fn delete(&self, node: NodeId, message: v1::DeleteOriginRequest) -> ChangeResult {
        let call =
            self.origins.call(node, message, Instant::now() + CHANGE_TIMEOUT, |mut client, request| async move {
                client.delete_origin(request).await
            });
        call.await.map_or_else(|error| ChangeResult::of_failed_call(node, &error), Into::into)
    }
}
