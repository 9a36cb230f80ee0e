//! One attempt to bring the origin in line with a manifest or a tombstone.
//!
//! HEADs and changes alternate, and [`ObjectRecord::judge`] decides after each HEAD. A commit or a delete is sent once,
//! after its request lease is replicated. A delete of the object does not interrupt it, so that an answered request
//! always returns its lease.
//!
//! The uploader of the shard's leader runs it. An upload *stages* the object's parts in the origin, which returns a
//! *receipt* for each. Its *commit* is the request that makes the origin assemble them. Every lease here is a request
//! lease.

mod single;

use super::{
    error::{Cause, OriginError, RETRY},
    io::{AttemptIo, ChangeResult},
    queue::{Outcome, Start},
    staging::{Receipts, checked},
};
use crate::metrics;
use quarry_meta_state::shard::objects::{
    Detail, NextStep, ObjectCommand, ObjectId, ObjectOutcome, ObjectRecord, ObjectRefusal, OriginRequest, OriginRules,
    Seen, SeenObject, UploadEnd,
};
use quarry_proto::v1::{self, origin_failure::Kind};
use quarry_wire::{
    ids::{NodeId, ShardId},
    object::{DigestKind, PAGE_PAYLOAD_BYTES, UploadState},
};
use std::sync::Arc;

/// A changed error text is logged after this many retries. Texts with a request ID change every time.
const RETRIES_PER_DETAIL: u32 = 4;

/// An attempt for one object.
pub(super) struct Attempt<'a, I> {
    pub(super) io: &'a I,
    pub(super) shard: ShardId,
    pub(super) rules: OriginRules,
    pub(super) id: &'a ObjectId,
}

/// Why an attempt ended early.
enum Stop {
    /// The record has changed, or a proposal failed.
    Outdated,
    Failed(OriginError),
}

impl From<OriginError> for Stop {
    fn from(failure: OriginError) -> Self {
        Self::Failed(failure)
    }
}

/// The step before the next HEAD.
enum Phase {
    Started,
    /// The single request of a small object was refused or not sent. Another holder may send or stage it.
    NeedsParts,
    /// The reply to the single request has ended the attempt, so no HEAD follows.
    Uploaded,
    Staged {
        target: Box<v1::UploadTarget>,
        parts: Vec<v1::StagedPart>,
    },
    /// The upload has ended. It failed in this way unless the HEAD finds the object.
    Tried(OriginError),
    /// A delete was sent. It failed in this way if the HEAD still finds the object.
    Deleted(OriginError),
}

/// What becomes of the parts that are staged under the record's upload ID.
#[derive(Clone, Copy, PartialEq, Eq)]
enum EarlierParts {
    /// Their upload continues, if the origin still knows it.
    Reuse,
    Discard,
}

/// An answered HEAD, and the data node that has sent it.
struct Head {
    /// The record as it was before the HEAD.
    record: Arc<ObjectRecord>,
    node: NodeId,
    seen: Seen,
}

impl Head {
    /// Adds the condition of the commit after [`NextStep::Upload`]: the ETag of an earlier version, if there is one.
    fn replacing(&self, target: v1::UploadTarget) -> v1::UploadTarget {
        let replaces = self.seen.object.as_ref().map(|found| found.etag.clone()).unwrap_or_default();
        v1::UploadTarget { replaces, replaced_version: self.checksummed_version(), ..target }
    }

    /// The version of the object that was found, if it may have page checksums.
    fn checksummed_version(&self) -> Option<v1::Version> {
        let found = self.seen.object.as_ref().filter(|found| found.length > PAGE_PAYLOAD_BYTES)?;
        found.uploaded_as.map(|(version, _)| version.into())
    }
}

impl<I: AttemptIo> Attempt<'_, I> {
    pub(super) async fn run(&self, start: &Start) -> Outcome {
        let result = self.reconcile().await;
        self.io.clear_progress();
        let outcome = match result {
            Ok(()) => Ok(Outcome::Done),
            Err(Stop::Failed(failure)) => self.postpone(failure, start).await,
            Err(stop) => Err(stop),
        };
        outcome.unwrap_or_else(|_| Outcome::Dropped { hold: RETRY.delay(start.retries) })
    }

    /// Records the upload if a HEAD finds the object, and changes nothing in the origin.
    pub(super) async fn concludes_if_uploaded(&self) -> bool {
        let Ok(head) = self.head().await else { return false };
        let NextStep::Propose(command) = head.record.judge(&head.seen, &self.rules) else { return false };
        matches!(command, ObjectCommand::EndUpload { end: UploadEnd::Uploaded { .. }, .. })
            && self.conclude(command).await.is_ok()
    }

    /// Alternates HEADs and changes until the record needs no further step. If the origin has lost the staged parts,
    /// they are staged again once.
    async fn reconcile(&self) -> Result<(), Stop> {
        let mut phase = self.start_single().await?;
        let mut may_restart = true;
        while !matches!(phase, Phase::Uploaded) {
            let head = self.head().await?;
            phase = match (head.record.judge(&head.seen, &self.rules), phase) {
                (NextStep::Propose(command), _) => return self.conclude(command).await,
                (NextStep::Upload, Phase::Started) => match self.single_layout(&head.record) {
                    Some(layout) => self.put_after(&head, layout).await?,
                    None => self.stage(&head, EarlierParts::Reuse).await?,
                },
                (NextStep::Upload, Phase::NeedsParts) => self.stage(&head, EarlierParts::Discard).await?,
                (_, Phase::Uploaded) => unreachable!("the loop has ended"),
                (NextStep::Upload, Phase::Staged { target, parts }) => self.commit(&head, *target, parts).await?,
                (NextStep::Upload, Phase::Tried(failure)) if may_restart && lacks_parts(&failure) => {
                    may_restart = false;
                    self.stage(&head, EarlierParts::Discard).await?
                }
                (NextStep::Upload, Phase::Tried(failure)) | (_, Phase::Deleted(failure)) => return Err(failure.into()),
                (NextStep::Delete, _) => self.delete(head).await?,
            };
        }
        Ok(())
    }

    /// Aborts the uploads that must no longer finish, including those of the key's earlier versions, and then sends a
    /// HEAD.
    async fn head(&self) -> Result<Head, Stop> {
        let record = self.record()?;
        if record.needs_abort() {
            self.io.abort(target(&record)).await?;
        }
        for (version, upload_id) in record.inherited_uploads() {
            let version = Some(version.into());
            let upload_id = upload_id.to_owned();
            self.io.abort(v1::UploadTarget { version, upload_id, ..target(&record) }).await?;
        }
        let sent_at = self.io.log_now().ok_or(Stop::Outdated)?;
        let (node, reply) = self.io.head().await?;
        let object = reply.object.map(|object| SeenObject {
            etag: object.etag,
            length: object.length,
            uploaded_as: object.version.and_then(|version| Some((version.try_into().ok()?, object.checksum))),
        });
        Ok(Head { record, node, seen: Seen { sent_at, origin_ms: reply.origin_ms, object } })
    }

    /// Begins or resumes an upload, and stages the parts that it lacks.
    async fn stage(&self, head: &Head, earlier: EarlierParts) -> Result<Phase, Stop> {
        let record = &head.record;
        let layout = record.manifest.as_ref().ok_or(Stop::Outdated)?.layout();
        let mut target = target(record);

        let resumed = if earlier == EarlierParts::Reuse && !target.upload_id.is_empty() {
            match self.io.begin(head.node, target.clone()).await {
                Ok(reply) => Some(reply.staged),
                Err(failure) if lacks_parts(&failure) => None,
                Err(failure) => return Err(failure.into()),
            }
        } else {
            None
        };
        let is_new = resumed.is_none();
        let staged = resumed.into_iter().flatten().filter(|part| part.number < layout.parts());
        let receipts: Receipts = staged.filter_map(|part| Some((part.number, checked(part).ok()?.receipt))).collect();

        // The pages are checked first, so that an upload which cannot finish is not begun in the origin.
        self.io.check_pages(layout, &receipts).await?;
        if is_new {
            // The shard keeps one upload ID, so no later delete could abort the replaced one.
            if !target.upload_id.is_empty() {
                self.io.abort(target.clone()).await?;
                target.upload_id.clear();
            }
            target.upload_id = self.io.begin(head.node, target.clone()).await?.upload_id;
        }

        // The shard learns the upload ID before any part is staged, so that a later leader can resume or abort it.
        if is_new || record.state() != Some(UploadState::Uploading) {
            self.record_begin(&target, is_new).await?;
        }

        match self.io.stage(layout, &target, receipts).await {
            Ok(Some(parts)) => Ok(Phase::Staged { target: Box::new(target), parts }),
            Ok(None) => Err(Stop::Outdated),
            // S3 also reports this after a late commit has landed, so a HEAD comes first.
            Err(failure) if lacks_parts(&failure) => Ok(Phase::Tried(failure)),
            Err(failure) => Err(failure.into()),
        }
    }

    async fn record_begin(&self, target: &v1::UploadTarget, is_new: bool) -> Result<(), Stop> {
        let command = ObjectCommand::BeginUpload { object: self.id.clone(), upload_id: target.upload_id.clone() };
        let Err(refusal) = self.io.propose(command).await.ok_or(Stop::Outdated)? else { return Ok(()) };
        if is_new && let Err(OriginError { why, .. }) = self.io.abort(target.clone()).await {
            tracing::debug!(shard = self.shard.0, why, "unused upload not aborted");
        }
        Err(refused(&refusal))
    }

    async fn commit(&self, head: &Head, target: v1::UploadTarget, parts: Vec<v1::StagedPart>) -> Result<Phase, Stop> {
        let request = OriginRequest::Commit { upload_id: target.upload_id.clone() };
        let not_after_ms = self.rules.not_after_ms(head.seen.origin_ms);
        // An object of one page needs no page checksums, and a data node of 0.5.0 reports none for a multipart object.
        let has_crcs = target.length > PAGE_PAYLOAD_BYTES && parts.iter().all(|part| !part.page_crcs.is_empty());
        let page_crcs =
            if has_crcs { parts.iter().flat_map(|part| &part.page_crcs).copied().collect() } else { Vec::new() };
        let receipts = parts.into_iter().map(|part| part.receipt).collect();
        let message =
            v1::CommitUploadRequest { target: Some(head.replacing(target)), receipts, not_after_ms, page_crcs };
        let failure = self.under_lease(request, not_after_ms, || self.io.commit(head.node, message)).await?;
        Ok(Phase::Tried(failure.unwrap_or_else(|| without_effect("the origin does not have the committed object"))))
    }

    async fn delete(&self, head: Head) -> Result<Phase, Stop> {
        let version = head.checksummed_version();
        let SeenObject { etag, .. } = head.seen.object.ok_or(Stop::Outdated)?;
        let not_after_ms = self.rules.not_after_ms(head.seen.origin_ms);
        let namespace = self.id.namespace.0;
        let key = self.id.key.to_string().into();
        let message = v1::DeleteOriginRequest { namespace, key, etag, not_after_ms, version };
        let failure =
            self.under_lease(OriginRequest::Delete, not_after_ms, || self.io.delete(head.node, message)).await?;
        Ok(Phase::Deleted(failure.unwrap_or_else(|| without_effect("the origin still has the deleted object"))))
    }

    /// Sends one commit or delete under a request lease, and gives the lease back if the request cannot take effect
    /// later. Returns the request's failure, if any.
    async fn under_lease<F: Future<Output = ChangeResult>>(
        &self,
        request: OriginRequest,
        not_after_ms: u64,
        send: impl FnOnce() -> F,
    ) -> Result<Option<OriginError>, Stop> {
        let take = ObjectCommand::TakeLease { object: self.id.clone(), request, not_after_ms };
        let ObjectOutcome::Leased(lease) = self.propose(take).await? else { return Err(Stop::Outdated) };
        let result = send().await;
        if result.is_answered {
            self.propose(ObjectCommand::ReturnLease { object: self.id.clone(), lease }).await?;
        }
        Ok(result.failure)
    }

    async fn conclude(&self, command: ObjectCommand) -> Result<(), Stop> {
        let outcome = match &command {
            ObjectCommand::EndUpload { end: UploadEnd::Uploaded { .. }, .. } => Some("uploaded"),
            ObjectCommand::EndUpload { end: UploadEnd::Conflict(_), .. } => Some("conflict"),
            _ => None,
        };
        self.propose(command).await?;
        if let Some(outcome) = outcome {
            metrics::objects::attempted(self.shard, outcome, 1);
        }
        Ok(())
    }

    /// Delays the next attempt. A failure that the record already shows gets no log entry.
    async fn postpone(&self, failure: OriginError, start: &Start) -> Result<Outcome, Stop> {
        let record = self.record()?;
        // A denied delete stays a refusal, because the right to delete is often withheld on purpose.
        let failure = failure.excused_if(!record.is_abandoned() && self.io.is_origin_proven());
        let cause = failure.cause;
        let detail = Detail::new(&failure.why);
        tracing::debug!(shard = self.shard.0, version = %self.id.version, why = failure.why, "attempt failed");

        let object = self.id.clone();
        let after = cause.delay(record.failures.saturating_add(start.retries));
        let has_old_detail = record.detail != detail && start.retries >= RETRIES_PER_DETAIL;
        let (state, command) = if record.is_abandoned() {
            (record.state(), ObjectCommand::Defer { object, revision: None, after, detail })
        } else if cause.is_lasting() {
            metrics::objects::attempted(self.shard, "failed", 1);
            (Some(UploadState::Failed), ObjectCommand::EndUpload { object, end: UploadEnd::Failed { after, detail } })
        } else {
            metrics::objects::attempted(self.shard, "retried", 1);
            (Some(UploadState::Pending), ObjectCommand::EndUpload { object, end: UploadEnd::Pending { after, detail } })
        };

        if start.may_hold && record.failures > 0 && record.state() == state && !has_old_detail {
            return Ok(Outcome::Failed { failure, hold: Some(after) });
        }
        self.propose(command).await?;
        Ok(Outcome::Failed { failure, hold: None })
    }

    fn record(&self) -> Result<Arc<ObjectRecord>, Stop> {
        self.io.record().filter(|record| record.due_at.is_some()).ok_or(Stop::Outdated)
    }

    async fn propose(&self, command: ObjectCommand) -> Result<ObjectOutcome, Stop> {
        self.io.propose(command).await.ok_or(Stop::Outdated)?.map_err(|refusal| refused(&refusal))
    }
}

fn refused(refusal: &ObjectRefusal) -> Stop {
    match refusal {
        ObjectRefusal::Outdated { .. } | ObjectRefusal::Ended => Stop::Outdated,
        _ => OriginError::new(Cause::Origin(Kind::Refused), refusal.to_string()).into(),
    }
}

fn lacks_parts(failure: &OriginError) -> bool {
    failure.cause == Cause::Origin(Kind::PartsMissing)
}

fn without_effect(why: &str) -> OriginError {
    OriginError::new(Cause::Origin(Kind::Changed), why)
}

/// Describes an upload. For a tombstone, only the fields that an abort needs are set.
fn target(record: &ObjectRecord) -> v1::UploadTarget {
    let md5 = record.digests().and_then(|digests| digests.get(DigestKind::Md5));
    let manifest = record.manifest.as_ref();
    v1::UploadTarget {
        namespace: record.id.namespace.0,
        key: record.id.key.to_string().into(),
        version: Some(record.id.version.into()),
        length: manifest.map_or(0, |it| it.length),
        checksum: manifest.map_or(0, |it| it.checksum),
        content_type: manifest.map(|it| it.content_type.clone()).unwrap_or_default(),
        metadata: record.extras.metadata.clone().into(),
        upload_id: record.upload_id.clone(),
        replaces: String::new(),
        replaced_version: None,
        md5: md5.unwrap_or_default().to_vec().into(),
    }
}
