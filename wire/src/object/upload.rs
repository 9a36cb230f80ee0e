//! The settings and states of an object's upload to its origin. The meta nodes store these types, and clients show
//! them.

use super::OriginUrl;
use serde::{Deserialize, Serialize};
use std::{fmt, time::Duration};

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
    /// The most parts that one node uploads at once, from 1 to [`super::UPLOAD_PARTS_MAX`].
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
