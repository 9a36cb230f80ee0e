//! Sessions: a put owns its pages from its open until it publishes, aborts or expires.
//!
//! A key can have several sessions, so a dead writer never blocks its successor. The first to publish wins, unless
//! a later one may overwrite.
//!
//! A multipart object has a [`PartTable`], which lists the page numbers of each part. Those begin at
//! [`PART_PAGES_START`]. The pages of any other object are numbered from 0.

use super::{
    Detail, ExtraTerms, Extras, Keeps, Leases, Manifest, ObjectId, ObjectOutcome, ObjectRecord, ObjectRefusal,
    ObjectResult, ObjectTerms, PartExtras, Stated,
    multipart::{Attempts, MULTIPARTS_MAX},
};
use crate::{
    Feature,
    ordered::{Map, Set},
    requests::{RequestId, RequestRefusal},
    shard::{
        CommitEntry, CommitRefusal, Shard, ValueKey,
        durable::{PutId, Terms, Value},
        metadata::Ledger,
        namespace_totals::NamespaceTotals,
    },
};
use quarry_wire::{
    grant::Grant,
    ids::NamespaceId,
    key::Key,
    object::{
        Checksum, Layout, MULTIPART_TTL, OBJECT_BYTES_MAX, PART_PAGES_START, PageKey, PageMap, PartPages, PartTable,
        SESSION_TTL, UploadMode, UploadState,
    },
    units::LogTime,
    version::Version,
};
use serde::{Deserialize, Serialize};
use std::{sync::Arc, time::Duration};

const LARGEST: Layout = Layout::new(OBJECT_BYTES_MAX).expect("the limit is a valid length");

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Session {
    pub(super) id: ObjectId,
    pub(super) terms: ObjectTerms,
    pub(super) end: LogTime,
    /// Snapshots store this field separately, and only from version 9.
    #[serde(skip)]
    pub(super) extra: ExtraTerms,
    /// Stored like `extra`. Only a multipart upload has any.
    #[serde(skip)]
    pub(super) attempts: Attempts,
    /// The extras of the recorded parts that have any. Snapshots store this field separately, from version 10.
    #[serde(skip)]
    pub(super) part_extras: Map<u32, PartExtras>,
    /// The table and digest of a completion. Set only while that command is applied.
    #[serde(skip)]
    pub(super) chosen: Option<(Arc<PartTable>, [u8; 32])>,
}

impl Session {
    pub(super) fn awaits_upload(&self) -> bool {
        self.terms.upload != UploadMode::Never
    }

    pub(super) fn extras_of(&self, part: u32) -> PartExtras {
        self.part_extras.get(&part).cloned().unwrap_or_default()
    }
}

const fn ttl(extra: &ExtraTerms) -> Duration {
    if extra.multipart { MULTIPART_TTL } else { SESSION_TTL }
}

fn listed(id: &ObjectId) -> (NamespaceId, Key, Version) {
    (id.namespace, id.key.clone().into(), id.version)
}

/// The open sessions. Snapshots omit the indexes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(from = "Vec<Session>", into = "Vec<Session>")]
pub(super) struct Sessions {
    by_put: Map<PutId, Session>,
    ends: Set<(LogTime, PutId)>,
    pub(super) multiparts: Map<(NamespaceId, Key, Version), PutId>,
    pub(super) ledger: Ledger,
    uploads: UploadTotals,
}

/// The open multipart uploads, and the length of their recorded parts.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(in crate::shard) struct UploadTotals {
    pub(in crate::shard) count: NamespaceTotals,
    pub(in crate::shard) bytes: NamespaceTotals,
}

impl UploadTotals {
    fn add(&mut self, session: &Session) {
        self.count.add(session.id.namespace, session.extra.multipart.into());
        self.bytes.add(session.id.namespace, session.attempts.length);
    }

    fn subtract(&mut self, session: &Session) {
        self.count.subtract(session.id.namespace, session.extra.multipart.into());
        self.bytes.subtract(session.id.namespace, session.attempts.length);
    }
}

impl Sessions {
    pub(super) const fn by_put(&self) -> &Map<PutId, Session> {
        &self.by_put
    }

    pub(super) fn get(&self, id: &ObjectId) -> Option<&Session> {
        self.by_put.get(&id.put()).filter(|session| session.id == *id)
    }

    pub(super) fn next_end(&self) -> Option<&Session> {
        self.ends.first().map(|(_, put)| &self.by_put[put])
    }

    pub(super) fn insert(&mut self, session: Session) {
        let put = session.id.put();
        let end = session.end;
        if session.extra.multipart {
            self.multiparts.insert(listed(&session.id), put);
        }
        self.uploads.add(&session);
        self.ledger.add(put.namespace, session.usage());
        if let Some(old) = self.by_put.insert(put, session) {
            self.ledger.subtract(put.namespace, old.usage());
            self.uploads.subtract(&old);
            self.ends.remove(&(old.end, put));
        }
        self.ends.insert((end, put));
    }

    fn remove(&mut self, id: &ObjectId) -> Option<Session> {
        let put = id.put();
        let end = self.get(id)?.end;
        self.ends.remove(&(end, put));
        self.multiparts.remove(&listed(id));
        self.uploads.subtract(&self.by_put[&put]);
        let session = self.by_put.remove(&put)?;
        self.ledger.subtract(put.namespace, session.usage());
        Some(session)
    }
}

impl From<Vec<Session>> for Sessions {
    fn from(list: Vec<Session>) -> Self {
        let mut sessions = Self::default();
        for session in list {
            sessions.insert(session);
        }
        sessions
    }
}

impl From<Sessions> for Vec<Session> {
    fn from(sessions: Sessions) -> Self {
        sessions.by_put.values().cloned().collect()
    }
}

impl Shard {
    pub(in crate::shard) const fn upload_totals(&self) -> &UploadTotals {
        &self.objects.sessions.uploads
    }

    pub(super) fn open_session(
        &mut self,
        request: RequestId,
        id: ObjectId,
        terms: ObjectTerms,
        extra: ExtraTerms,
    ) -> ObjectResult {
        match self.objects.requests.lookup(self.now, self.settings.outcome_kept, request)? {
            Some(ObjectOutcome::Done) => return Ok(ObjectOutcome::Done),
            Some(_) => return Err(RequestRefusal::Taken.into()),
            None => {}
        }
        self.admit_object(id.namespace, &id.key)?;
        self.namespace(id.namespace).ok_or(ObjectRefusal::UnknownNamespace(id.namespace))?;
        self.admit_put(&id, terms.upload, extra.overwrite)?;
        let put = id.put();
        let is_taken = self.objects.sessions.by_put.get(&put).is_some_and(|other| other.id != id);
        if is_taken || self.objects.has_owner(&put) {
            return Err(ObjectRefusal::VersionTaken);
        }
        match self.objects.sessions.get(&id) {
            Some(open) if open.extra.multipart != extra.multipart => return Err(ObjectRefusal::VersionTaken),
            // A late duplicate must not hand out the upload's page numbers again.
            Some(_) if extra.multipart => return Ok(ObjectOutcome::Done),
            None if extra.multipart && self.objects.sessions.multiparts.len() >= MULTIPARTS_MAX => {
                return Err(ObjectRefusal::TooManyMultiparts);
            }
            Some(_) | None => {}
        }
        let end = self.now.after(ttl(&extra));
        let session =
            Session { id, terms, end, extra, attempts: Attempts::default(), part_extras: Map::new(), chosen: None };
        self.durable.catalog.set_unuploaded(put, session.awaits_upload());
        self.objects.sessions.insert(session);
        let length = self.objects.requests.record(request, &ObjectOutcome::Done);
        self.charge_outcome(put.namespace, request, length);
        Ok(ObjectOutcome::Done)
    }

    pub(super) fn renew_session(&mut self, id: &ObjectId) -> Result<(), ObjectRefusal> {
        let session = self.objects.sessions.get(id).ok_or(ObjectRefusal::Ended)?.clone();
        self.objects.sessions.insert(Session { end: self.now.after(ttl(&session.extra)), ..session });
        Ok(())
    }

    pub(super) fn end_session(&mut self, id: &ObjectId) {
        if self.objects.sessions.remove(id).is_some() {
            self.free_pages(id.put());
        }
    }

    pub(super) fn expire_sessions(&mut self) {
        while let Some(id) = self.objects.sessions.next_end().filter(|it| it.end <= self.now).map(|it| it.id.clone()) {
            self.end_session(&id);
        }
    }

    /// Refuses a write to a namespace of objects unless it is a page of an open session. An ended session is a failed
    /// precondition. The other refusals are errors of the writer.
    pub(in crate::shard) fn admit_page(&self, grant: &Grant, entry: &CommitEntry) -> Result<(), CommitRefusal> {
        if !self.holds_objects(grant.namespace) {
            return Ok(());
        }
        let page = PageKey::parse(&entry.key).ok_or(CommitRefusal::Purpose)?;
        let is_of_part = page.number >= PART_PAGES_START && self.supports(Feature::Multipart);
        let room = LARGEST.page(if is_of_part { 0 } else { page.number });
        // A page must have no TTL of its own, because only its session or manifest may free it.
        let is_unheld = self.write_terms(grant.id.sequence).is_some_and(|terms| terms.hold.is_none());
        if !is_unheld || !(1..=room.end - room.start).contains(&entry.payload_bytes) {
            return Err(CommitRefusal::Purpose);
        }
        let session = self.objects.sessions.by_put.get(&PutId::of_page(grant.namespace, &page));
        if session.is_some_and(|it| it.extra.multipart != is_of_part) {
            return Err(CommitRefusal::Purpose);
        }
        let is_open = session.is_some_and(|it| !is_of_part || it.attempts.accepts(page.number));
        if is_open { Ok(()) } else { Err(CommitRefusal::CompareFailed { current: None }) }
    }

    /// Predicts whether a publish would be refused for its pages, so that the leader can answer without a log entry.
    ///
    /// # Errors
    /// `TooLarge`, `WrongPage`, `WrongChecksum` or `UnconfirmedPage`. Only the publish itself finds other refusals.
    pub fn check_publish(&self, id: &ObjectId, length: u64, checksum: u32) -> Result<(), ObjectRefusal> {
        let Some(session) = self.objects.sessions.get(id) else { return Ok(()) };
        if self.admit_publish(id).is_err() {
            return Ok(());
        }
        self.manifest_of(session, length, checksum).map(drop)
    }

    /// Checks the key for the session `id`. One that has ended replaces nothing.
    fn admit_publish(&self, id: &ObjectId) -> Result<(), ObjectRefusal> {
        let upload = self.session_terms(id).map_or(UploadMode::Never, |terms| terms.upload);
        self.admit_put(id, upload, self.session_overwrite(id))
    }

    /// Turns a session into a manifest. A retry returns that manifest, unless the object was deleted since.
    pub(super) fn publish_object(
        &mut self,
        id: &ObjectId,
        length: u64,
        checksum: u32,
        stated: Option<Arc<Stated>>,
    ) -> Result<Arc<ObjectRecord>, ObjectRefusal> {
        if let Some(own) = self.object_version(id) {
            return own.manifest.as_ref().map(|_| Arc::clone(own)).ok_or(ObjectRefusal::Ended);
        }
        if let Err(refusal) = self.admit_publish(id) {
            self.end_session(id);
            return Err(refusal);
        }
        let session = self.objects.sessions.get(id).ok_or(ObjectRefusal::Ended)?;
        if self.removal(id.namespace).is_some() {
            return Err(ObjectRefusal::Closing);
        }
        let manifest = self.manifest_of(session, length, checksum)?;
        let (parts, completion) = session.chosen.clone().unzip();
        let extras = Extras {
            parts,
            completion,
            metadata: session.extra.metadata.clone(),
            named: session.extra.named.clone(),
            inherited: None,
        };
        let overwrite = session.extra.overwrite;
        self.objects.sessions.remove(id);
        let record = ObjectRecord {
            id: id.clone(),
            revision: 0,
            since: self.now,
            due_at: if manifest.state == UploadState::Pending { Some(self.now) } else { None },
            manifest: Some(manifest),
            failures: 0,
            detail: Detail::default(),
            upload_id: String::new(),
            exposed: false,
            leases: Leases::default(),
            extras,
            stated,
            keeps: Keeps::default(),
        };
        let record = self.succeed(record, overwrite);
        Ok(self.store(record))
    }

    /// Verifies a session's pages and returns its manifest.
    fn manifest_of(&self, session: &Session, length: u64, checksum: u32) -> Result<Manifest, ObjectRefusal> {
        let Session { id, terms, .. } = session;
        if !session.extra.named.is_complete() {
            return Err(ObjectRefusal::WrongNames);
        }
        let table = session.chosen.as_ref().map(|(table, _)| table);
        if session.extra.multipart && table.is_none() {
            return Err(ObjectRefusal::Ended);
        }
        let quota_bytes = self.verify_pages(id, length, checksum, table)?;
        let policy = Terms { copies: terms.copies, ..Terms::default() };
        let policy = policy.applied_to(self.namespaces[&id.namespace].policy);
        let pages = || (0..).zip(self.chosen_pages(id, table).map(|(_, page)| page));
        if let Some((number, _)) = pages().find(|(_, page)| page.is_lost() || page.wanted < policy.least) {
            return Err(ObjectRefusal::WrongPage(number));
        }
        if let Some((number, _)) = pages().find(|(_, page)| self.confirmed_copies(page) < policy.least.into()) {
            return Err(ObjectRefusal::UnconfirmedPage(number));
        }
        let state = match terms.upload {
            UploadMode::Auto => UploadState::Pending,
            UploadMode::Manual => UploadState::Manual,
            UploadMode::Never | _ => UploadState::Never,
        };
        Ok(Manifest {
            length,
            checksum,
            content_type: terms.content_type.clone(),
            copies: policy.copies,
            state,
            has_pages: true,
            hold_end: terms.hold.map(|hold| self.now.after(hold)),
            etag: String::new(),
            quota_bytes,
        })
    }

    /// Checks that the catalog has exactly the pages of this length and checksum. Returns their quota bytes.
    pub(super) fn verify_pages(
        &self,
        id: &ObjectId,
        length: u64,
        checksum: u32,
        table: Option<&Arc<PartTable>>,
    ) -> Result<u64, ObjectRefusal> {
        let whole = Layout::new(length).ok_or(ObjectRefusal::TooLarge(length))?;
        let layout = table.cloned().map_or_else(|| PageMap::from(whole), PageMap::from);
        let mut next = 0;
        let mut sum = Checksum::default();
        let mut quota_bytes = 0;
        for (ValueKey { key, .. }, page) in self.chosen_pages(id, table) {
            let number = PageKey::parse(key).map_or(next, |page| page.number);
            let bytes = layout.page(next);
            if number != layout.number(next)
                || bytes.is_empty()
                || page.content.payload_bytes != bytes.end - bytes.start
            {
                return Err(ObjectRefusal::WrongPage(if bytes.is_empty() { number } else { next }));
            }
            sum = sum.append(page.content.payload_crc, page.content.payload_bytes);
            quota_bytes += page.quota_bytes(key);
            next += 1;
        }
        if next < layout.pages() || layout.layout() != whole {
            return Err(ObjectRefusal::WrongPage(next));
        }
        if sum.0 == checksum { Ok(quota_bytes) } else { Err(ObjectRefusal::WrongChecksum { found: sum.0 }) }
    }

    /// The pages of the parts in `table` in the object's order, or all pages without a table.
    pub(super) fn chosen_pages(
        &self,
        id: &ObjectId,
        table: Option<&Arc<PartTable>>,
    ) -> impl Iterator<Item = (&ValueKey, &Value)> {
        let catalog = &self.durable.catalog;
        let put = id.put();
        let all = if table.is_none() { Some(catalog.pages_of(put)) } else { None };
        let parts = table.into_iter().flat_map(|table| table.parts()).filter_map(PartPages::numbers);
        all.into_iter().flatten().chain(parts.flat_map(move |numbers| catalog.pages_in(put, numbers)))
    }
}
