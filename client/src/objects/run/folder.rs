//! Judges whether the folder of a checkpoint loads, and from where. No I/O.

use super::names::METADATA;
use crate::objects::types::{ObjectStat, Record};
use quarry_wire::{
    object::{ObjectKey, UploadState},
    version::Version,
};
use std::collections::BTreeMap;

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

/// Whether a checkpoint loads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum CheckpointState {
    /// The cluster or the origin has `.metadata` and each part.
    Complete,
    /// It has no `.metadata`: its save is in progress or has failed, or it is being deleted.
    Incomplete,
    /// A part is missing, replaced, expired or lost.
    Broken,
    /// The cluster does not have all of it, and the origin is down or was not asked.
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

/// A part of a checkpoint, with its version if a marker names it.
pub(super) type Part = (ObjectKey, Option<Version>);

/// What the shards and the origin have of a folder and its parts.
#[derive(Default)]
pub(super) struct Facts {
    /// `None` for a key that its shard does not know.
    pub(super) records: BTreeMap<ObjectKey, Option<Record>>,
    /// `None` if the origin is down or was not asked.
    pub(super) origin: Option<BTreeMap<ObjectKey, ObjectStat>>,
}

/// A checkpoint, and what a prune needs to know of it.
#[derive(Clone, Debug)]
pub(super) struct Folder {
    pub(super) checkpoint: Checkpoint,
    /// The objects in the folder.
    pub(super) files: Vec<ObjectStat>,
    /// Its parts in other folders.
    pub(super) borrowed: Vec<ObjectKey>,
    /// Whether the upload of its `.metadata` is due.
    pub(super) is_uploading: bool,
}

/// Where one object can be read.
struct Places {
    in_cluster: bool,
    in_origin: bool,
    /// Why it cannot be read now.
    fault: Option<(CheckpointState, &'static str)>,
}

pub(super) fn metadata_key(folder: &str) -> Result<ObjectKey, quarry_wire::object::ObjectKeyError> {
    ObjectKey::new(format!("{folder}/{METADATA}"))
}

impl Facts {
    /// The object that a read of `key` finds.
    fn visible(&self, key: &ObjectKey) -> Option<&ObjectStat> {
        match self.records.get(key)? {
            Some(Record::Object(stat)) => Some(stat),
            Some(Record::Tombstone { .. }) => None,
            None => self.origin.as_ref()?.get(key),
        }
    }

    pub(super) fn is_readable(&self, key: &ObjectKey) -> bool {
        self.locate(key, None).fault.is_none()
    }

    fn locate(&self, key: &ObjectKey, version: Option<Version>) -> Places {
        use CheckpointState::{Broken, Unavailable};
        let nowhere = |state, why| Places { in_cluster: false, in_origin: false, fault: Some((state, why)) };
        let listed = self.origin.as_ref().map(|origin| origin.get(key));
        let stat = match (self.records.get(key).and_then(Option::as_ref), listed) {
            (Some(Record::Object(stat)), _) if version.is_none() || version == stat.version => stat,
            (Some(Record::Object(_)), _) => return nowhere(Broken, "was replaced"),
            (Some(Record::Tombstone { .. }), _) | (None, Some(None)) => return nowhere(Broken, "is missing"),
            (None, Some(Some(_))) => return Places { in_cluster: false, in_origin: true, fault: None },
            (None, None) => return nowhere(Unavailable, "is not in the cluster"),
        };
        let is_uploaded = stat.state == Some(UploadState::Uploaded);
        let in_cluster = stat.cached && stat.lost_page.is_none();
        let in_origin = is_uploaded && listed.is_none_or(|found| found.is_some_and(|it| it.length == stat.length));
        let fault = match (in_cluster, in_origin) {
            (true, _) => None,
            (false, true) => listed.is_none().then_some((Unavailable, "is only in the origin")),
            (false, false) if is_uploaded => Some((Broken, "was removed or replaced in the origin")),
            (false, false) if stat.cached => Some((Broken, "has lost a page")),
            (false, false) => Some((Broken, "has expired")),
        };
        Places { in_cluster, in_origin, fault }
    }

    /// Judges the folder `key`. Without `parts`, all its objects count.
    pub(super) fn judge(&self, step: u64, key: String, metadata: &ObjectKey, mut parts: Vec<Part>) -> Folder {
        use CheckpointState::{Broken, Complete, Incomplete};
        let start = format!("{key}/");
        let is_inside = |key: &&ObjectKey| key.as_str().starts_with(&start);
        let files: Vec<ObjectStat> =
            self.records.keys().filter(is_inside).filter_map(|key| self.visible(key)).cloned().collect();
        if parts.is_empty() {
            parts.extend(files.iter().filter(|it| it.key != *metadata).map(|it| (it.key.clone(), None)));
        }
        let mut in_cluster = true;
        let mut in_origin = true;
        let mut state = Complete;
        let mut detail = self.visible(metadata).map(|it| it.detail.clone()).unwrap_or_default();
        for (key, version) in [&(metadata.clone(), None)].into_iter().chain(&parts) {
            let places = self.locate(key, *version);
            in_cluster &= places.in_cluster;
            in_origin &= places.in_origin;
            if let Some((found, why)) = places.fault.filter(|(found, _)| state != Broken && state != *found) {
                (state, detail) = (found, format!("{key} {why}"));
            }
        }
        let record = self.records.get(metadata).and_then(Option::as_ref);
        if self.visible(metadata).is_none() && (record.is_some() || self.origin.is_some()) {
            let why = if record.is_some() { "is being deleted" } else { "is missing" };
            (state, detail) = (Incomplete, format!("{METADATA} {why}"));
        } else if state == Complete && parts.is_empty() {
            (state, detail) = (Broken, format!("the folder has nothing but {METADATA}"));
            (in_cluster, in_origin) = (false, false);
        }
        let upload = self.visible(metadata).and_then(|stat| stat.state);
        let bytes = files.iter().map(|stat| stat.length).sum();
        Folder {
            is_uploading: matches!(upload, Some(UploadState::Pending | UploadState::Uploading | UploadState::Failed)),
            borrowed: parts.iter().map(|(key, _)| key).filter(|key| !is_inside(key)).cloned().collect(),
            checkpoint: Checkpoint { step, key, state, in_cluster, in_origin, bytes, detail },
            files,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use CheckpointState::{Broken, Complete, Incomplete, Unavailable};
    use UploadState::{Expired, Manual, Uploaded};
    use quarry_proto::v1;
    use std::time::Duration;

    fn key(name: &str) -> ObjectKey {
        ObjectKey::new(format!("1/{name}")).unwrap()
    }

    fn listed(name: &str) -> ObjectStat {
        ObjectStat::of_origin(key(name), v1::OriginObject::default())
    }

    fn stat(state: UploadState, cached: bool) -> ObjectStat {
        ObjectStat { state: Some(state), cached, version: Some(Version::default()), ..listed("a") }
    }

    fn judge(metadata: Option<Record>, part: Option<Record>, origin: Option<&[&str]>) -> (CheckpointState, bool, bool) {
        let facts = Facts {
            records: [(key(METADATA), metadata), (key("a"), part)].into(),
            origin: origin.map(|names| names.iter().map(|name| (key(name), listed(name))).collect()),
        };
        let found = facts.judge(1, "1".into(), &key(METADATA), vec![(key("a"), Some(Version::default()))]).checkpoint;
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
        assert_eq!(with(ObjectStat { lost_page: Some(0), ..stat(Manual, true) }, one), (Broken, false, false));
        assert_eq!(with(ObjectStat { version: None, ..stat(Uploaded, true) }, both), (Broken, false, false));
    }

    #[test]
    fn a_tombstone_hides_the_origins_object_and_only_an_answer_proves_that_metadata_is_missing() {
        let (since, detail) = (Duration::ZERO, String::new());
        let deleted = Some(Record::Tombstone { key: key("a"), version: Version::default(), since, detail });
        let both = Some(&[METADATA, "a"][..]);
        assert_eq!(judge(None, None, both), (Complete, false, true));
        assert_eq!(judge(None, deleted.clone(), both), (Broken, false, false));
        assert_eq!(judge(deleted, None, both), (Incomplete, false, false));
        assert_eq!(judge(None, None, Some(&["a"])), (Incomplete, false, false));
        assert_eq!(judge(None, None, None), (Unavailable, false, false));
    }
}
