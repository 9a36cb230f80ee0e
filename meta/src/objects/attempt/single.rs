//! The upload of a small object by one conditional request.
//!
//! The shard records it as an upload whose commit needs no parts. No abort stops the request, so only its reply or the
//! end of its lease lets a tombstone end. A reply that names the new object's ETag replaces the last HEAD.

use super::{Attempt, Head, Phase, Stop, target, without_effect};
use crate::{metrics, objects::io::AttemptIo};
use futures::future::join;
use quarry_meta_state::shard::objects::{ObjectCommand, ObjectOutcome, ObjectRecord, OriginRequest, UploadEnd};
use quarry_proto::v1;
use quarry_wire::{
    ids::NodeId,
    object::{Layout, OriginKind, SINGLE_REQUEST_BYTES_MAX, UploadState},
};

/// After this many failed attempts an object is staged. A store may fail single requests alone, with a server error.
const FAILURES_MAX: u32 = 3;

impl<I: AttemptIo> Attempt<'_, I> {
    /// The ID that the shard records. A cloud has nothing to abort, but a crash can leave a staged file in a folder.
    fn single_id(&self) -> String {
        if self.rules.kind == OriginKind::Folder { "single".to_owned() } else { String::new() }
    }

    /// The layout of an object that takes one request. An upload that has begun in parts goes on in parts.
    pub(super) fn single_layout(&self, record: &ObjectRecord) -> Option<Layout> {
        let manifest = record.manifest.as_ref().filter(|it| it.length <= SINGLE_REQUEST_BYTES_MAX)?;
        let has_no_parts = record.upload_id.is_empty() || record.upload_id == self.single_id();
        let may_try = record.wants_upload() && record.failures < FAILURES_MAX;
        if may_try && has_no_parts && self.io.allows_single() { Some(manifest.layout()) } else { None }
    }

    /// Starts the first attempt for a small object of a free key without a HEAD, if another upload has just sent one.
    pub(super) async fn start_single(&self) -> Result<Phase, Stop> {
        let record = self.record()?;
        let is_first =
            record.state() == Some(UploadState::Pending) && record.failures == 0 && !record.has_inheritance();
        if let Some(layout) = self.single_layout(&record)
            && is_first
            && let Some((node, origin_ms)) = self.io.recent_contact(layout)
        {
            return self.put(target(&record), layout, node, origin_ms).await;
        }
        Ok(Phase::Started)
    }

    /// Sends the request on the condition that `head` calls for.
    pub(super) async fn put_after(&self, head: &Head, layout: Layout) -> Result<Phase, Stop> {
        let target = head.replacing(target(&head.record));
        self.put(target, layout, head.node, head.seen.origin_ms).await
    }

    /// Has `node` send the request, under a lease that counts from `origin_ms`.
    async fn put(&self, target: v1::UploadTarget, layout: Layout, node: NodeId, origin_ms: u64) -> Result<Phase, Stop> {
        let permit = self.io.acquire_permit(node, layout).await?;
        let object = || self.id.clone();
        let upload_id = self.single_id();
        let not_after_ms = self.rules.not_after_ms(origin_ms);
        let begin = ObjectCommand::BeginUpload { object: object(), upload_id: upload_id.clone() };
        let take =
            ObjectCommand::TakeLease { object: object(), request: OriginRequest::Commit { upload_id }, not_after_ms };
        // Both usually share an entry. The shard refuses the lease unless the upload has begun.
        let (_, leased) = join(self.propose(begin), self.propose(take)).await;
        let ObjectOutcome::Leased(lease) = leased? else { return Err(Stop::Outdated) };

        let commit = v1::CommitUploadRequest { target: Some(target), not_after_ms, ..Default::default() };
        let result = self.io.put(node, layout, commit).await;
        drop(permit);

        let give_back = ObjectCommand::ReturnLease { object: object(), lease };
        if let Some(etag) = result.etag {
            let end = ObjectCommand::EndUpload { object: object(), end: UploadEnd::Uploaded { etag } };
            let (returned, ended) = join(self.propose(give_back), self.propose(end)).await;
            returned.and(ended)?;
            metrics::objects::attempted(self.shard, "uploaded", 1);
            return Ok(Phase::Uploaded);
        }

        // An unanswered request may still land, so it keeps its lease.
        if result.is_answered {
            self.propose(give_back).await?;
        }
        Ok(match result.failure {
            Some(_) if result.is_answered => Phase::NeedsParts,
            Some(failure) => Phase::Tried(failure),
            None => Phase::Tried(without_effect("the origin does not have the uploaded object")),
        })
    }
}
