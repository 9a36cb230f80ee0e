//! The I/O of an attempt (`io.rs`) on a shard's leader: it reads the local replica, and calls the data nodes.

use super::{
    error::OriginError,
    io::{ChangeResult, OriginIo, ShardIo, SingleUploadIo, StagedUploadIo},
    origins::{Access, CALL_TIMEOUT, Origins},
    staging::{Receipts, Staging},
};
use crate::{
    datanodes::holders::CallError,
    replica::hosted::PROPOSAL_TIMEOUT,
    shard::{HostedShard, objects::Progress},
};
use quarry_meta_state::shard::objects::{ObjectCommand, ObjectId, ObjectRecord, ObjectResult, UploadEnd};
use quarry_proto::{
    refusal::Refusal,
    rpc,
    v1::{self, stage_part_request::Source},
};
use quarry_wire::{ids::NodeId, object::Layout, units::LogTime};
use std::{sync::Arc, time::Duration};
use tokio::{sync::OwnedSemaphorePermit, time::Instant};

/// Timeout of a commit or a delete. It is long because an origin can be slow to assemble many parts, and a commit that
/// times out keeps its request lease, which delays a later delete.
const CHANGE_TIMEOUT: Duration = CALL_TIMEOUT.saturating_mul(2);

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

impl ShardIo for LeaderIo<'_> {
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
}

impl OriginIo for LeaderIo<'_> {
    async fn head(&self) -> Result<(NodeId, v1::LookReply), OriginError> {
        let (node, reply) = self.origins.head(self.id, Access::Read, Instant::now() + CALL_TIMEOUT).await?;
        self.origins.contacts.record(Instant::now(), self.id.namespace, node, reply.origin_ms);
        Ok((node, reply))
    }

    fn is_origin_proven(&self) -> bool {
        self.origins.proven.contains(self.id.namespace)
    }

    async fn abort(&self, target: v1::UploadTarget) -> Result<(), OriginError> {
        self.origins.abort(target).await
    }

    async fn delete(&self, node: NodeId, message: v1::DeleteOriginRequest) -> ChangeResult {
        let call = self.origins.holders.call(node, rpc::delete_origin(&message), Instant::now() + CHANGE_TIMEOUT);
        call.await.map_or_else(|error| ChangeResult::of_failed_call(node, &error), Into::into)
    }
}

impl StagedUploadIo for LeaderIo<'_> {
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
    ) -> Result<Option<Vec<v1::StagedPart>>, OriginError> {
        self.staging(layout).run(target, receipts, &self.progress).await
    }

    fn clear_progress(&self) {
        self.progress.clear();
    }

    async fn commit(&self, node: NodeId, message: v1::CommitUploadRequest) -> ChangeResult {
        let call = self.origins.holders.call(node, rpc::commit_upload(&message), Instant::now() + CHANGE_TIMEOUT);
        call.await.map_or_else(|error| ChangeResult::of_failed_call(node, &error), Into::into)
    }
}

impl SingleUploadIo for LeaderIo<'_> {
    type Permit = OwnedSemaphorePermit;

    fn recent_contact(&self, layout: Layout) -> Option<(NodeId, u64)> {
        let namespace = self.id.namespace;
        let origin_ms = |node| self.origins.contacts.origin_ms(Instant::now(), namespace, node);
        let sources = self.sources(layout).ok()?;
        if !self.origins.has_conditions(namespace) {
            return None;
        }

        // A holder has the page at hand. An empty object has no page, so any node can send it.
        let mut nodes: Vec<NodeId> = match sources.first() {
            Some(page) => page.holders.iter().map(|holder| NodeId(holder.node)).collect(),
            None => self.origins.live_nodes(),
        };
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

        // After a failure, the next uploads of the namespace begin with a HEAD again.
        if result.failure.is_some() {
            self.origins.contacts.forget(self.id.namespace);
        }
        result
    }
}

impl ChangeResult {
    /// A failed call counts as answered only if the data node has certainly sent nothing to the origin.
    fn of_failed_call(node: NodeId, error: &CallError) -> Self {
        let is_answered = match error {
            CallError::NoAddress => true,
            CallError::Refused(refusal) => {
                matches!(refusal, Refusal::NotReady(_) | Refusal::TooManyRequests(_) | Refusal::Forbidden(_))
            }
            CallError::Failed(_) | CallError::TimedOut => false,
        };
        Self { is_answered, failure: Some(OriginError::unreachable(node, error)), etag: None }
    }
}
