//! The states of an upload, and when an object loses its pages.
//!
//! ```text
//! never ──────────────────────────────── allow ───────────> manual
//! manual, failed, conflict with pages ── persist ─────────> pending
//! pending, failed ────────────────────── begin ───────────> uploading
//! pending, uploading, failed ─────────── end ─────────────> pending, failed, conflict or uploaded
//! conflict, expired ──────────────────── a HEAD finds it ─> uploaded
//! manual ─────────────────────────────── the hold ends ───> expired
//! uploaded ───────────────────────────── it has vanished ─> pending, or removed if it has no pages
//! ```
//! The end of a hold also frees the pages of an object that is uploaded or in conflict, and removes one that is never
//! uploaded. An object that hides an earlier version in the origin expires, and so does a marker that no retry can upload.
//!
//! A hold waits while the object's upload is due, and while a marker keeps it. Before state version 13, it waits for an
//! upload only while that of the object, or of a version that it replaced, is in progress.

use super::{Detail, LeaseId, ObjectId, ObjectRecord, ObjectRefusal, OriginRequest, UploadEnd};
use crate::{Feature, shard::Shard};
use quarry_wire::{
    object::{ORIGIN_TOKEN_BYTES_MAX, UploadState},
    units::LogTime,
};

impl Shard {
    pub(super) fn allow_upload(&mut self, id: &ObjectId) {
        if let Ok(mut record) = self.edit(id, |it| it.state() == Some(UploadState::Never)) {
            record.manifest_mut().state = UploadState::Manual;
            self.store(record);
        }
    }

    pub(super) fn persist(&mut self, id: &ObjectId) {
        let Ok(mut record) = self.edit(id, |it| it.manifest.is_some()) else { return };
        let has_pages = record.has_pages();
        match record.manifest_mut().state {
            UploadState::Manual | UploadState::Conflict if has_pages => record.enter(UploadState::Pending, self.now),
            UploadState::Pending | UploadState::Failed => record.manifest_mut().state = UploadState::Pending,
            UploadState::Conflict | UploadState::Expired => {}
            UploadState::Manual | UploadState::Uploading | UploadState::Uploaded | UploadState::Never | _ => return,
        }
        record.make_due(self.now);
        self.store(record);
    }

    pub(super) fn begin_upload(&mut self, id: &ObjectId, upload_id: String) -> Result<(), ObjectRefusal> {
        let mut record = self.edit(id, |it| it.wants_upload() && !it.has_unsettled())?;
        admit_token(&upload_id)?;
        if record.upload_id != upload_id {
            record.leases.replace_upload();
            record.upload_id = upload_id;
        }
        record.exposed = true;
        record.manifest_mut().state = UploadState::Uploading;
        record.make_due(self.now);
        self.store(record);
        Ok(())
    }

    pub(super) fn end_upload(&mut self, id: &ObjectId, end: UploadEnd) -> Result<(), ObjectRefusal> {
        if matches!(end, UploadEnd::Unrecoverable { .. }) {
            self.enter_version_11();
        }
        let is_found = matches!(end, UploadEnd::Uploaded { .. });
        let may_be_found = |it: &ObjectRecord| matches!(it.state(), Some(UploadState::Conflict | UploadState::Expired));
        let mut record = self.edit(id, |it| it.wants_upload() || is_found && may_be_found(it))?;
        let retry = |record: &mut ObjectRecord, state, after, detail| {
            record.manifest_mut().state = state;
            record.failures = record.failures.saturating_add(1);
            record.due_at = Some(self.now.after(after));
            record.detail = detail;
        };
        match end {
            UploadEnd::Uploaded { etag } => {
                admit_token(&etag)?;
                record.enter(UploadState::Uploaded, self.now);
                record.manifest_mut().etag = etag;
                record.exposed = true;
                record.extras.inherited = None;
                // While a commit is unanswered, a tombstone needs the ID for its abort.
                if record.leases.is_empty() {
                    record.upload_id = String::new();
                }
            }
            UploadEnd::Conflict(detail) => record.abandon(UploadState::Conflict, detail, self.now),
            UploadEnd::Pending { after, detail } => retry(&mut record, UploadState::Pending, after, detail),
            UploadEnd::Failed { after, detail } => {
                retry(&mut record, UploadState::Failed, after, detail);
                self.resume_keeping(&mut record);
            }
            UploadEnd::Unrecoverable { after, detail } => {
                retry(&mut record, UploadState::Failed, after, detail);
                record.stop_keeping();
            }
        }
        self.store(record);
        Ok(())
    }

    pub(super) fn record_vanished(&mut self, id: &ObjectId, revision: u64) -> Result<(), ObjectRefusal> {
        let mut record = self.edit(id, |it| it.state() == Some(UploadState::Uploaded) && it.revision == revision)?;
        if !record.has_pages() {
            self.remove_record(id);
            return Ok(());
        }
        record.enter(UploadState::Pending, self.now);
        record.manifest_mut().etag = String::new();
        record.make_due(self.now);
        self.store(record);
        Ok(())
    }

    /// Records a request lease, before the leader sends the request. The record's revision serves as its ID.
    pub(super) fn take_lease(
        &mut self,
        id: &ObjectId,
        request: &OriginRequest,
        not_after_ms: u64,
    ) -> Result<LeaseId, ObjectRefusal> {
        let mut record = self.edit(id, |it| match request {
            OriginRequest::Commit { upload_id } => {
                it.state() == Some(UploadState::Uploading) && it.upload_id == *upload_id
            }
            OriginRequest::Delete | OriginRequest::DeleteVersion => it.manifest.is_none(),
        })?;
        let lease = LeaseId(record.revision);
        record.leases.take(lease, request, not_after_ms);
        self.store(record);
        Ok(lease)
    }

    pub(super) fn return_lease(&mut self, id: &ObjectId, lease: LeaseId) -> Result<(), ObjectRefusal> {
        if self.upload_record(id).is_none() && self.return_inherited_lease(id, lease) {
            return Ok(());
        }
        let mut record = self.edit(id, |_| true)?;
        // The record may be waiting for just this request.
        if record.leases.give_back(lease) {
            record.due_at = record.due_at.map(|due_at| if record.is_abandoned() { self.now } else { due_at });
            self.store(record);
        }
        Ok(())
    }

    pub(super) fn evict_pages(&mut self, id: &ObjectId) {
        if let Ok(mut record) = self.edit(id, |it| it.state() == Some(UploadState::Uploaded) && it.has_pages()) {
            record.drop_pages();
            self.store(record);
        }
    }

    /// The first hold that can end. Keeps *Pinned until uploaded*.
    pub(super) fn next_object_hold_end(&self) -> Option<(LogTime, &ObjectRecord)> {
        self.objects.table.next_hold_end(!self.supports(Feature::DueUploadsStay))
    }

    /// Frees the pages of the objects whose TTL has ended. One that is never uploaded leaves no record, unless the
    /// origin may have an earlier version, which would then be readable again.
    pub(super) fn end_object_holds(&mut self) {
        while let Some((_, record)) = self.next_object_hold_end().filter(|(end, _)| *end <= self.now) {
            assert!(!record.is_kept(), "the index of holds omits kept objects");
            let mut record = record.clone();
            if self.replaced(&record.id).is_some() {
                self.extend_hold(record);
                continue;
            }
            let is_never = record.state() == Some(UploadState::Never);
            if is_never && !record.has_inheritance() {
                self.remove_record(&record.id);
                continue;
            }
            if is_never || record.awaits_upload() {
                let cause = match record.detail.as_str() {
                    "" => "the hold ended before an upload".to_owned(),
                    last => format!("the hold ended before an upload; the last attempt failed: {last}"),
                };
                record.abandon(UploadState::Expired, Detail::new(cause), self.now);
            }
            record.drop_pages();
            self.store(record);
        }
    }
}

impl ObjectRecord {
    /// Changes the state and forgets the attempts in the previous one.
    fn enter(&mut self, state: UploadState, now: LogTime) {
        self.manifest_mut().state = state;
        self.restart(now);
    }

    /// Gives up the upload. If one has begun, the leader must still abort it and check for a late commit.
    pub(super) fn abandon(&mut self, state: UploadState, detail: Detail, now: LogTime) {
        self.enter(state, now);
        self.due_at = if self.exposed { Some(now) } else { None };
        self.detail = detail;
    }

    pub(super) const fn drop_pages(&mut self) {
        let manifest = self.manifest_mut();
        manifest.has_pages = false;
        manifest.hold_end = None;
    }
}

const fn admit_token(token: &str) -> Result<(), ObjectRefusal> {
    if token.len() <= ORIGIN_TOKEN_BYTES_MAX { Ok(()) } else { Err(ObjectRefusal::LongToken(token.len() as u64)) }
}
