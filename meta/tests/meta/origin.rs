//! A fake of the data nodes' `Origins` service. It stores no bytes, and tests control its clock and its faults.
//! As an S3 store, it fails the check of conditional writes.

use parking_lot::Mutex;
use quarry_proto::{
    fakes::{Origins, Reply},
    v1::{self, change_reply::Outcome, origin_failure::Kind, origins_server::OriginsServer, stage_part_reply},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::sleep;
use tonic::{Request, Response, Status, service::Routes};

/// An origin that all fake data nodes share.
#[derive(Default)]
pub(crate) struct Store {
    pub(crate) now_ms: u64,
    pub(crate) objects: BTreeMap<Vec<u8>, v1::OriginObject>,
    /// The staged parts of each open upload.
    pub(crate) uploads: BTreeMap<String, BTreeSet<u32>>,
    pub(crate) begun: u32,
    /// The numbers of all parts that were staged, in order.
    pub(crate) staged: Vec<u32>,
    /// Whether the last call to stage a part was urgent.
    pub(crate) urgent: Option<bool>,
    pub(crate) heads: u32,
    /// Fails every HEAD, and every inspection of a folder.
    pub(crate) failure: Option<Kind>,
    /// Its identity as a folder. Without one, every call to inspect it fails.
    pub(crate) identity: Option<&'static str>,
    /// The check of conditional writes gets no answer while this is set.
    pub(crate) delays_checks: bool,
    /// Parts from this number on get backpressure.
    pub(crate) parts_allowed: Option<u32>,
    /// Commits get no answer, and land only through [`Store::commit`].
    pub(crate) delays_commits: bool,
    pub(crate) delayed: Vec<v1::CommitUploadRequest>,
}

impl Store {
    pub(crate) fn commit(&mut self, request: v1::CommitUploadRequest) {
        let v1::UploadTarget { key, version, length, checksum, content_type, .. } = request.target.unwrap();
        assert!(self.now_ms < request.not_after_ms && !self.objects.contains_key(&key[..]));
        let object =
            v1::OriginObject { etag: "tag".to_owned(), length, content_type, version, checksum, ..Default::default() };
        self.objects.insert(key.to_vec(), object);
    }
}

struct Gateway(Arc<Mutex<Store>>);

pub(crate) fn service(store: &Arc<Mutex<Store>>) -> Routes {
    Routes::new(OriginsServer::new(Gateway(Arc::clone(store))))
}

fn failure(kind: Kind) -> v1::OriginFailure {
    v1::OriginFailure { kind: kind.into(), why: format!("the origin says {}", kind.as_str_name()) }
}

fn part(number: u32) -> v1::StagedPart {
    v1::StagedPart { number, receipt: number.to_string(), page_crcs: Vec::new() }
}

fn change(outcome: Outcome, kind: Option<Kind>) -> Reply<v1::ChangeReply> {
    Ok(Response::new(v1::ChangeReply { outcome: outcome.into(), failure: kind.map(failure) }))
}

impl Origins for Gateway {
    async fn look(&self, request: Request<v1::LookRequest>) -> Reply<v1::LookReply> {
        let mut store = self.0.lock();
        store.heads += 1;
        let (failure, object) = (store.failure.map(failure), store.objects.get(&request.get_ref().key[..]).cloned());
        Ok(Response::new(v1::LookReply { failure, object, origin_ms: store.now_ms }))
    }

    async fn inspect_folders(&self, request: Request<v1::InspectFoldersRequest>) -> Reply<v1::InspectFoldersReply> {
        let store = self.0.lock();
        let identity = store.identity.ok_or_else(|| Status::unavailable("no inspection"))?.to_owned();
        let report =
            v1::inspect_folders_reply::Report { failure: store.failure.map(failure), identity, has_uploads: false };
        Ok(Response::new(v1::InspectFoldersReply { reports: vec![report; request.get_ref().folders.len()] }))
    }

    async fn check_create_once(&self, _: Request<v1::CheckCreateOnceRequest>) -> Reply<v1::CheckCreateOnceReply> {
        while self.0.lock().delays_checks {
            sleep(Duration::from_millis(20)).await;
        }
        Ok(Response::new(v1::CheckCreateOnceReply { failure: None, passed: false }))
    }

    /// Refuses single requests, so that every upload is staged.
    async fn put_origin(&self, _: Request<v1::PutOriginRequest>) -> Reply<v1::PutOriginReply> {
        let change = change(Outcome::Failed, Some(Kind::Unavailable))?.into_inner();
        Ok(Response::new(v1::PutOriginReply { change: Some(change), etag: String::new() }))
    }

    async fn begin_upload(&self, request: Request<v1::BeginUploadRequest>) -> Reply<v1::BeginUploadReply> {
        let (mut store, mut upload_id) = (self.0.lock(), request.into_inner().target.unwrap().upload_id);
        if upload_id.is_empty() {
            store.begun += 1;
            upload_id = store.begun.to_string();
            store.uploads.insert(upload_id.clone(), BTreeSet::new());
        }
        let parts = store.uploads.get(&upload_id);
        let failure = if parts.is_none() { Some(failure(Kind::PartsMissing)) } else { None };
        let staged = parts.into_iter().flatten().copied().map(part).collect();
        Ok(Response::new(v1::BeginUploadReply { failure, upload_id, staged }))
    }

    async fn stage_part(&self, request: Request<v1::StagePartRequest>) -> Reply<v1::StagePartReply> {
        let (store, v1::StagePartRequest { target, number, urgent, .. }) = (&mut *self.0.lock(), request.into_inner());
        store.urgent = Some(urgent);
        let outcome = match store.uploads.get_mut(&target.unwrap().upload_id) {
            None => stage_part_reply::Outcome::Failure(failure(Kind::PartsMissing)),
            Some(_) if store.parts_allowed.is_some_and(|it| number >= it) => {
                stage_part_reply::Outcome::RetryAfterMs(20)
            }
            Some(parts) => {
                parts.insert(number);
                store.staged.push(number);
                stage_part_reply::Outcome::Staged(part(number))
            }
        };
        Ok(Response::new(v1::StagePartReply { outcome: Some(outcome) }))
    }

    async fn commit_upload(&self, request: Request<v1::CommitUploadRequest>) -> Reply<v1::ChangeReply> {
        let (mut store, request) = (self.0.lock(), request.into_inner());
        let parts = store.uploads.get(&request.target.as_ref().unwrap().upload_id);
        if !parts.is_some_and(|parts| parts.iter().map(u32::to_string).eq(request.receipts.iter().cloned())) {
            return change(Outcome::Failed, Some(Kind::PartsMissing));
        }
        if store.delays_commits {
            store.delayed.push(request);
            return change(Outcome::Unanswered, Some(Kind::Unavailable));
        }
        store.commit(request);
        change(Outcome::Done, None)
    }

    async fn abort_upload(&self, request: Request<v1::AbortUploadRequest>) -> Reply<v1::AbortUploadReply> {
        self.0.lock().uploads.remove(&request.into_inner().target.unwrap().upload_id);
        Ok(Response::new(v1::AbortUploadReply::default()))
    }

    async fn delete_origin(&self, request: Request<v1::DeleteOriginRequest>) -> Reply<v1::ChangeReply> {
        self.0.lock().objects.remove(&request.get_ref().key[..]);
        change(Outcome::Done, None)
    }
}
