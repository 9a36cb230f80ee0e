//! A shard's record of a published object, kept until its tombstone ends.

use super::{Detail, Extras, Keeps, Leases, ObjectId, Stated};
use quarry_wire::{
    object::{Layout, PageMap, UploadState},
    units::LogTime,
};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The manifest or tombstone of an object, and the leader's work for it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ObjectRecord {
    /// The key and its version.
    pub id: ObjectId,
    /// `None` for a tombstone.
    pub manifest: Option<Manifest>,
    /// Rises with every change of the record.
    pub revision: u64,
    /// When it was published, first persisted, uploaded, abandoned or deleted, whichever came last. From state
    /// version 10, an object that wants an upload keeps the time of the unuploaded versions that it replaced.
    pub since: LogTime,
    /// When the leader should next contact the origin about it. `None` if there is nothing to do.
    pub due_at: Option<LogTime>,
    /// Failed attempts since `since`, for the leader's backoff.
    pub failures: u32,
    /// The last error of its upload or deletion.
    pub detail: Detail,
    /// The ID of an upload that may still be open in the origin; empty if there is none.
    pub upload_id: String,
    /// Whether the origin may hold the object, so that a delete must leave a tombstone.
    pub(super) exposed: bool,
    pub(super) leases: Leases,
    /// Snapshots store this field separately, and only from version 9.
    #[serde(skip)]
    pub extras: Extras,
    /// `None` for a tombstone. Snapshots store this field separately, and only from version 10.
    #[serde(skip)]
    pub stated: Option<Arc<Stated>>,
    /// Snapshots store this field separately, and only from version 11.
    #[serde(skip)]
    pub(super) keeps: Keeps,
}

/// A published object.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Manifest {
    /// Its length in bytes.
    pub length: u64,
    /// The CRC-32C of its bytes.
    pub checksum: u32,
    /// Empty if it has none.
    pub content_type: String,
    /// The number of copies of each page.
    pub copies: u8,
    /// How far it is on its way to the origin.
    pub state: UploadState,
    /// Whether the catalog lists its pages. It lists all or none.
    pub has_pages: bool,
    /// When its pages are freed. This is in the past only while it is kept or its upload is due, and `None` once they are gone.
    pub hold_end: Option<LogTime>,
    /// Its ETag in the origin; empty until it is uploaded.
    pub etag: String,
    /// The bytes that its pages count against the quota.
    pub quota_bytes: u64,
}

impl Manifest {
    /// Its pages and parts.
    #[must_use]
    pub const fn layout(&self) -> Layout {
        Layout::new(self.length).expect("the publish checked the length")
    }
}

impl ObjectRecord {
    /// The object's state; `None` for a tombstone.
    #[must_use]
    pub fn state(&self) -> Option<UploadState> {
        self.manifest.as_ref().map(|manifest| manifest.state)
    }

    /// Whether it is pending, uploading or failed.
    #[must_use]
    pub fn wants_upload(&self) -> bool {
        matches!(self.state(), Some(UploadState::Pending | UploadState::Uploading | UploadState::Failed))
    }

    /// Whether it is a tombstone, in conflict or expired. The leader then only checks what earlier uploads left.
    #[must_use]
    pub fn is_abandoned(&self) -> bool {
        matches!(self.state(), None | Some(UploadState::Conflict | UploadState::Expired))
    }

    /// Whether the leader must abort the upload `upload_id` before it sends a HEAD to the origin.
    #[must_use]
    pub fn needs_abort(&self) -> bool {
        self.is_abandoned() && !self.upload_id.is_empty()
    }

    /// Whether the catalog lists its pages.
    #[must_use]
    pub fn has_pages(&self) -> bool {
        self.manifest.as_ref().is_some_and(|manifest| manifest.has_pages)
    }

    /// Its pages in the cluster; `None` for a tombstone.
    #[must_use]
    pub fn page_map(&self) -> Option<PageMap> {
        let layout = self.manifest.as_ref()?.layout();
        Some(self.extras.parts.clone().map_or_else(|| layout.into(), Into::into))
    }

    /// Whether its pages count against the journals' share for unuploaded pages.
    pub(super) fn awaits_upload(&self) -> bool {
        self.wants_upload() || self.state() == Some(UploadState::Manual)
    }

    /// Forgets the attempts so far.
    pub(super) fn restart(&mut self, now: LogTime) {
        self.since = now;
        self.due_at = None;
        self.failures = 0;
        self.detail = Detail::default();
    }

    /// Ends any backoff. A record that is due already keeps its place in the queue.
    pub(super) fn make_due(&mut self, now: LogTime) {
        self.due_at = Some(self.due_at.map_or(now, |due_at| due_at.min(now)));
    }

    pub(super) const fn manifest_mut(&mut self) -> &mut Manifest {
        self.manifest.as_mut().expect("the caller checked the state")
    }
}
