//! Connects the production attempt to the simulated shard and origin, in place of the data nodes. The uploader's
//! mutants add or change proposals here.

use super::{
    link::{Link, RequestError},
    origin::{Commit, LENGTH, Upload},
    pause, propose,
};
use crate::{client::Client, scenario::Mutant, world::World};
use quarry_meta::sim::{ChangeResult, OriginError, OriginIo, ShardIo, SingleUploadIo, StagedUploadIo};
use quarry_meta_state::{
    Shard,
    shard::objects::{ObjectCommand, ObjectId, ObjectRecord, ObjectResult, UploadEnd},
};
use quarry_proto::v1::{self, change_reply::Outcome, origin_failure::Kind};
use quarry_raft::sim;
use quarry_wire::{
    ids::{NodeId, ShardId},
    object::Layout,
    units::LogTime,
};
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

/// These replace the production delays after a failure, which would outlast the faults of a run.
const RETRY: Duration = Duration::from_millis(200);
const RETRY_AFTER_REFUSAL: Duration = Duration::from_secs(2);
/// Requests do not depend on the node that sends them.
const NODE: NodeId = NodeId(11);

/// The environment of one attempt.
pub(super) struct SimIo {
    world: Rc<World>,
    link: Link,
    shard: ShardId,
    id: ObjectId,
    /// The record and the log time at the last read.
    last_read: RefCell<Option<(Arc<ObjectRecord>, LogTime)>>,
    is_deposed: Cell<bool>,
}

impl SimIo {
    pub(super) fn new(world: &Rc<World>, link: &Link, shard: ShardId, id: ObjectId) -> Self {
        Self {
            world: Rc::clone(world),
            link: link.clone(),
            shard,
            id,
            last_read: None.into(),
            is_deposed: false.into(),
        }
    }

    /// Freezes the attempt's view of the shard, as on a replica that is cut off.
    pub(super) fn depose(&self) {
        self.is_deposed.set(true);
    }

    fn read<R>(&self, read: impl FnOnce(&Shard) -> Option<R>) -> Option<R> {
        self.world.leading(self.shard)?.read_shard(self.shard, read)
    }

    /// The contents of the only page.
    fn page(&self) -> Result<u32, OriginError> {
        let page = self.read(|state| state.locate_pages(&self.id, 0..1, &BTreeSet::new()).next().flatten());
        Ok(page.ok_or(RequestError::Unanswered)?.content.payload_crc)
    }

    fn upload(&self, target: &v1::UploadTarget) -> Upload {
        let version = target.version.clone().and_then(|it| it.try_into().ok()).expect("an upload names its version");
        let (id, replaces) = (target.upload_id.clone(), Some(target.replaces.clone()).filter(|it| !it.is_empty()));
        Upload { object: ObjectId { version, ..self.id.clone() }, checksum: target.checksum, id, replaces }
    }

    /// States an upload that no HEAD has confirmed. Only mutants do this.
    async fn claim_uploaded(&self) {
        let end = UploadEnd::Uploaded { etag: String::new() };
        self.propose(ObjectCommand::EndUpload { object: self.id.clone(), end }).await;
    }

    async fn committed(&self, result: Result<Commit, RequestError>) -> ChangeResult {
        match result {
            Ok(Commit::Created) => reply(Outcome::Done, None),
            Ok(Commit::Exists) => {
                if self.is(Mutant::TrustAny409) {
                    self.claim_uploaded().await;
                }
                reply(Outcome::ConditionFailed, None)
            }
            Ok(Commit::PartsMissing) => reply(Outcome::Failed, Some(Kind::PartsMissing)),
            Ok(Commit::TooLate) => reply(Outcome::Failed, Some(Kind::Unavailable)),
            Err(error) => error.into(),
        }
    }

    async fn stall(&self) {
        if self.link.injects("paused uploader", 25) {
            pause(200, 3_500).await;
        }
    }

    fn is(&self, mutant: Mutant) -> bool {
        self.world.mutant() == Some(mutant)
    }
}

impl ShardIo for SimIo {
    fn record(&self) -> Option<Arc<ObjectRecord>> {
        if !self.is_deposed.get() {
            self.last_read.replace(self.read(|state| Some((state.upload_record(&self.id)?.clone(), state.log_time()))));
        }
        self.last_read.borrow().as_ref().map(|(record, _)| Arc::clone(record))
    }

    fn log_now(&self) -> Option<LogTime> {
        self.last_read.borrow().as_ref().map(|(_, at)| *at)
    }

    /// The process may be paused before and after a proposal.
    async fn propose(&self, mut command: ObjectCommand) -> Option<ObjectResult> {
        let is_tombstone = self.last_read.borrow().as_ref().is_some_and(|(record, _)| record.manifest.is_none());
        match &mut command {
            ObjectCommand::Defer { revision: Some(revision), .. } if is_tombstone && self.is(Mutant::NoTombstone) => {
                command = ObjectCommand::Settle { object: self.id.clone(), revision: *revision };
            }
            ObjectCommand::WaitOut { after, .. } if self.is(Mutant::NoWaitOut) => *after = Duration::ZERO,
            ObjectCommand::WaitOut { after, .. } if !after.is_zero() => {
                self.world.checks.count("waited for an earlier version")
            }
            ObjectCommand::Defer { revision: Some(_), .. } => self.world.checks.count("waited for a lease"),
            ObjectCommand::Defer { after, .. }
            | ObjectCommand::EndUpload { end: UploadEnd::Pending { after, .. }, .. } => *after = RETRY,
            ObjectCommand::EndUpload { end: UploadEnd::Failed { after, .. }, .. } => *after = RETRY_AFTER_REFUSAL,
            _ => {}
        }
        self.stall().await;
        let outcome = propose(&mut Client::internal(&self.world), self.shard, command).await;
        self.stall().await;
        outcome
    }
}

impl OriginIo for SimIo {
    async fn head(&self) -> Result<(NodeId, v1::LookReply), OriginError> {
        let (origin_ms, blob) = match self.link.read(|origin| origin.head(&self.id.key)).await {
            Err(RequestError::Unmounted) if self.is(Mutant::UnverifiedFolder) => {
                (self.link.origin().head(&self.id.key).0, None)
            }
            reply => reply?,
        };
        let object = blob.map(|blob| v1::OriginObject {
            etag: blob.etag,
            length: LENGTH,
            version: blob.uploaded_as.map(|(version, _)| version.into()),
            checksum: blob.uploaded_as.map_or(0, |(_, checksum)| checksum),
            ..Default::default()
        });
        Ok((NODE, v1::LookReply { object, origin_ms, ..Default::default() }))
    }

    async fn abort(&self, target: v1::UploadTarget) -> Result<(), OriginError> {
        let upload = self.upload(&target);
        Ok(self.link.write(move |origin| origin.abort(&upload)).await?)
    }

    async fn delete(&self, _: NodeId, message: v1::DeleteOriginRequest) -> ChangeResult {
        let key = self.id.key.clone();
        let v1::DeleteOriginRequest { etag, not_after_ms, .. } = message;
        let result = self.link.write(move |origin| origin.delete(&key, &etag, not_after_ms)).await;
        result.map_or_else(Into::into, |()| reply(Outcome::Done, None))
    }
}

impl StagedUploadIo for SimIo {
    async fn begin(&self, _: NodeId, target: v1::UploadTarget) -> Result<v1::BeginUploadReply, OriginError> {
        let upload = self.upload(&target);
        if upload.id.is_empty() {
            let upload_id = self.link.write(move |origin| origin.begin(&upload.object)).await?;
            return Ok(v1::BeginUploadReply { failure: None, upload_id, staged: Vec::new() });
        }
        let is_stale = self.link.injects("stale list", 100);
        let is_staged = self.link.read(|origin| origin.is_staged(&upload, is_stale)).await?;
        let is_staged = is_staged.ok_or_else(|| failure(Kind::PartsMissing))?;
        let staged = if is_staged { vec![v1::StagedPart::default()] } else { Vec::new() };
        Ok(v1::BeginUploadReply { failure: None, upload_id: upload.id, staged })
    }

    async fn check_pages(&self, _: Layout, receipts: &BTreeMap<u32, String>) -> Result<(), OriginError> {
        if receipts.is_empty() { self.page().map(drop) } else { Ok(()) }
    }

    async fn stage(
        &self,
        _: Layout,
        target: &v1::UploadTarget,
        receipts: BTreeMap<u32, String>,
    ) -> Result<Option<Vec<v1::StagedPart>>, OriginError> {
        if receipts.is_empty() {
            let upload = self.upload(target);
            let bytes = self.page()?;
            if self.link.injects("cut short", 50) {
                return Err(RequestError::Unanswered.into());
            }
            self.link.write(move |origin| origin.stage(&upload, bytes)).await?;
        }
        Ok(Some(vec![v1::StagedPart::default()]))
    }

    fn clear_progress(&self) {}

    async fn commit(&self, _: NodeId, message: v1::CommitUploadRequest) -> ChangeResult {
        let upload = self.upload(&message.target.expect("a commit names its upload"));
        if self.is(Mutant::UnpinAtCommit) {
            self.claim_uploaded().await;
            self.propose(ObjectCommand::Evict(vec![self.id.clone()])).await;
        }
        self.committed(self.link.write(move |origin| origin.commit(&upload, message.not_after_ms)).await).await
    }
}

impl SingleUploadIo for SimIo {
    type Permit = ();

    /// Each attempt draws its path, so both meet in one life of a key. The mutants change uploads in parts.
    fn allows_single(&self) -> bool {
        self.world.mutant().is_none() && sim::chance(300)
    }

    fn recent_contact(&self, _: Layout) -> Option<(NodeId, u64)> {
        Some((NODE, self.link.origin().head(&self.id.key).0))
    }

    async fn acquire_permit(&self, _: NodeId, _: Layout) -> Result<(), OriginError> {
        self.page().map(drop)
    }

    async fn put(&self, _: NodeId, _: Layout, commit: v1::CommitUploadRequest) -> ChangeResult {
        let upload = self.upload(&commit.target.expect("a put names its upload"));
        let bytes = match self.page() {
            Ok(bytes) if !self.link.injects("unavailable data node", 100) => bytes,
            _ => return reply(Outcome::Failed, Some(Kind::Unavailable)),
        };
        match self.link.write(move |origin| origin.put(&upload, bytes, commit.not_after_ms)).await {
            Ok((Commit::Created, etag)) => {
                let change = Some(v1::ChangeReply { outcome: Outcome::Done.into(), failure: None });
                v1::PutOriginReply { change, etag }.into()
            }
            other => self.committed(other.map(|(commit, _)| commit)).await,
        }
    }
}

impl From<RequestError> for OriginError {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::Denied => failure(Kind::Denied).into(),
            RequestError::Unmounted | RequestError::Unanswered => failure(Kind::Unavailable).into(),
        }
    }
}

impl From<RequestError> for ChangeResult {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::Denied => reply(Outcome::Failed, Some(Kind::Denied)),
            RequestError::Unmounted => reply(Outcome::Failed, Some(Kind::Unavailable)),
            RequestError::Unanswered => reply(Outcome::Unanswered, Some(Kind::Unavailable)),
        }
    }
}

fn failure(kind: Kind) -> v1::OriginFailure {
    v1::OriginFailure { kind: kind.into(), why: format!("{kind:?}") }
}

fn reply(outcome: Outcome, kind: Option<Kind>) -> ChangeResult {
    v1::ChangeReply { outcome: outcome.into(), failure: kind.map(failure) }.into()
}
