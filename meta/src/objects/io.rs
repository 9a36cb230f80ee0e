//! The I/O of an attempt to upload or delete an object (`attempt.rs`): shard reads, proposals and origin requests.
//!
//! `leader_io.rs` performs it on a meta node, and the simulator with a faulty origin. A meta node never contacts an
//! origin itself: a `node` is the data node that sends the request.

use super::{error::OriginError, staging::Receipts};
use quarry_meta_state::shard::objects::{ObjectCommand, ObjectRecord, ObjectResult};
use quarry_proto::v1::{self, change_reply};
use quarry_wire::{ids::NodeId, object::Layout, units::LogTime};
use std::sync::Arc;

/// All I/O for one object.
pub trait AttemptIo: ShardIo + OriginIo + StagedUploadIo + SingleUploadIo {}

impl<T: ShardIo + OriginIo + StagedUploadIo + SingleUploadIo> AttemptIo for T {}

/// The object's shard.
pub trait ShardIo {
    /// The object's record in the leader's replica.
    fn record(&self) -> Option<Arc<ObjectRecord>>;
    /// The leader's log clock; `None` if this node does not lead.
    fn log_now(&self) -> Option<LogTime>;
    /// Proposes a command to the shard; `None` if the proposal fails.
    fn propose(&self, command: ObjectCommand) -> impl Future<Output = Option<ObjectResult>>;
}

/// The requests that look at the origin or remove something from it.
pub trait OriginIo {
    /// Sends a HEAD for the object's key. Returns the node that sent it, and the reply.
    fn head(&self) -> impl Future<Output = Result<(NodeId, v1::LookReply), OriginError>>;
    /// Whether the origin is known to have accepted an upload of this namespace.
    fn is_origin_proven(&self) -> bool {
        false
    }
    /// Discards the staged parts.
    fn abort(&self, target: v1::UploadTarget) -> impl Future<Output = Result<(), OriginError>>;
    /// Sends a delete, once.
    fn delete(&self, node: NodeId, message: v1::DeleteOriginRequest) -> impl Future<Output = ChangeResult>;
}

/// The steps of an upload in parts.
pub trait StagedUploadIo {
    /// Starts an upload, or lists its staged parts if `target` has an upload ID.
    fn begin(
        &self,
        node: NodeId,
        target: v1::UploadTarget,
    ) -> impl Future<Output = Result<v1::BeginUploadReply, OriginError>>;
    /// Checks that every part without a receipt can be read.
    fn check_pages(&self, layout: Layout, receipts: &Receipts) -> impl Future<Output = Result<(), OriginError>>;
    /// Stages the parts without a receipt and returns all parts. Returns `None` once the object stops uploading.
    fn stage(
        &self,
        layout: Layout,
        target: &v1::UploadTarget,
        receipts: Receipts,
    ) -> impl Future<Output = Result<Option<Vec<v1::StagedPart>>, OriginError>>;
    /// Stops reporting the staged bytes.
    fn clear_progress(&self);
    /// Sends a commit, once.
    fn commit(&self, node: NodeId, message: v1::CommitUploadRequest) -> impl Future<Output = ChangeResult>;
}

/// The steps of the upload of a small object by one request.
pub trait SingleUploadIo {
    /// Counts an upload against the limit of its node until it is dropped.
    type Permit;

    /// Whether a small object may be uploaded by one request. A simulation says no, to stage objects of any size.
    fn allows_single(&self) -> bool {
        true
    }
    /// A node that may send that request without a HEAD, and the origin's time at its last one.
    fn recent_contact(&self, layout: Layout) -> Option<(NodeId, u64)>;
    /// Checks that the request can be sent, and waits until `node` has room for it.
    fn acquire_permit(&self, node: NodeId, layout: Layout) -> impl Future<Output = Result<Self::Permit, OriginError>>;
    /// Sends a small object with the terms of `commit`, once.
    fn put(&self, node: NodeId, layout: Layout, commit: v1::CommitUploadRequest) -> impl Future<Output = ChangeResult>;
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
