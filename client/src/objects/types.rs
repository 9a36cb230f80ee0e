//! The results of calls on objects.

use super::error::{ObjectError, OriginFailure};
use crate::error::{CallError, untrusted};
use quarry_proto::{convert, objects, refusal::Refusal, v1};
use quarry_wire::{
    ids::NodeId,
    object::{DigestKind, Digests, Metadata, Named, ObjectKey, UploadState},
    version::Version,
};
use std::time::{Duration, SystemTime};

/// The metadata of an object.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ObjectStat {
    /// The key.
    pub key: ObjectKey,
    /// The size in bytes.
    pub length: u64,
    /// The version; `None` unless Quarry wrote the object. A listing of the origin has no versions.
    pub version: Option<Version>,
    /// The CRC-32C of all its bytes; present together with `version`. Equal checksums do not prove equal bytes.
    pub checksum: Option<u32>,
    /// The digests that its writer stated; see [`ObjectWriter::finish_with`](crate::ObjectWriter::finish_with). They
    /// are left out unless the journals have the object, or the origin is seen to have it as it was uploaded. An object
    /// that only the origin knows has at most the MD5, and none in a listing.
    pub digests: Digests,
    /// The number of its parts, if the cluster has recorded that at the completion of a multipart upload.
    pub parts: Option<u32>,
    /// How far the upload is; `None` if only the origin knows the object.
    pub state: Option<UploadState>,
    /// The content type, if it has one.
    pub content_type: Option<String>,
    /// The user's pairs. A listing of the origin has none.
    pub metadata: Metadata,
    /// When its put began, by the writer's clock. If only the origin knows the object, this is the origin's time of its
    /// last change.
    pub modified: Option<SystemTime>,
    /// The origin's ETag, if the origin has the object.
    pub etag: Option<String>,
    /// The number of copies that repair maintains while `cached` is true; 0 if only the origin knows the object.
    pub copies: u8,
    /// Whether the journals hold its pages. Otherwise reads go to the origin.
    pub cached: bool,
    /// Whether the pages in the journals are those of a multipart upload.
    pub(crate) has_part_table: bool,
    /// Whether a listing of the origin shows it in an archive, from which it cannot be read.
    pub(crate) is_archived: bool,
    /// Whether it names other objects; see [`ObjectOptions::after`](crate::ObjectOptions::after).
    pub is_marker: bool,
    /// The first page that no journal holds any more, although `cached` is true. A listing omits this.
    pub lost_page: Option<u32>,
    /// The time until its hold ends, if it has one.
    pub hold_left: Option<Duration>,
    /// The progress of the upload in bytes.
    pub uploaded_bytes: u64,
    /// The last error of the upload, or empty.
    pub detail: String,
}

/// One page of a listing of objects.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct ObjectPage {
    /// The objects, sorted by key in byte order.
    pub entries: Vec<ObjectStat>,
    /// The `after` argument for the next page, or `None` on the last page.
    pub after: Option<ObjectKey>,
    /// The origin's objects in this page's range that Quarry cannot read. A copy of `entries` lacks them.
    pub left_out: Vec<LeftOut>,
}

/// One page of a listing by folder.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct FolderPage {
    /// The objects whose keys have no slash after the prefix, in byte order.
    pub entries: Vec<ObjectStat>,
    /// The other keys up to and including their first slash after the prefix, in byte order. No page repeats one.
    pub folders: Vec<String>,
    /// The `after` argument for the next page, or `None` on the last page.
    pub after: Option<ObjectKey>,
    /// As in [`ObjectPage`], without the names in `folders`.
    pub left_out: Vec<LeftOut>,
}

/// The result of a delete by prefix. It is complete if no result is an error and nothing is left out.
#[derive(Clone, Debug)]
#[non_exhaustive]
#[must_use]
pub struct PrefixDeletion {
    /// The result for each listed key, in byte order.
    pub results: Vec<(ObjectKey, Result<Deletion, ObjectError>)>,
    /// The origin's objects that Quarry can neither read nor delete.
    pub left_out: Vec<LeftOut>,
    /// The keys that stay because the prefix names a step of a run, and they belong to another step.
    pub spared: Vec<ObjectKey>,
}

/// An object of the origin that Quarry cannot read, usually because its name is no key.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct LeftOut {
    /// Its name. **It is not safe as a path**, and may have control characters.
    pub name: String,
    /// The reason.
    pub why: String,
}

/// The result of a delete.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Deletion {
    /// The object is gone from the cluster and from the origin. The key can be used again.
    Done,
    /// The object is gone from the cluster, which is still removing it from the origin. The origin has not refused.
    Pending,
    /// There was no such object.
    NotFound,
}

/// What one data node found when it tried an origin with its own credentials.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct OriginCheck {
    /// The data node.
    pub node: NodeId,
    /// The requests in order, up to the first failure.
    pub steps: Vec<OriginStep>,
    /// Why the node did not reply. `steps` is then empty.
    pub error: Option<CallError>,
}

/// One request of an [`OriginCheck`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct OriginStep {
    /// The kind of request, such as `list`.
    pub name: String,
    /// Why it failed, if it did.
    pub failure: Option<OriginFailure>,
    /// How long it took.
    pub duration: Duration,
}

impl OriginCheck {
    /// Whether the node replied and every step succeeded.
    #[must_use]
    pub fn is_ok(&self) -> bool {
        self.error.is_none() && self.steps.iter().all(|step| step.failure.is_none())
    }
}

/// What a shard keeps under a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Record {
    Object(ObjectStat),
    Tombstone { key: ObjectKey, version: Version, since: Duration, detail: String },
}

impl Record {
    pub(crate) fn decode(info: v1::ObjectInfo) -> Result<Self, CallError> {
        Self::validate(info).map_err(|error| untrusted(&error.to_string()))
    }

    fn validate(info: v1::ObjectInfo) -> Result<Self, Refusal> {
        let key = objects::record_key(&info.key)?;
        let version: Version = convert::required("version", info.version)?.try_into()?;
        if info.deleted {
            let since = Duration::from_millis(info.deleted_for_ms);
            return Ok(Self::Tombstone { key, version, since, detail: info.detail });
        }
        let state = objects::upload_state(info.state)?;
        let has_bytes = info.has_pages || state == UploadState::Uploaded;
        Ok(Self::Object(ObjectStat {
            key,
            length: objects::layout(info.length)?.length(),
            version: Some(version),
            checksum: Some(info.checksum),
            digests: if has_bytes { objects::digests(&info.digests)? } else { Digests::new() },
            parts: info.parts,
            state: Some(state),
            content_type: non_empty(info.content_type),
            metadata: objects::metadata(&info.metadata)?,
            modified: wall_time(version.clock.wall_ms()),
            etag: non_empty(info.etag),
            copies: u8::try_from(info.copies).unwrap_or(u8::MAX),
            cached: info.has_pages,
            has_part_table: info.has_part_table,
            is_archived: false,
            is_marker: info.is_marker,
            lost_page: info.lost_page,
            hold_left: info.hold_left_ms.map(Duration::from_millis),
            uploaded_bytes: info.uploaded_bytes,
            detail: info.detail,
        }))
    }

    /// `None` for a tombstone.
    pub(crate) fn into_object(self) -> Option<ObjectStat> {
        match self {
            Self::Object(stat) => Some(stat),
            Self::Tombstone { .. } => None,
        }
    }

    pub(crate) const fn key(&self) -> &ObjectKey {
        match self {
            Self::Object(ObjectStat { key, .. }) | Self::Tombstone { key, .. } => key,
        }
    }
}

impl ObjectStat {
    /// Whether both describe the result of one put.
    pub(crate) fn is_same_object(&self, other: &Self) -> bool {
        (self.version, self.checksum, self.length) == (other.version, other.checksum, other.length)
    }

    /// Drops the digests of an object without pages, unless `in_origin` is what its upload created. Another program
    /// may have replaced it there, even under a copy of its metadata. A moved file has another ETag, but keeps the time of
    /// its version.
    pub(crate) fn confirm_digests(&mut self, in_origin: Option<&Self>) {
        let is_moved = |it: &Self| it.version.is_some() && it.is_same_object(self) && it.modified == self.modified;
        let is_uploaded = |it: &Self| (&it.etag, it.length) == (&self.etag, self.length) || is_moved(it);
        if !self.cached && !in_origin.is_some_and(is_uploaded) {
            self.digests = Digests::new();
        }
    }

    /// Describes an object that only the origin knows.
    pub(crate) fn of_origin(key: ObjectKey, object: v1::OriginObject) -> Self {
        let version = object.version.and_then(|version| Version::try_from(version).ok());
        let mut digests = Digests::new();
        if version.is_some() && object.md5.len() == DigestKind::Md5.bytes() {
            digests = digests.with(DigestKind::Md5, &object.md5);
        }
        Self {
            key,
            length: object.length,
            version,
            checksum: if version.is_some() { Some(object.checksum) } else { None },
            digests,
            parts: None,
            state: None,
            content_type: non_empty(object.content_type),
            metadata: Metadata::of_foreign(object.metadata),
            modified: wall_time(object.modified_ms),
            etag: Some(object.etag),
            copies: 0,
            cached: false,
            has_part_table: false,
            is_archived: false,
            is_marker: false,
            lost_page: None,
            hold_left: None,
            uploaded_bytes: object.length,
            detail: String::new(),
        }
    }
}

/// `None` for 0, and after the year 9999, which date formats cannot show.
fn wall_time(since_1970_ms: u64) -> Option<SystemTime> {
    let is_valid = (1..253_402_300_800_000).contains(&since_1970_ms);
    if is_valid { Some(SystemTime::UNIX_EPOCH + Duration::from_millis(since_1970_ms)) } else { None }
}

fn non_empty(text: String) -> Option<String> {
    (!text.is_empty()).then_some(text)
}

/// The length of a marker's list, as requests carry it.
pub(crate) fn named_count(names: &[Named]) -> u32 {
    u32::try_from(names.len()).unwrap_or(u32::MAX)
}
