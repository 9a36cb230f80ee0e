//! Ranks checkpoints by what they survive, and says when a change has weakened a run.
//!
//! Deletes and copies use the rank for their warnings. A *marker* here is a checkpoint's `.metadata`, or that of one
//! rank or subfolder in another layout. It is written after the checkpoint's other files, its *parts*.

use crate::{
    File,
    folder::{CheckpointState, Folder},
    names::{is_marker, step_folder_of},
};
use quarry_wire::object::UploadState;

/// What a checkpoint survives, from the least to the most. A run has the durability of its best checkpoint.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Durability {
    /// It does not load.
    Missing,
    /// A TTL will end it.
    Expiring,
    /// It stays in the cluster.
    InCluster,
    /// It stays in the cluster until its upload, which is due.
    Uploading,
    InOrigin,
}

impl Durability {
    pub fn of_run<'a>(folders: impl IntoIterator<Item = &'a Folder>) -> Self {
        folders.into_iter().map(Folder::durability).max().unwrap_or(Self::Missing)
    }

    fn of_marker(marker: &File) -> Self {
        match marker.state {
            // An object without a state is known only to the origin.
            None | Some(UploadState::Uploaded) => Self::InOrigin,
            _ if !marker.cached => Self::Missing,
            Some(UploadState::Pending | UploadState::Uploading) => Self::Uploading,
            _ if marker.is_held => Self::Expiring,
            _ => Self::InCluster,
        }
    }

    /// The warning for a change that has taken the run `url` from this durability to `after`.
    pub fn warning(self, after: Self, url: &str) -> Option<String> {
        let lasted = self >= Self::InCluster;
        let was_in_origin = self == Self::InOrigin;
        let loss = match after {
            Self::Missing if lasted => "a complete checkpoint",
            Self::Expiring if lasted => "a checkpoint that outlasts its TTL; persist or copy one before it expires",
            Self::InCluster if was_in_origin => "a checkpoint in its origin; persist one",
            Self::Uploading if was_in_origin => "a checkpoint in its origin, until an upload ends",
            _ => return None,
        };
        Some(format!("this leaves the run {url} without {loss}"))
    }
}

impl Folder {
    pub fn durability(&self) -> Durability {
        let of_markers = self.markers().map(Durability::of_marker).min().unwrap_or(Durability::Missing);
        match self.checkpoint.state {
            _ if self.has_broken_marker || self.is_archived || self.has_replaced_part => Durability::Missing,
            // The markers of another layout are also uploaded after their parts.
            _ if self.other_layout.is_some() => of_markers,
            CheckpointState::Incomplete | CheckpointState::Broken => Durability::Missing,
            _ if self.checkpoint.in_origin => Durability::InOrigin,
            _ if of_markers == Durability::Missing => Durability::Missing,
            _ if of_markers == Durability::Uploading && !self.is_cluster_only => Durability::Uploading,
            _ if self.is_held => Durability::Expiring,
            _ => Durability::InCluster,
        }
    }

    /// Whether the origin has refused the upload of a checkpoint that loads, or has another marker in its place.
    pub fn has_failed_upload(&self) -> bool {
        let is_refused = |it: &File| matches!(it.state, Some(UploadState::Failed | UploadState::Conflict));
        self.durability() != Durability::Missing && self.markers().any(is_refused)
    }

    /// The markers of this step, without those of a run that lies within its folder.
    pub fn markers(&self) -> impl Iterator<Item = &File> {
        self.files.iter().filter(|file| {
            let key = file.key.as_str();
            is_marker(key) && step_folder_of(key) == Some(&self.checkpoint.key)
        })
    }
}

/// Returns a warning if the best checkpoint that stays is less durable than the run's best one now, for example because
/// it is not in the origin.
pub fn loss_warning(folders: &[Folder], is_deleted: impl Fn(&Folder) -> bool, url: &str) -> Option<String> {
    match Durability::of_run(folders.iter().filter(|it| !is_deleted(it))) {
        // No checkpoint stays. Deleting all steps of a run causes no warning.
        Durability::Missing => None,
        after => Durability::of_run(folders).warning(after, url),
    }
}

#[cfg(test)]
mod tests {
    use super::Durability::{Expiring, InCluster, InOrigin, Missing, Uploading};

    #[test]
    fn a_run_is_weakened_if_it_stops_lasting_or_leaves_its_origin() {
        let all = [Missing, Expiring, InCluster, Uploading, InOrigin];
        let warned = all.map(|before| all.iter().filter(|after| before.warning(**after, "run").is_some()).count());
        assert_eq!(warned, [0, 0, 2, 2, 4]);
    }
}
