//! A namespace with overwrite and its origin. Each request takes effect at once, and the origin follows in any order.

use super::Random;
use crate::{
    File, Record,
    folder::{Facts, Folder, Part, metadata_key},
    names::{is_marker, split, step_of},
    save::{Found, Seen},
};
use quarry_wire::{
    object::{ObjectKey, UploadState},
    version::{HybridClock, Version},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, SystemTime},
};

pub(super) const ONE_SAVE: &str = "The origin's checkpoint is one save";
pub(super) const HAS_ITS_PARTS: &str = "A save that returns has its parts";
pub(super) const KEEPS_PROGRESS: &str = "A run keeps its progress";
pub(super) const RUN: &str = "run/";

#[derive(Clone)]
pub(super) struct Object {
    /// The actor whose bytes it has.
    writer: u64,
    version: Version,
    state: UploadState,
    /// The keys of its parts, if it is a marker.
    pub(super) named: BTreeMap<String, Version>,
}

#[derive(Default)]
pub(super) struct Store {
    pub(super) cluster: BTreeMap<String, Object>,
    /// The keys that the cluster has yet to delete from the origin.
    pub(super) tombstones: BTreeSet<String>,
    origin: BTreeMap<String, Object>,
    pub(super) is_origin_down: bool,
    clock: u64,
    /// What each actor is using: its ID, a folder or the whole run, and whether it admits no other.
    pub(super) claims: BTreeSet<(u64, String, bool)>,
    /// The folders in which these actors are saving.
    pub(super) saving: BTreeMap<u64, String>,
    /// The versions of the markers whose saves have returned.
    pub(super) returned: BTreeSet<Version>,
    /// Whether a current checkpoint was uploaded when the last prune began.
    must_keep_one: bool,
}

impl Object {
    pub(super) const fn seen(&self) -> Seen {
        Seen { version: Some(self.version), state: Some(self.state) }
    }

    fn file(&self, key: &str) -> File {
        File {
            version: Some(self.version),
            state: Some(self.state),
            modified: Some(SystemTime::UNIX_EPOCH + Duration::from_secs(self.version.clock.0)),
            cached: true,
            is_marker: !self.named.is_empty(),
            ..File::listed(ObjectKey::new(key).unwrap())
        }
    }
}

impl Store {
    /// Puts an object that names `parts`, which are in its folder.
    pub(super) fn put(&mut self, key: &str, writer: u64, state: UploadState, parts: &Found) -> Seen {
        self.clock += 1;
        let version = Version { clock: HybridClock(self.clock), ..Version::default() };
        let named = parts.iter().map(|(name, part)| (format!("{}{name}", split(key).0), part.version.unwrap()));
        self.cluster.insert(key.to_owned(), Object { writer, version, state, named: named.collect() });
        self.cluster[key].seen()
    }

    pub(super) fn delete(&mut self, key: &str) {
        if self.cluster.remove(key).is_some() && self.origin.contains_key(key) {
            self.tombstones.insert(key.to_owned());
        }
    }

    pub(super) fn found(&self, folder: &str, is_wanted: impl Fn(&str) -> bool) -> Found {
        let inside = self.cluster.iter().filter_map(|(key, object)| Some((key.strip_prefix(folder)?, object)));
        inside.filter(|(name, _)| is_wanted(name)).map(|(name, object)| (name.to_owned(), object.seen())).collect()
    }

    pub(super) fn files(&self, folder: &str) -> Vec<File> {
        self.cluster.iter().filter(|(key, _)| key.starts_with(folder)).map(|(key, object)| object.file(key)).collect()
    }

    /// Judges the steps of the run for a prune.
    pub(super) fn scan(&mut self) -> Vec<Folder> {
        let is_uploaded_marker = |key: &str, object: &Object| is_marker(key) && object.state == UploadState::Uploaded;
        self.must_keep_one = self.cluster.iter().any(|(key, it)| key.starts_with(RUN) && is_uploaded_marker(key, it));
        let steps: BTreeSet<&str> = self.cluster.keys().filter_map(|key| split(key).0.strip_prefix(RUN)).collect();
        steps.into_iter().map(|name| self.judge(name.trim_end_matches('/'))).collect()
    }

    fn judge(&self, name: &str) -> Folder {
        let key = |text: &String| ObjectKey::new(text.as_str()).unwrap();
        let folder = format!("{RUN}{name}");
        let metadata = metadata_key(&folder).unwrap();
        let mut facts = Facts { records: [(metadata.clone(), None)].into(), ..Facts::default() };
        facts.records.extend(self.tombstones.iter().map(|it| (key(it), Some(Record::Tombstone))));
        facts.records.extend(self.files(&folder).into_iter().map(|it| (it.key.clone(), Some(Record::Object(it)))));
        if !self.is_origin_down {
            facts.origin = Some(self.origin.keys().map(|it| (key(it), File::listed(key(it)))).collect());
        }
        let named = self.cluster.get(metadata.as_str()).into_iter().flat_map(|marker| &marker.named);
        let parts = named.map(|(part, version)| Part { version: Some(*version), ..Part::any(key(part)) }).collect();
        facts.judge(step_of(name).unwrap(), folder, &metadata, parts)
    }

    /// Runs one of the uploads and deletes that are due. A marker follows the versions that it names.
    pub(super) fn serve_origin(&mut self, random: &mut Random) {
        let pending = self.cluster.iter().filter(|(_, it)| it.state == UploadState::Pending).map(|(key, _)| key);
        let due: Vec<&String> = pending.chain(&self.tombstones).collect();
        if self.is_origin_down || due.is_empty() {
            return;
        }
        let key = due[random.below(due.len())].clone();
        if self.tombstones.remove(&key) {
            self.origin.remove(&key);
        } else if !self.has_parts(&self.cluster[&key]) {
            self.cluster.get_mut(&key).unwrap().state = UploadState::Failed;
        } else if let Some(part) = self.cluster[&key].named.keys().find(|it| !self.is_uploaded(it)).cloned() {
            self.upload(part);
        } else if !self.saving.values().any(|folder| key.starts_with(folder)) {
            self.upload(key);
        }
    }

    pub(super) fn is_uploaded(&self, key: &str) -> bool {
        self.cluster.get(key).is_some_and(|object| object.state == UploadState::Uploaded)
    }

    fn upload(&mut self, key: String) {
        let object = self.cluster.get_mut(&key).unwrap();
        object.state = UploadState::Uploaded;
        self.origin.insert(key, object.clone());
    }

    fn has_parts(&self, marker: &Object) -> bool {
        marker.named.iter().all(|(key, version)| self.cluster.get(key).is_some_and(|part| part.version == *version))
    }

    /// Returns the name of an invariant that is broken.
    pub(super) fn check(&self) -> Result<(), &'static str> {
        for marker in self.origin.values() {
            if !marker.named.keys().all(|key| self.origin.get(key).is_some_and(|part| part.writer == marker.writer)) {
                return Err(ONE_SAVE);
            }
        }
        if self.cluster.values().any(|marker| self.returned.contains(&marker.version) && !self.has_parts(marker)) {
            return Err(HAS_ITS_PARTS);
        }
        if self.must_keep_one && !self.origin.iter().any(|(key, it)| key.starts_with(RUN) && !it.named.is_empty()) {
            return Err(KEEPS_PROGRESS);
        }
        Ok(())
    }
}
