//! What the rules need to know of an object. The client fills it in from a stat or a listing.

use quarry_wire::{
    object::{Metadata, ObjectKey, UploadState},
    version::Version,
};
use std::time::SystemTime;

/// An object of the cluster or the origin.
#[derive(Clone, Debug)]
pub struct File {
    pub key: ObjectKey,
    pub length: u64,
    /// `None` unless Quarry wrote the object. A listing of the origin has no versions.
    pub version: Option<Version>,
    /// `None` if only the origin knows the object.
    pub state: Option<UploadState>,
    /// The user's pairs. A listing of the origin has none.
    pub metadata: Metadata,
    pub modified: Option<SystemTime>,
    pub copies: u8,
    /// Whether the journals hold its pages.
    pub cached: bool,
    pub has_lost_page: bool,
    /// Whether a TTL will end it, unless it is uploaded before.
    pub is_held: bool,
    /// Whether the origin has it in an archive, from which it cannot be read.
    pub is_archived: bool,
    /// Whether it was put with a list of other objects.
    pub is_marker: bool,
    /// The last error of its upload, or empty.
    pub detail: String,
}

/// What a shard keeps under a key.
#[derive(Clone, Debug)]
pub enum Record {
    Object(File),
    /// The object is deleted, but the origin may still have it.
    Tombstone,
}

impl File {
    /// Whether only the origin knows the object.
    pub const fn is_origin_only(&self) -> bool {
        self.state.is_none()
    }

    /// Whether no upload of the object was ever due.
    pub const fn is_local(&self) -> bool {
        matches!(self.state, Some(UploadState::Manual | UploadState::Never))
    }

    /// Whether the cluster has this object, and the origin's file of that name is not known to be the same.
    pub const fn is_not_uploaded(&self) -> bool {
        !matches!(self.state, None | Some(UploadState::Uploaded))
    }

    /// An empty object in a listing of the origin.
    #[cfg(test)]
    pub(crate) fn listed(key: ObjectKey) -> Self {
        Self {
            key,
            length: 0,
            version: None,
            state: None,
            metadata: Metadata::default(),
            modified: None,
            copies: 0,
            cached: false,
            has_lost_page: false,
            is_held: false,
            is_archived: false,
            is_marker: false,
            detail: String::new(),
        }
    }
}
