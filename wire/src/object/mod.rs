//! Objects: create-once byte strings of up to 1 TiB, stored as pages and uploaded to an origin.
//!
//! Each page is a durable value under a key that this module derives, so the journals store, repair and serve pages
//! like any other value. The object's shard keeps its manifest.

mod checksum;
mod digests;
mod key;
mod layout;
mod marker;
mod metadata;
mod origin;
mod page_map;

pub use checksum::Checksum;
pub use digests::{CompletedPart, DigestKind, Digests};
pub use key::{Anchor, ObjectKey, ObjectKeyError, PageKey};
pub use layout::{Layout, OBJECT_BYTES_MAX, PAGE_PAYLOAD_BYTES, PARTS_MAX};
pub use marker::{
    NAMED_BYTES_PER_CALL_MAX, NAMED_BYTES_PER_SHARD_MAX, NAMED_MAX, NAMED_PER_CALL_MAX, Named, named_bytes,
};
pub use metadata::{METADATA_BYTES_MAX, METADATA_NAMES_MAX, Metadata, MetadataError};
pub use origin::{OriginKind, OriginUrl, OriginUrlError};
pub use page_map::{InvalidPartTable, PART_PAGES_START, PageMap, PartPages, PartTable};

use serde::{Deserialize, Serialize};
use std::{fmt, time::Duration};

/// Longest content type, in bytes.
pub const CONTENT_TYPE_BYTES_MAX: usize = 256;
/// Longest ETag or upload ID that an origin may return, in bytes.
pub const ORIGIN_TOKEN_BYTES_MAX: usize = 2048;
/// Maximum objects per call.
pub const OBJECTS_PER_CALL_MAX: usize = 48;
/// Longest object that one request uploads. If that request gets no reply, a delete must wait for its lease.
pub const SINGLE_REQUEST_BYTES_MAX: u64 = 1 << 20;
/// Highest limit of parts that one node uploads at once for a namespace.
pub const UPLOAD_PARTS_MAX: u32 = 1024;
/// A session that is not renewed for this long ends, and its pages are freed.
pub const SESSION_TTL: Duration = Duration::from_secs(60);
/// A multipart upload ends this long after its last part began or ended.
pub const MULTIPART_TTL: Duration = Duration::from_secs(7 * 24 * 3600);

/// When an object is uploaded to its namespace's origin.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum UploadMode {
    /// In the background, as soon as it is published.
    Auto,
    /// After a persist.
    Manual,
    /// Not at all.
    Never,
}

/// How far an object is on its way to the origin.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum UploadState {
    /// The upload is due, or will be retried.
    Pending,
    /// The upload waits for a persist.
    Manual,
    /// The holders are uploading it.
    Uploading,
    /// The origin has it.
    Uploaded,
    /// The origin refused it, or a page is lost. The upload is retried slowly, and at once after a persist.
    Failed,
    /// The origin has another object of this name.
    Conflict,
    /// It is not to be uploaded.
    Never,
    /// Its hold ended before an upload, and its pages are gone.
    Expired,
}

impl UploadState {
    /// All states.
    pub const ALL: [Self; 8] = [
        Self::Pending,
        Self::Manual,
        Self::Uploading,
        Self::Uploaded,
        Self::Failed,
        Self::Conflict,
        Self::Never,
        Self::Expired,
    ];

    /// The name in messages, JSON and metric labels.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Manual => "manual",
            Self::Uploading => "uploading",
            Self::Uploaded => "uploaded",
            Self::Failed => "failed",
            Self::Conflict => "conflict",
            Self::Never => "never",
            Self::Expired => "expired",
        }
    }
}

impl fmt::Display for UploadState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// What a namespace of objects adds to a durable namespace. Its origin never changes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ObjectPolicy {
    /// The object store behind the namespace. Without one, `upload` is [`UploadMode::Never`].
    pub origin: Option<OriginUrl>,
    /// The default of a put.
    pub upload: UploadMode,
    /// The default of a put. `None` keeps the pages until the upload or a delete.
    pub hold: Option<Duration>,
    /// The most that one node uploads per second; `None` for no limit.
    pub upload_bytes_per_second: Option<u64>,
    /// The most parts that one node uploads at once, from 1 to [`UPLOAD_PARTS_MAX`].
    pub upload_parts: u32,
    /// How long a node relies on the ETag of an object that it read from the origin.
    pub revalidate_after: Duration,
}

impl ObjectPolicy {
    /// The default policy for `origin`.
    #[must_use]
    pub const fn new(origin: Option<OriginUrl>) -> Self {
        let upload = if origin.is_some() { UploadMode::Auto } else { UploadMode::Never };
        Self {
            origin,
            upload,
            hold: None,
            upload_bytes_per_second: None,
            upload_parts: 16,
            revalidate_after: Duration::from_secs(5),
        }
    }
}

/// Whether `text` can be stored and sent as a `Content-Type` header. An empty text means no content type.
#[must_use]
pub fn is_content_type(text: &str) -> bool {
    text.len() <= CONTENT_TYPE_BYTES_MAX && is_header_value(text)
}

fn is_header_value(text: &str) -> bool {
    text.trim() == text && text.bytes().all(|byte| matches!(byte, b' '..=b'~'))
}
