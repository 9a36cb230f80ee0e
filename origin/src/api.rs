//! The trait of an origin, with its arguments and results.
//!
//! Data nodes call the trait. `s3`, `azure` and `folder` implement it.
//!
//! An upload *stages* the parts of an object, which stay invisible, and gets a *receipt* for each. Its *commit* is the
//! request that makes the origin create the object from them.

use bytes::Bytes;
use futures::{future::BoxFuture, stream::BoxStream};
use quarry_wire::{
    object::{Checksum, Layout, Metadata, ObjectKey},
    version::Version,
};
use std::{fmt, ops::Range};

/// The result of a request. Dropping the future cancels it; the caller sets the deadline.
pub type Reply<'a, T> = BoxFuture<'a, Result<T, OriginError>>;

/// One container of an object store, or a prefix in it.
pub trait Origin: fmt::Debug + Send + Sync {
    /// Reads the metadata of the object under `key`. A directory is no object, and a missing container is an error.
    fn head<'a>(&'a self, key: &'a ObjectKey) -> Reply<'a, HeadReply>;

    /// Reads bytes of the object with this ETag; [`FailureKind::Changed`] if it has another or is gone.
    fn read<'a>(&'a self, key: &'a ObjectKey, etag: &'a str, bytes: Range<u64>) -> Reply<'a, Bytes>;

    /// Lists keys in byte order.
    fn list<'a>(&'a self, request: ListRequest<'a>) -> Reply<'a, Listing>;

    /// Checks that these credentials can upload, without creating an object.
    fn check_writable(&self) -> Reply<'_, ()>;

    /// Whether the store refuses to commit over an object. Where that is in doubt, the check creates and deletes a small
    /// object that no key can name.
    fn check_create_once(&self) -> Reply<'_, bool> {
        Box::pin(std::future::ready(Ok(true)))
    }

    /// Starts an upload and returns its ID, which is never empty. `upload.id` is ignored.
    fn begin<'a>(&'a self, upload: &'a Upload) -> Reply<'a, String>;

    /// The numbers and receipts of the parts that are staged.
    fn staged<'a>(&'a self, upload: &'a Upload) -> Reply<'a, Vec<(u32, String)>>;

    /// Stages one part and returns its receipt. Staging a part again is harmless.
    fn stage<'a>(&'a self, upload: &'a Upload, part: Part) -> Reply<'a, String>;

    /// Creates the object from its parts, on the condition of [`Upload::replaces`]. Sends the request once, and the
    /// origin refuses it from `not_after` on.
    fn commit<'a>(&'a self, upload: &'a Upload, receipts: &'a [String], not_after: OriginTime)
    -> BoxFuture<'a, Change>;

    /// Like [`Origin::commit`], for a small object whose `bytes` are at hand and match its checksum. It needs no
    /// [`Origin::begin`], and no abort stops it.
    fn put<'a>(&'a self, upload: &'a Upload, bytes: Bytes, not_after: OriginTime) -> BoxFuture<'a, PutReply>;

    /// Discards the staged parts where the origin can. Idempotent.
    fn abort<'a>(&'a self, upload: &'a Upload) -> Reply<'a, ()>;

    /// Deletes the object if it still has this ETag. Sends the request once, like [`Origin::commit`].
    /// An origin with versioning keeps the object as an earlier version.
    fn delete<'a>(&'a self, key: &'a ObjectKey, etag: &'a str, not_after: OriginTime) -> BoxFuture<'a, Change>;

    /// Reads a small file of Quarry's own; `None` if it is missing. Its `name` is below `.quarry/`, which no key can
    /// name and no listing shows.
    fn read_hidden<'a>(&'a self, name: &'a str) -> Reply<'a, Option<Bytes>>;

    /// Creates or replaces such a file, as a whole.
    fn write_hidden<'a>(&'a self, name: &'a str, bytes: Bytes) -> Reply<'a, ()>;

    /// Removes such a file if it exists.
    fn remove_hidden<'a>(&'a self, name: &'a str) -> Reply<'a, ()>;
}

/// Milliseconds since 1970 by the origin's clock.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct OriginTime(pub u64);

/// The reply to [`Origin::head`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HeadReply {
    /// `None` if no object has this key.
    pub object: Option<Stored>,
    /// The origin's time, at or before the moment at which it read the metadata.
    pub at: OriginTime,
}

/// An object in an origin.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stored {
    /// Changes when the object's bytes do.
    pub etag: String,
    /// Its length in bytes.
    pub length: u64,
    /// Empty if it has none.
    pub content_type: String,
    /// The version and checksum in its metadata, if Quarry uploaded it.
    pub uploaded_as: Option<(Version, Checksum)>,
    /// Whether another program has written it anew since that upload. Equal checksums do not prove equal bytes.
    pub is_rewritten: bool,
    /// The [`Upload::md5`] in its metadata, unless the origin shows that the bytes have changed since.
    pub md5: Option<[u8; 16]>,
    /// The user's pairs, as far as Quarry can pass them on.
    pub metadata: Metadata,
    /// When it was last changed, if the origin says so.
    pub modified: Option<OriginTime>,
}

/// Which keys to list.
#[derive(Clone, Copy, Debug)]
pub struct ListRequest<'a> {
    /// The start of all listed keys.
    pub prefix: &'a str,
    /// Exclusive lower bound; empty to list from the start.
    pub after: &'a str,
    /// The previous [`Listing::resume`], if `after` is not below that page's last key. An origin may ignore it.
    pub resume: Option<&'a str>,
    /// Maximum entries, from 1 to 1,000.
    pub limit: u32,
}

/// One page of a listing. It has no directories, and may be short or empty although keys follow.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Listing {
    /// The objects in byte order of their keys.
    pub entries: Vec<Entry>,
    /// The other names of this page, in byte order. Those after the last entry may appear again on the next page.
    pub left_out: Vec<LeftOut>,
    /// `None` if no keys follow.
    pub resume: Option<String>,
}

/// A listed object.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    /// Its key, without the origin's prefix.
    pub key: ObjectKey,
    /// As in [`Stored::etag`].
    pub etag: String,
    /// Its length in bytes.
    pub length: u64,
    /// As in [`Stored::modified`].
    pub modified: Option<OriginTime>,
    /// Whether the store must restore it from an archive before it can be read.
    pub is_archived: bool,
}

/// A listed name that Quarry cannot read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LeftOut {
    /// The name, without the origin's prefix.
    pub name: String,
    /// The reason.
    pub why: String,
}

/// The object that an upload creates.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Upload {
    /// Its key.
    pub key: ObjectKey,
    /// Its version, which the metadata and the block IDs carry.
    pub version: Version,
    /// Its length and parts.
    pub layout: Layout,
    /// Its checksum, which the metadata carries.
    pub checksum: Checksum,
    /// The MD5 that its writer stated, which the metadata carries if it has room.
    pub md5: Option<[u8; 16]>,
    /// Empty if it has none.
    pub content_type: String,
    /// The user's pairs.
    pub metadata: Metadata,
    /// The result of [`Origin::begin`].
    pub id: String,
    /// The ETag of the object that the commit replaces. With `None`, the key must have no object.
    pub replaces: Option<String>,
}

/// One part of an upload. It is streamed, because it has up to 108 MiB.
pub struct Part {
    /// Its number in the [`Layout`], which also gives its length.
    pub number: u32,
    /// The CRC-32C of its bytes.
    pub crc: u32,
    /// Its bytes. An error ends the request before the part is complete.
    pub body: BoxStream<'static, std::io::Result<Bytes>>,
}

/// The result of a commit or a delete.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    /// It took effect.
    Done,
    /// The key has an object, or not the one to replace or delete. [`Origin::head`] shows which one exists.
    ConditionFailed,
    /// It was not sent, or the origin refused or throttled it. It cannot take effect later.
    Failed(OriginError),
    /// It may have taken effect, or may still do so.
    Unanswered(OriginError),
}

/// The reply to [`Origin::put`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PutReply {
    /// The result.
    pub change: Change,
    /// The ETag of the new object, if the request is done and the origin has named one.
    pub etag: Option<String>,
}

impl From<Change> for PutReply {
    fn from(change: Change) -> Self {
        Self { change, etag: None }
    }
}

/// A failed request.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{why}")]
pub struct OriginError {
    /// The cause.
    pub kind: FailureKind,
    /// What failed and what to do about it. Never holds a credential or a signed URL.
    pub why: String,
}

/// The cause of a failed request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FailureKind {
    /// No reply, throttling or a server error. A retry may succeed.
    Unavailable,
    /// Credentials are missing, or lack the right.
    Denied,
    /// The bucket, container or folder does not exist.
    NoContainer,
    /// The object is gone or has another ETag.
    Changed,
    /// The origin has lost staged parts or the upload's ID.
    PartsMissing,
    /// The object's bytes do not match the checksums of their upload.
    Damaged,
    /// Any other refusal that a retry will not change.
    Refused,
}
