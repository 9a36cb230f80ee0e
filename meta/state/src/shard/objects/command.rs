//! The commands about objects and their outcomes.

use super::{ExtraTerms, Keeper, LeaseId, MultipartStep, ObjectRecord, OriginRequest, RecordedPart};
use crate::{
    requests::{RequestId, RequestRefusal},
    shard::{
        ShardCommand, ShardOutcome,
        durable::{DurableCommand, DurableOutcome},
    },
};
use quarry_wire::{
    ids::{NamespaceId, ShardId},
    object::{Digests, Named, ORIGIN_TOKEN_BYTES_MAX, ObjectKey, UploadMode, UploadState},
    version::Version,
};
use serde::{Deserialize, Serialize};
use std::{sync::Arc, time::Duration};

/// Longest [`Detail`], in bytes.
pub const DETAIL_BYTES_MAX: usize = 512;

/// One life of a key: a session, and later its manifest and tombstone.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct ObjectId {
    /// Namespace of the key.
    pub namespace: NamespaceId,
    /// The key.
    pub key: ObjectKey,
    /// The version that the writer chose.
    pub version: Version,
}

/// A command about objects. The leader proposes one only if every member reads state version 8.
///
/// The commands that the leader issues on its own name the object's version, so a late one cannot affect a later life
/// of the key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ObjectCommand {
    /// Records that a durable namespace holds objects, as the directory states. Idempotent.
    Enable {
        /// The namespace. The shard must know it from the feed.
        namespace: NamespaceId,
    },
    /// Starts a session, in which the object's pages can be committed.
    Open {
        /// Request ID, so that a late duplicate cannot reopen a session that has ended.
        request: RequestId,
        /// The object to be written.
        object: ObjectId,
        /// Its options, with the namespace's defaults filled in.
        terms: ObjectTerms,
    },
    /// Extends a session by [`quarry_wire::object::SESSION_TTL`] from now.
    Renew(ObjectId),
    /// Ends a session and frees its pages. Idempotent.
    Abort(ObjectId),
    /// Turns a session into a manifest. Idempotent.
    Publish {
        /// The session.
        object: ObjectId,
        /// The object's length in bytes.
        length: u64,
        /// The CRC-32C of the whole object.
        checksum: u32,
    },
    /// Schedules the next attempt for these objects now. Those that are manual, failed, or in conflict and still have
    /// their pages become pending.
    Persist(Vec<ObjectId>),
    /// Removes objects and frees their pages. A tombstone remains if the origin may hold the object.
    Delete {
        /// Request ID, for deduplication.
        request: RequestId,
        /// Namespace of the keys.
        namespace: NamespaceId,
        /// The keys.
        keys: Vec<ObjectKey>,
    },
    /// Makes a pending, failed or uploading object uploading. It precedes the first staged part.
    BeginUpload {
        /// The object.
        object: ObjectId,
        /// The origin's ID of the upload. It replaces any earlier one.
        upload_id: String,
    },
    /// Records the result of an attempt, which need not have reached `BeginUpload`.
    EndUpload {
        /// The object.
        object: ObjectId,
        /// The result.
        end: UploadEnd,
    },
    /// Records that one request may reach the origin until `not_after_ms`. It precedes that request.
    TakeLease {
        /// An uploading object for a commit, a tombstone for a delete.
        object: ObjectId,
        /// The request.
        request: OriginRequest,
        /// The origin time from which the origin refuses the request.
        not_after_ms: u64,
    },
    /// Records that the request of a lease was answered or never sent. Idempotent.
    ReturnLease {
        /// The object, which may have become a tombstone meanwhile.
        object: ObjectId,
        /// The lease.
        lease: LeaseId,
    },
    /// Postpones the next HEAD for a tombstone, or for an object that is in conflict or expired.
    Defer {
        /// The object.
        object: ObjectId,
        /// After a successful HEAD, the revision that the record must still have. `None` after a failed attempt, which
        /// adds one to the record's failures.
        revision: Option<u64>,
        /// The delay.
        after: Duration,
        /// The reason. Only a tombstone keeps it.
        detail: Detail,
    },
    /// States that the origin does not hold the object and cannot receive it any more. Ends a tombstone, or the HEADs
    /// for an object that is in conflict or expired.
    Settle {
        /// The object.
        object: ObjectId,
        /// The revision that the record had before the HEAD.
        revision: u64,
    },
    /// Frees the pages of uploaded objects. Other objects are skipped.
    Evict(Vec<ObjectId>),
    /// States that the origin no longer has an uploaded object. With pages it becomes pending, and without them it is
    /// removed. This is a command of state version 9, and raises the shard to it.
    Vanished {
        /// The object.
        object: ObjectId,
        /// The revision that the record had before the HEAD.
        revision: u64,
    },
    /// Like `Delete` of one key. If the key has no record, it gets a tombstone for this version, which only the origin
    /// has. This is a command of state version 9, and raises the shard to it.
    DeleteFound {
        /// Request ID, for deduplication.
        request: RequestId,
        /// The origin's object, with the version from its metadata or else from [`super::foreign_version`].
        object: ObjectId,
    },
    /// Like `Open`, with further options. This is a command of state version 9, and raises the shard to it.
    OpenWith {
        /// As in `Open`.
        request: RequestId,
        /// The object to be written.
        object: ObjectId,
        /// As in `Open`.
        terms: ObjectTerms,
        /// The further options.
        extra: ExtraTerms,
    },
    /// Continues a session that was opened as a multipart upload. This is a command of state version 9, and raises the
    /// shard to it.
    Multipart {
        /// The session.
        object: ObjectId,
        /// The step.
        step: MultipartStep,
    },
    /// States that the uploads of the earlier versions are aborted, and how long their requests may still take effect.
    /// Only a record of state version 9 has earlier versions.
    WaitOut {
        /// An object that wants an upload.
        object: ObjectId,
        /// The revision that the record had before the HEAD.
        revision: u64,
        /// The delay until the next HEAD. Zero states that no request is left, so that the upload can begin.
        after: Duration,
        /// The reason for the delay.
        detail: Detail,
    },
    /// Appends to the list of a marker's session. Idempotent. This is a command of state version 9.
    Name {
        /// The session.
        object: ObjectId,
        /// The position of the first name in the list.
        offset: u32,
        /// The names.
        names: Vec<Named>,
    },
    /// Like `Delete` of one key, but refused with `VersionMismatch` if the key has an object of another version. This is
    /// a command of state version 9, and raises the shard to it.
    DeleteIf {
        /// Request ID, for deduplication.
        request: RequestId,
        /// The version to delete.
        object: ObjectId,
        /// Whether a key without a record gets a tombstone, as in `DeleteFound`.
        is_found: bool,
    },
    /// Like `Publish`, with digests. This is a command of state version 10, and raises the shard to it.
    PublishWith {
        /// The session.
        object: ObjectId,
        /// The object's length in bytes.
        length: u64,
        /// The CRC-32C of the whole object.
        checksum: u32,
        /// What the writer has computed of the object.
        digests: Digests,
    },
    /// Suspends the holds of named objects. Idempotent. This is a command of state version 11, and raises the shard to it.
    Keep {
        /// The keeper of the marker, which may lie in another shard.
        keeper: Keeper,
        /// Objects in the marker's namespace. Those without a hold are skipped.
        names: Vec<Named>,
    },
    /// States that a keeper has ended, and removes it from a bounded number of objects. This is a command of state
    /// version 11, and raises the shard to it.
    Release(Keeper),
    /// Changes the upload mode of objects from never to manual. Other objects are skipped. This is a command of state
    /// version 13, and raises the shard to it.
    AllowUpload(Vec<ObjectId>),
    /// Adds an MD5 that was computed after the put to a manifest that has none. This is a command of state version 13,
    /// and raises the shard to it.
    StoreMd5 {
        /// The object.
        object: ObjectId,
        /// The MD5 of its bytes.
        md5: [u8; 16],
    },
}

impl From<ObjectCommand> for ShardCommand {
    fn from(command: ObjectCommand) -> Self {
        Self::Durable(DurableCommand::Object(Box::new(command)))
    }
}

/// The options of a put. The leader validates their ranges.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ObjectTerms {
    /// When the object is uploaded.
    pub upload: UploadMode,
    /// The pages are freed this long after the publish, in log time.
    pub hold: Option<Duration>,
    /// Overrides the namespace's number of copies, as in the session's page grants.
    pub copies: Option<u8>,
    /// Empty if it has none.
    pub content_type: String,
}

/// The result of an upload attempt.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum UploadEnd {
    /// A HEAD found the object. This also applies to one that is in conflict or expired.
    Uploaded {
        /// Its ETag.
        etag: String,
    },
    /// A HEAD found another object.
    Conflict(Detail),
    /// The origin or a holder is unavailable.
    Pending {
        /// The delay until the next attempt.
        after: Duration,
        /// The cause.
        detail: Detail,
    },
    /// The origin refused the upload, or a page is lost.
    Failed {
        /// The delay until the next attempt.
        after: Duration,
        /// The cause.
        detail: Detail,
    },
    /// Like `Failed`, for a marker that no retry can upload. It ends the marker's [`Keeper`]. This belongs to state
    /// version 11, and raises the shard to it.
    Unrecoverable {
        /// The delay until the next attempt.
        after: Duration,
        /// The cause.
        detail: Detail,
    },
}

/// An error text of at most [`DETAIL_BYTES_MAX`] bytes, without control characters.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Detail(String);

impl Detail {
    /// Truncates `text` and replaces its control characters with spaces.
    #[must_use]
    pub fn new(text: impl AsRef<str>) -> Self {
        let text = text.as_ref();
        let fitting = text.char_indices().take_while(|(at, it)| at + it.len_utf8() <= DETAIL_BYTES_MAX);
        Self(fitting.map(|(_, it)| if it.is_control() { ' ' } else { it }).collect())
    }

    /// The text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// The result of an [`ObjectCommand`].
pub type ObjectResult = Result<ObjectOutcome, ObjectRefusal>;

/// A command took effect.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ObjectOutcome {
    /// Result of every command that has no variant of its own.
    Done,
    /// Result of `Publish`.
    Published(Arc<ObjectRecord>),
    /// Result of `Delete`: for each key the version of its manifest or tombstone, if it had one.
    Deleted(Vec<Option<Version>>),
    /// Result of `TakeLease`.
    Leased(LeaseId),
    /// Result of `BeginPart`: the attempt's first page number.
    PartBegun(u32),
    /// Result of `RecordPart`.
    PartRecorded(RecordedPart),
    /// Result of `RecordLaterPart`: the part, and the attempt by which a completion names it.
    PartNamed(RecordedPart, u32),
}

impl ShardOutcome {
    /// The result of an [`ObjectCommand`]; `None` for that of any other command.
    #[must_use]
    pub fn into_object(self) -> Option<ObjectResult> {
        if let Self::Durable(DurableOutcome::Object(result)) = self { Some(result) } else { None }
    }
}

/// Why an [`ObjectCommand`] was refused. Only `Exists` and `VersionMismatch` from a `Publish` change the state: they
/// end the session.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ObjectRefusal {
    /// The request ID was rejected.
    #[error(transparent)]
    Request(#[from] RequestRefusal),
    /// `Enable` found no durable namespace, or another command preceded `Enable`.
    #[error("the shard does not know {0} as a namespace of objects")]
    UnknownNamespace(NamespaceId),
    /// The key belongs to another shard.
    #[error("the key belongs to {expected}, this is {found}")]
    WrongShard {
        /// The key's shard.
        expected: ShardId,
        /// This shard.
        found: ShardId,
    },
    /// The key has this manifest or tombstone.
    #[error("the key has an object of version {}, or its tombstone", .0.id.version)]
    Exists(Arc<ObjectRecord>),
    /// Two keys with the same `{tag}` and version would share their pages.
    #[error("another key with the same tag uses this version: choose a new version for each put")]
    VersionTaken,
    /// The session, manifest or tombstone of this version does not exist.
    #[error("the session has ended, or the object was deleted")]
    Ended,
    /// The length exceeds [`quarry_wire::object::OBJECT_BYTES_MAX`].
    #[error("an object has at most 1 TiB, not {0} bytes")]
    TooLarge(u64),
    /// This page prevents the publish.
    #[error("page {0} is missing, lost, surplus or of another length")]
    WrongPage(u32),
    /// This page prevents the publish until its holders have recovered or it is repaired.
    #[error("too few holders have confirmed page {0}: try again")]
    UnconfirmedPage(u32),
    /// The pages add up to another checksum.
    #[error("the pages have the checksum {found:08x}")]
    WrongChecksum {
        /// The checksum of the pages.
        found: u32,
    },
    /// The statement does not apply to the record as it is now.
    #[error("the object has changed since the leader read it")]
    Outdated {
        /// The object's state; `None` for a tombstone.
        state: Option<UploadState>,
    },
    /// An ETag or upload ID is too long.
    #[error("the origin returned an ETag or upload ID of {0} bytes, the limit is {ORIGIN_TOKEN_BYTES_MAX}")]
    LongToken(u64),
    /// The publish must wait until a delete of the namespace is final or called off.
    #[error("the namespace is about to be deleted")]
    Closing,
    /// This part is not recorded, or its pages are not what it states.
    #[error("part {0} is missing or lost")]
    WrongPart(u32),
    /// A completion names other checksums or attempts than those of the recorded parts.
    #[error("a part has another checksum or attempt")]
    OtherParts,
    /// The attempts of a multipart upload have taken all page numbers.
    #[error("the upload has had too many attempts at parts")]
    NoPageNumbers,
    /// The shard has [`super::MULTIPARTS_MAX`] open multipart uploads.
    #[error("too many multipart uploads are open")]
    TooManyMultiparts,
    /// The key does not have the version that the put or delete expects, but this one or none.
    #[error("the key does not have the expected version")]
    VersionMismatch(Option<Version>),
    /// A `Name` leaves a gap or exceeds the announced number, or a `Publish` comes before the last one.
    #[error("the named objects are not the announced ones")]
    WrongNames,
    /// The lists of all markers would exceed [`quarry_wire::object::NAMED_BYTES_PER_SHARD_MAX`].
    #[error("the shard has no capacity for more named objects")]
    TooManyNames,
    /// The part is recorded with the same length and checksum, from this first page on.
    #[error("compare the attempt with the one at page {0}")]
    Twin(u32),
}
