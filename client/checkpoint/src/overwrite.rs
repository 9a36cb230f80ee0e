//! Decides what a save or copy does about the checkpoint that it replaces, so that no marker covers a mix of two saves.
//!
//! - A part such as `model.pt` has the same name in every save. The old marker is *retracted* before such a part
//!   changes: it is deleted from the cluster and the origin. The new marker is written last.
//! - A part with a name of its own changes nothing of the old save, so the new marker overwrites the old one. The origin
//!   keeps the old marker until the new one is uploaded, and the old parts stay for as long.
//!
//! Keeps *The origin's checkpoint is one save*.

use crate::{
    File,
    marks::is_save_id,
    names::{METADATA, is_marker, is_marker_by_name, is_written_by_save, split},
    save::{Seen, notice_for},
};
use quarry_wire::object::UploadState;
use std::collections::BTreeSet;

/// How a copy removes the destination's marker before it changes one of its parts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Retraction {
    /// Another program wrote the marker, and no copy replaces it.
    Refused,
    /// The delete affects only the cluster.
    InCluster,
    /// The delete reaches the origin, which must answer first. During an outage, the delete would take effect and the
    /// copy could not follow. No part changes while the delete is pending.
    InOrigin,
}

impl Retraction {
    /// `takes_hidden` says that the delete also removes an earlier marker that the origin may have under this key.
    pub const fn of(marker: Seen, takes_hidden: bool) -> Self {
        if marker.version.is_none() {
            Self::Refused
        } else if takes_hidden || matches!(marker.state, None | Some(UploadState::Uploading | UploadState::Uploaded)) {
            Self::InOrigin
        } else {
            Self::InCluster
        }
    }
}

/// Whether all files beside `marker` are its parts if it names none. This includes Orbax's commit file.
pub fn covers_folder(marker: &str) -> bool {
    is_marker_by_name(marker) || !is_marker(marker)
}

/// Whether `key` may change only after the retraction of `marker`, whose list and bytes name the keys `named`.
pub fn needs_retraction(marker: &str, named: &BTreeSet<String>, key: &str) -> bool {
    let is_part = if named.is_empty() { covers_folder(marker) } else { named.contains(key) };
    // A name that is unique to a save always has the same bytes.
    is_part && notice_for(key.strip_prefix(split(marker).0).unwrap_or(key)).is_none()
}

/// Whether a file in `folder` can go while the origin keeps the old marker: the origin never got it, and its name is
/// unique to one save. The delete of any other may also remove an earlier version from the origin.
pub fn is_unknown_to_origin(file: &File, folder: &str) -> bool {
    file.is_local() && file.key.as_str()[folder.len()..].split(['.', '/']).any(is_save_id)
}

/// The files that earlier saves have left beside the new `marker`, unless a marker still names them.
///
/// `earlier` is the cluster's listing from before the wait for the marker's upload, and `files` a listing from after it.
/// `kept` has the keys that the call has written.
pub fn replaced_files(marker: &str, earlier: &[File], mut files: Vec<File>, kept: &BTreeSet<String>) -> Vec<File> {
    let folder = split(marker).0;
    // The markers of single ranks may refer to any shard.
    if files.iter().map(|it| it.key.as_str()).any(|key| key != marker && is_marker(key) && split(key).0 == folder) {
        return Vec::new();
    }
    // A file that has appeared during the wait belongs to the next save.
    let versions: BTreeSet<_> = earlier.iter().map(|it| (&it.key, it.version)).collect();
    files.retain(|it| {
        let name = &it.key.as_str()[folder.len()..];
        let is_old = it.is_origin_only() || versions.contains(&(&it.key, it.version));
        is_old && is_written_by_save(name) && !name.contains(METADATA) && !kept.contains(it.key.as_str())
    });
    files
}
