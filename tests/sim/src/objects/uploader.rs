//! The shard leader's work for objects: a thin driver around [`ObjectRecord::judge`].
//!
//! A deposed leader's attempts keep running beside those of its successor, and their proposals still arrive. That is
//! more than Raft allows, except when a leader is elected again.

use super::{
    OBJECTS,
    link::{Link, RequestError},
    origin::{Commit, Upload},
    pause, propose,
};
use crate::{client::Client, run::Mutant, world::World};
use quarry_meta_state::{
    Shard,
    shard::objects::{
        Detail, LeaseId, NextStep, ObjectCommand, ObjectId, ObjectOutcome, ObjectRecord, OriginRequest, OriginRules,
        Seen, UploadEnd,
    },
};
use quarry_raft::sim;
use quarry_wire::{
    ids::ShardId,
    units::{LogTime, millis},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    sync::Arc,
    time::Duration,
};
use tokio::task::{JoinHandle, spawn_local};

const RETRY: Duration = Duration::from_millis(200);
const RETRY_AFTER_REFUSAL: Duration = Duration::from_secs(2);

/// Starts an attempt for each due record, and sometimes evicts an object.
pub(super) async fn lead(world: Rc<World>, link: Link, shard: ShardId) {
    let mut running: BTreeMap<ObjectId, JoinHandle<()>> = BTreeMap::new();
    loop {
        pause(30, 90).await;
        running.retain(|_, attempt| !attempt.is_finished());
        if !running.is_empty() && link.injects("deposed uploader", 40) {
            running.clear();
        }
        let Some(state) = world.leading(shard).map(|meta| meta.read_shard(shard, Shard::clone)) else { continue };
        let is_due = |record: &&Arc<ObjectRecord>| record.due_at <= Some(LogTime(millis(sim::now())));
        for record in state.due_uploads(OBJECTS).take_while(is_due).chain(state.due_checks(OBJECTS).take_while(is_due))
        {
            running.entry(record.id.clone()).or_insert_with(|| {
                let rules = link.origin().rules;
                let (client, record, read_at) = (Client::internal(&world), Arc::clone(record), state.log_time());
                let (world, link) = (Rc::clone(&world), link.clone());
                spawn_local(Attempt { world, link, client, shard, rules, record, read_at }.run())
            });
        }
        let oldest = state.evictable_objects(OBJECTS).next().map(|record| record.id.clone());
        if oldest.is_some() && sim::chance(300) {
            propose(&mut Client::internal(&world), shard, ObjectCommand::Evict(Vec::from_iter(oldest))).await;
        }
    }
}

/// Why an attempt ends early.
enum Stop {
    Origin(RequestError),
    /// The shard refused a statement or did not answer.
    Shard,
}

impl From<RequestError> for Stop {
    fn from(failure: RequestError) -> Self {
        Self::Origin(failure)
    }
}

struct Attempt {
    world: Rc<World>,
    link: Link,
    client: Client,
    shard: ShardId,
    rules: OriginRules,
    /// The record as it was before the attempt's first request.
    record: Arc<ObjectRecord>,
    read_at: LogTime,
}

impl Attempt {
    async fn run(mut self) {
        let Err(Stop::Origin(failure)) = self.work().await else { return };
        let (object, detail) = (self.record.id.clone(), Detail::new(format!("{failure:?}")));
        let command = match failure {
            _ if self.record.is_abandoned() => ObjectCommand::Defer { object, revision: None, after: RETRY, detail },
            RequestError::Unanswered => {
                ObjectCommand::EndUpload { object, end: UploadEnd::Pending { after: RETRY, detail } }
            }
            RequestError::Denied => {
                ObjectCommand::EndUpload { object, end: UploadEnd::Failed { after: RETRY_AFTER_REFUSAL, detail } }
            }
        };
        let _ = self.propose(command).await;
    }

    async fn work(&mut self) -> Result<(), Stop> {
        if self.record.needs_abort() {
            let upload = self.upload(self.record.upload_id.clone());
            self.link.write(move |origin| origin.abort(&upload)).await?;
        }
        if self.head().await?.is_none() {
            return Ok(());
        }
        let upload = self.stage().await?;
        let Some(seen) = self.head().await? else { return Ok(()) };
        self.commit(upload, &seen).await?;
        // If the name is still free, the commit has not landed.
        self.head().await?.map_or(Ok(()), |_| Err(RequestError::Unanswered.into()))
    }

    /// Sends a HEAD to the origin and acts on the result. Returns the HEAD if the upload should go on.
    async fn head(&mut self) -> Result<Option<Seen>, Stop> {
        let (origin_ms, blob) = self.link.read(|origin| origin.head(&self.record.id.key)).await?;
        let seen = Seen { sent_at: self.read_at, origin_ms, object: blob.map(|blob| blob.seen()) };
        match self.record.judge(&seen, &self.rules) {
            NextStep::Upload => return Ok(Some(seen)),
            NextStep::Delete(request) => self.delete(request, seen).await?,
            NextStep::Propose(ObjectCommand::Defer { object, .. })
                if self.is(Mutant::NoTombstone) && self.record.manifest.is_none() =>
            {
                self.propose(ObjectCommand::Settle { object, revision: self.record.revision }).await?;
            }
            NextStep::Propose(command) => {
                if matches!(command, ObjectCommand::Defer { .. }) {
                    self.world.checks.count("waited for a lease");
                }
                self.propose(command).await?;
            }
        }
        Ok(None)
    }

    /// Resumes the upload or begins a new one, and stages its part.
    async fn stage(&mut self) -> Result<Upload, Stop> {
        let mut upload = self.upload(self.record.upload_id.clone());
        if !upload.id.is_empty() && self.list(&upload).await?.is_none() {
            upload.id.clear();
        }
        if upload.id.is_empty() {
            let object = upload.object.clone();
            upload.id = self.link.write(move |origin| origin.begin(&object)).await?;
        }
        self.propose(ObjectCommand::BeginUpload { object: upload.object.clone(), upload_id: upload.id.clone() })
            .await?;
        if self.list(&upload).await? == Some(true) {
            return Ok(upload);
        }
        let page = |state: &Shard| state.locate_pages(&upload.object, 0..1, &BTreeSet::new()).next().flatten();
        let page = self.world.leading(self.shard).and_then(|meta| meta.read_shard(self.shard, page));
        let bytes = page.ok_or(RequestError::Unanswered)?.content.payload_crc;
        if self.link.injects("cut short", 50) {
            return Err(RequestError::Unanswered.into());
        }
        let staged = upload.clone();
        self.link.write(move |origin| origin.stage(&staged, bytes)).await?;
        Ok(upload)
    }

    async fn list(&self, upload: &Upload) -> Result<Option<bool>, RequestError> {
        let stale = self.link.injects("stale list", 100);
        self.link.read(|origin| origin.is_staged(upload, stale)).await
    }

    async fn commit(&mut self, upload: Upload, seen: &Seen) -> Result<(), Stop> {
        let not_after_ms = self.rules.not_after_ms(seen.origin_ms);
        let lease = self.take_lease(OriginRequest::Commit { upload_id: upload.id.clone() }, not_after_ms).await?;
        if self.is(Mutant::UnpinAtCommit) {
            self.claim_uploaded().await?;
            self.propose(ObjectCommand::Evict(vec![self.record.id.clone()])).await?;
        }
        let reply = self.link.write(move |origin| origin.commit(&upload, not_after_ms)).await;
        if self.return_if_answered(lease, reply).await? == Commit::Exists && self.is(Mutant::TrustAny409) {
            self.claim_uploaded().await?;
        }
        Ok(())
    }

    /// The record stays due, so the next attempt sends another HEAD.
    async fn delete(&mut self, request: OriginRequest, seen: Seen) -> Result<(), Stop> {
        let (key, not_after_ms) = (self.record.id.key.clone(), self.rules.not_after_ms(seen.origin_ms));
        let found = seen.object.expect("a delete follows a HEAD that found the object");
        let lease = self.take_lease(request, not_after_ms).await?;
        let reply = self.link.write(move |origin| origin.delete(&key, &found, not_after_ms)).await;
        self.return_if_answered(lease, reply).await
    }

    async fn take_lease(&mut self, request: OriginRequest, not_after_ms: u64) -> Result<LeaseId, Stop> {
        match self.propose(ObjectCommand::TakeLease { object: self.record.id.clone(), request, not_after_ms }).await? {
            ObjectOutcome::Leased(lease) => Ok(lease),
            other => panic!("a lease was answered with {other:?}"),
        }
    }

    async fn return_if_answered<R>(&mut self, lease: LeaseId, reply: Result<R, RequestError>) -> Result<R, Stop> {
        if !matches!(reply, Err(RequestError::Unanswered)) {
            self.propose(ObjectCommand::ReturnLease { object: self.record.id.clone(), lease }).await?;
        }
        Ok(reply?)
    }

    /// States an upload that no HEAD has confirmed. Only mutants do this.
    async fn claim_uploaded(&mut self) -> Result<ObjectOutcome, Stop> {
        let end = UploadEnd::Uploaded { etag: String::new() };
        self.propose(ObjectCommand::EndUpload { object: self.record.id.clone(), end }).await
    }

    /// The process may be paused before and after a proposal.
    async fn propose(&mut self, command: ObjectCommand) -> Result<ObjectOutcome, Stop> {
        self.stall().await;
        let outcome = propose(&mut self.client, self.shard, command).await;
        self.stall().await;
        outcome.and_then(Result::ok).ok_or(Stop::Shard)
    }

    async fn stall(&self) {
        if self.link.injects("paused uploader", 25) {
            pause(200, 3_500).await;
        }
    }

    fn upload(&self, id: String) -> Upload {
        let checksum = self.record.manifest.as_ref().map_or(0, |manifest| manifest.checksum);
        Upload { object: self.record.id.clone(), checksum, id }
    }

    fn is(&self, mutant: Mutant) -> bool {
        self.world.mutant() == Some(mutant)
    }
}
