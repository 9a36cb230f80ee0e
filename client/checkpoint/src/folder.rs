//! Judges whether the folder of a checkpoint loads, and from where.
//!
//! The client's scanner collects the facts. Resuming and pruning rely on the verdict.
//!
//! A save writes its files, the *parts*, and then `.metadata`, which refers to them. A folder in *another layout* has a
//! finished save but no `.metadata` at its top. A *leftover* is a file of a failed save or an interrupted delete.

use crate::{
    File, Record,
    layouts::finished_save,
    marks::Marks,
    names::{DELETING, METADATA, STAGE_SUFFIX, is_written_by_save, save_time, step_of},
    parts::RequiredPart,
};
use quarry_wire::{
    object::{ObjectKey, UploadState},
    version::Version,
};
use std::{collections::BTreeMap, time::SystemTime};

const ARCHIVED: &str = "is archived in the origin; restore it there";
/// The words that follow the name of a part in a message, if only the origin has its marker and the cluster has another
/// object in its place.
pub const REPLACED: &str = "was replaced in the cluster, and may belong to another save; see \"Replaced files\" in \
    docs/reference/runs.md";

/// The folder of one step.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Checkpoint {
    /// The number in the folder's name.
    pub step: u64,
    /// The folder, without a slash at its end.
    pub key: String,
    /// Whether it loads.
    pub state: CheckpointState,
    /// Whether it loads without the origin.
    pub in_cluster: bool,
    /// Whether it loads without the cluster.
    pub in_origin: bool,
    /// The total length of the objects in the folder.
    pub bytes: u64,
    /// Why it is not complete, or else the last error of the upload of its `.metadata`.
    pub detail: String,
}

impl Checkpoint {
    /// The step of the folder with this path, if its name is one that a run takes for a checkpoint.
    #[must_use]
    pub fn step_of(folder: &str) -> Option<u64> {
        step_of(folder.trim_end_matches('/').rsplit('/').next()?)
    }
}

/// Whether a checkpoint loads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum CheckpointState {
    /// The cluster or the origin has `.metadata` and each part.
    Complete,
    /// It has no `.metadata`: its save is in progress, has failed or has another layout, or it is being deleted.
    Incomplete,
    /// A part is missing, replaced, truncated, expired or lost.
    Broken,
    /// The cluster does not have all of it, and the origin is down, was not asked, or has archived a part. Or only the
    /// origin has `.metadata`, and the cluster has another object in the place of one of its parts.
    Unavailable,
}

impl CheckpointState {
    /// The name in JSON and other machine-readable output.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Complete => "complete",
            Self::Incomplete => "incomplete",
            Self::Broken => "broken",
            Self::Unavailable => "unavailable",
        }
    }
}

/// An object that a checkpoint needs.
#[derive(Clone, Debug)]
pub struct Part {
    pub key: ObjectKey,
    /// Its version, if a marker names it.
    pub version: Option<Version>,
    /// The end of the last item that `.metadata` locates in it.
    pub length_min: u64,
}

impl Part {
    pub const fn any(key: ObjectKey) -> Self {
        Self { key, version: None, length_min: 0 }
    }
}

/// What the shards and the origin have of a folder and its parts.
#[derive(Default)]
pub struct Facts {
    /// `None` for a key that its shard does not know.
    pub records: BTreeMap<ObjectKey, Option<Record>>,
    /// `None` if the origin is down or was not asked.
    pub origin: Option<BTreeMap<ObjectKey, File>>,
    /// Whether the origin has objects in the folder that Quarry cannot read.
    pub has_left_out: bool,
    /// Whether the bytes of `.metadata` end too early.
    pub is_truncated: bool,
}

/// A checkpoint, and what a prune needs to know of it.
#[derive(Clone, Debug)]
pub struct Folder {
    pub checkpoint: Checkpoint,
    /// The objects in the folder, without `note`.
    pub files: Vec<File>,
    /// The empty object [`DELETING`], which records that a delete of the folder has begun.
    pub note: Option<File>,
    /// Its parts, in this folder or in others.
    pub parts: Vec<Part>,
    /// When its `.metadata` was first put.
    pub saved: Option<SystemTime>,
    /// The step that it marks as the best.
    pub best_step: Option<u64>,
    /// A key of the folder under which the origin has another program's object.
    pub taken_in_origin: Option<ObjectKey>,
    /// A file that shows a finished save, if the folder has no `.metadata`.
    pub other_layout: Option<ObjectKey>,
    /// Whether a marker of that other layout lacks a part.
    pub has_broken_marker: bool,
    /// Whether the upload of its `.metadata` is due.
    pub is_uploading: bool,
    /// Whether it needs an object that is never uploaded.
    pub is_cluster_only: bool,
    /// Whether a hold will end it, unless it is uploaded before.
    pub is_held: bool,
    /// Whether it needs an object that is only in an archive of the origin.
    pub is_archived: bool,
    /// Whether only the origin has its `.metadata`, and the cluster has another object in the place of a part.
    pub has_replaced_part: bool,
    pub is_milestone: bool,
    /// Whether its `.metadata` names the parts. Otherwise half a copy would look complete.
    pub is_verified: bool,
    /// Whether it is a checkpoint, or provably the rest of a save or of a delete.
    pub is_ours: bool,
}

impl Folder {
    pub fn is_complete(&self) -> bool {
        self.checkpoint.state == CheckpointState::Complete
    }

    /// The folders beside this one that hold its parts, with repeats.
    pub fn other_part_folders(&self) -> impl Iterator<Item = &str> {
        let own = self.checkpoint.key.as_str();
        let run = &own[..own.rfind('/').map_or(0, |slash| slash + 1)];
        let folders = self.parts.iter().filter_map(move |part| {
            let key = part.key.as_str();
            Some(&key[..run.len() + key.strip_prefix(run)?.find('/')?])
        });
        folders.filter(move |folder| *folder != own)
    }

    /// Whether a later prune would recognise every file as a leftover once `.metadata` is gone: by its name, because it
    /// is no newer than the `note`, or because the folder is the temporary copy of a persist.
    pub fn has_only_leftovers(&self) -> bool {
        let noted = self.note.as_ref().and_then(|note| note.modified);
        let is_leftover = |file: &File| {
            let name = &file.key.as_str()[self.checkpoint.key.len() + 1..];
            name == METADATA || is_written_by_save(name) || file.modified.is_some_and(|at| Some(at) <= noted)
        };
        self.checkpoint.key.ends_with(STAGE_SUFFIX) || self.files.iter().all(is_leftover)
    }
}

/// Where one object can be read.
struct Places {
    in_cluster: bool,
    in_origin: bool,
    /// Why it cannot be read now.
    fault: Option<(CheckpointState, &'static str)>,
}

pub fn metadata_key(folder: &str) -> Result<ObjectKey, quarry_wire::object::ObjectKeyError> {
    ObjectKey::new(format!("{folder}/{METADATA}"))
}

/// When the checkpoint with this `.metadata` was saved.
pub fn saved(metadata: &File) -> Option<SystemTime> {
    save_time(&metadata.metadata).or(metadata.modified)
}

fn find_other_layout(start: &str, files: &[File]) -> Option<ObjectKey> {
    let names: Vec<&str> = files.iter().map(|file| &file.key.as_str()[start.len()..]).collect();
    ObjectKey::for_reading(format!("{start}{}", finished_save(&names)?)).ok()
}

impl Facts {
    /// The object that a read of `key` finds.
    fn visible(&self, key: &ObjectKey) -> Option<&File> {
        match self.records.get(key)? {
            Some(Record::Object(stat)) => Some(stat),
            Some(Record::Tombstone) => None,
            None => self.origin.as_ref()?.get(key),
        }
    }

    pub fn is_readable(&self, key: &ObjectKey) -> bool {
        self.locate(&Part::any(key.clone())).fault.is_none()
    }

    pub fn is_broken(&self, part: &Part) -> bool {
        matches!(self.locate(part).fault, Some((CheckpointState::Broken, _)))
    }

    fn is_archived(&self, key: &ObjectKey) -> bool {
        self.origin.as_ref().and_then(|origin| origin.get(key)).is_some_and(|listed| listed.is_archived)
    }

    /// Whether only the origin has `marker`, and the cluster has another object in the place of its `part`.
    fn is_replaced(&self, marker: &ObjectKey, part: &Part) -> bool {
        self.visible(marker).is_some_and(|stat| stat.state.is_none())
            && self.visible(&part.key).is_some_and(File::is_not_uploaded)
            && self.origin.as_ref().is_some_and(|origin| origin.contains_key(&part.key))
    }

    /// Finds where a part can be read, from the shard's record and the origin's listing.
    fn locate(&self, Part { key, version, length_min }: &Part) -> Places {
        use CheckpointState::{Broken, Unavailable};
        let nowhere = |state, why| Places { in_cluster: false, in_origin: false, fault: Some((state, why)) };
        if let Some(stat) = self.visible(key) {
            // A listing of the origin has no versions.
            let version = if stat.state.is_some() { *version } else { None };
            if let Err(fault) = (RequiredPart { version, length_min: *length_min }).check(stat.into()) {
                return nowhere(Broken, fault.text());
            }
        }
        // `None` means that there is no listing of the origin, and `Some(None)` that the listing lacks the key.
        let listed = self.origin.as_ref().map(|origin| origin.get(key));
        let stat = match (self.records.get(key).and_then(Option::as_ref), listed) {
            (Some(Record::Object(stat)), _) => stat,
            (Some(Record::Tombstone), _) | (None, Some(None)) => return nowhere(Broken, "is missing"),
            (None, Some(Some(found))) if found.is_archived => return nowhere(Unavailable, ARCHIVED),
            (None, Some(Some(_))) => return Places { in_cluster: false, in_origin: true, fault: None },
            (None, None) => return nowhere(Unavailable, "is not in the cluster"),
        };
        let is_uploaded = stat.state == Some(UploadState::Uploaded);
        let in_cluster = stat.cached && !stat.has_lost_page;
        let in_origin = is_uploaded && listed.is_none_or(|found| found.is_some_and(|it| it.length == stat.length));
        let fault = match (in_cluster, in_origin) {
            (true, _) => None,
            (false, true) if listed.is_none() => Some((Unavailable, "is only in the origin")),
            (false, true) if self.is_archived(key) => Some((Unavailable, ARCHIVED)),
            (false, true) => None,
            (false, false) if is_uploaded => Some((Broken, "was removed or replaced in the origin")),
            (false, false) if stat.cached => Some((Broken, "has lost a page")),
            (false, false) => Some((Broken, "has expired")),
        };
        Places { in_cluster, in_origin: in_origin && !self.is_archived(key), fault }
    }

    /// Judges the folder `key`. Without `parts`, all its objects count.
    pub fn judge(&self, step: u64, key: String, metadata: &ObjectKey, mut parts: Vec<Part>) -> Folder {
        use CheckpointState::{Broken, Complete, Incomplete, Unavailable};
        let start = format!("{key}/");
        let is_inside = |key: &&ObjectKey| key.as_str().starts_with(&start);
        let mut files: Vec<File> =
            self.records.keys().filter(is_inside).filter_map(|key| self.visible(key)).cloned().collect();
        let note = files.extract_if(.., |it| it.key.as_str().strip_prefix(&start) == Some(DELETING)).next();
        let is_verified = !parts.is_empty();
        if !is_verified {
            parts.extend(files.iter().filter(|it| it.key != *metadata).map(|it| Part::any(it.key.clone())));
        }
        let mut is_cluster_only = false;
        let mut is_held = false;
        let mut is_archived = false;
        let mut has_replaced_part = false;
        let mut in_cluster = true;
        let mut in_origin = true;
        let mut state = Complete;
        let mut detail = self.visible(metadata).map(|it| it.detail.clone()).unwrap_or_default();
        for part in [&Part::any(metadata.clone())].into_iter().chain(&parts) {
            let places = if self.is_replaced(metadata, part) {
                // The origin's checkpoint is intact. If it were called broken, a prune could delete it.
                has_replaced_part = true;
                Places { in_cluster: false, in_origin: false, fault: Some((Unavailable, REPLACED)) }
            } else {
                self.locate(part)
            };
            if let Some(stat) = self.visible(&part.key) {
                is_cluster_only |= stat.state == Some(UploadState::Never);
                is_held |= stat.is_held && !places.in_origin;
            }
            is_archived |= !places.in_cluster && self.is_archived(&part.key);
            in_cluster &= places.in_cluster;
            in_origin &= places.in_origin;
            // `Broken` outranks `Unavailable`, and the first part with the worst fault supplies the detail.
            if let Some((found, why)) = places.fault.filter(|(found, _)| state != Broken && state != *found) {
                state = found;
                detail = format!("{} {why}", part.key);
            }
        }
        let record = self.records.get(metadata).and_then(Option::as_ref);
        if self.visible(metadata).is_none() && (record.is_some() || self.origin.is_some()) {
            let why = if record.is_some() { "is being deleted" } else { "is missing" };
            state = Incomplete;
            detail = format!("{METADATA} {why}");
        } else if self.is_truncated {
            state = Broken;
            detail = format!("{METADATA} is truncated");
            in_cluster = false;
            in_origin = false;
        } else if state == Complete && parts.is_empty() {
            state = Broken;
            detail = format!("the folder has nothing but {METADATA}");
            in_cluster = false;
            in_origin = false;
        }
        let marker = self.visible(metadata);
        // The files of a checkpoint that is being deleted or written again may look like another layout.
        let lacks_metadata = marker.is_none() && record.is_none() && note.is_none() && !key.ends_with(STAGE_SUFFIX);
        let other_layout = if lacks_metadata { find_other_layout(&start, &files) } else { None };
        if let Some(file) = &other_layout {
            detail = format!("{detail}, but {file} shows a save in another layout");
        }
        let stated = marker.map(|stat| Marks::of_metadata(&stat.metadata)).unwrap_or_default();
        // Without `.metadata`, the files of marks are leftovers.
        let names = files.iter().map(|file| &file.key.as_str()[start.len()..]);
        let filed = if marker.is_some() { Marks::of_files(names) } else { Marks::default() };
        let upload = marker.and_then(|stat| stat.state);
        let is_taken = |file: &&File| {
            matches!(file.state, None | Some(UploadState::Never | UploadState::Conflict))
                && self.origin.as_ref().is_some_and(|origin| origin.contains_key(&file.key))
        };
        let bytes = files.iter().map(|stat| stat.length).sum();
        let mut folder = Folder {
            checkpoint: Checkpoint { step, key, state, in_cluster, in_origin, bytes, detail },
            taken_in_origin: files.iter().find(is_taken).map(|file| file.key.clone()),
            other_layout,
            has_broken_marker: false,
            files,
            note,
            parts,
            saved: marker.and_then(saved),
            best_step: stated.best_step.or(filed.best_step),
            is_uploading: matches!(upload, Some(UploadState::Pending | UploadState::Uploading | UploadState::Failed)),
            is_cluster_only,
            is_held,
            is_archived,
            has_replaced_part,
            is_milestone: stated.is_milestone || filed.is_milestone,
            is_verified,
            is_ours: marker.is_some() || record.is_some(),
        };
        folder.is_ours |= !self.has_left_out && folder.has_only_leftovers();
        folder
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use CheckpointState::{Broken, Complete, Incomplete, Unavailable};
    use UploadState::{Conflict, Expired, Manual, Never, Pending, Uploaded};
    use std::time::Duration;

    fn key(name: &str) -> ObjectKey {
        ObjectKey::new(format!("1/{name}")).unwrap()
    }

    fn listed(name: &str) -> File {
        File::listed(key(name))
    }

    fn stat(state: UploadState, cached: bool) -> File {
        File { state: Some(state), cached, version: Some(Version::default()), ..listed("a") }
    }

    fn judge(metadata: Option<Record>, part: Option<Record>, origin: Option<&[&str]>) -> (CheckpointState, bool, bool) {
        let facts = Facts {
            records: [(key(METADATA), metadata), (key("a"), part)].into(),
            origin: origin.map(|names| names.iter().map(|name| (key(name), listed(name))).collect()),
            ..Facts::default()
        };
        let part = Part { version: Some(Version::default()), ..Part::any(key("a")) };
        let found = facts.judge(1, "1".into(), &key(METADATA), vec![part]).checkpoint;
        (found.state, found.in_cluster, found.in_origin)
    }

    #[test]
    fn a_checkpoint_is_complete_only_if_every_part_can_be_read_now() {
        let (both, one) = (Some(&[METADATA, "a"][..]), Some(&[METADATA][..]));
        let with = |part, origin| judge(Some(Record::Object(stat(Uploaded, true))), Some(Record::Object(part)), origin);
        assert_eq!(with(stat(Uploaded, true), both), (Complete, true, true));
        assert_eq!(with(stat(Uploaded, true), None), (Complete, true, true));
        assert_eq!(with(stat(Uploaded, true), one), (Complete, true, false));
        assert_eq!(with(stat(Manual, true), both), (Complete, true, false));
        assert_eq!(with(stat(Uploaded, false), both), (Complete, false, true));
        assert_eq!(with(stat(Uploaded, false), None), (Unavailable, false, true));
        assert_eq!(with(stat(Uploaded, false), one), (Broken, false, false));
        assert_eq!(with(stat(Expired, false), None), (Broken, false, false));
        assert_eq!(with(File { has_lost_page: true, ..stat(Manual, true) }, one), (Broken, false, false));
        assert_eq!(with(File { version: None, ..stat(Uploaded, true) }, both), (Broken, false, false));
    }

    #[test]
    fn the_origins_checkpoint_is_unavailable_while_the_cluster_has_another_object_for_a_part() {
        let with = |state, origin: &[&str]| judge(None, Some(Record::Object(stat(state, true))), Some(origin)).0;
        for state in [Manual, Never, Pending, Conflict] {
            assert_eq!(with(state, &[METADATA, "a"]), Unavailable);
            // This object replaces nothing: it supplies a part that the origin lacks.
            assert_eq!(with(state, &[METADATA]), Complete);
        }
        assert_eq!(with(Expired, &[METADATA, "a"]), Unavailable);
        assert_eq!(with(Uploaded, &[METADATA, "a"]), Complete);
    }

    #[test]
    fn a_folder_without_metadata_is_ours_only_if_a_save_or_a_delete_left_every_file() {
        let is_ours = |files: &[(&str, u64)], has_left_out| {
            let record = |(name, second): &(&str, u64)| {
                let modified = Some(SystemTime::UNIX_EPOCH + Duration::from_secs(*second));
                (key(name), Some(Record::Object(File { key: key(name), modified, ..stat(Manual, true) })))
            };
            let facts = Facts { records: files.iter().map(record).collect(), has_left_out, ..Facts::default() };
            facts.judge(1, "1".into(), &key(METADATA), Vec::new()).is_ours
        };
        assert!(is_ours(&[("__0_0.distcp", 1), (".metadata.tmp", 1)], false));
        assert!(!is_ours(&[("__0_0.distcp", 1)], true));
        assert!(!is_ours(&[("__0_0.distcp", 1), ("model.safetensors", 1)], false));
        assert!(is_ours(&[("model.safetensors", 1), (DELETING, 2), ("__0_0.distcp", 3)], false));
        assert!(!is_ours(&[(DELETING, 2), ("model.safetensors", 3)], false));
    }

    #[test]
    fn a_tombstone_hides_the_origins_object_and_only_an_answer_proves_that_metadata_is_missing() {
        let deleted = Some(Record::Tombstone);
        let both = Some(&[METADATA, "a"][..]);
        assert_eq!(judge(None, None, both), (Complete, false, true));
        assert_eq!(judge(None, deleted.clone(), both), (Broken, false, false));
        assert_eq!(judge(deleted, None, both), (Incomplete, false, false));
        assert_eq!(judge(None, None, Some(&["a"])), (Incomplete, false, false));
        assert_eq!(judge(None, None, None), (Unavailable, false, false));
    }
}
