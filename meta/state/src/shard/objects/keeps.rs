//! Keeps: from state version 11, a marker whose upload is due suspends its own hold and those of the objects it names.
//!
//! The named objects lie in any shard, and their records list their [`Keeper`]s. A keeper that has ended never returns,
//! so a late `Release` is harmless, and a late `Keep` is released again. The leaders carry both between the shards.
//!
//! Keeps *A due marker keeps its parts*.

use super::{ObjectId, ObjectRecord, Objects};
use crate::{Feature, shard::Shard};
use quarry_wire::{
    ids::NamespaceId,
    object::{Named, ObjectKey, UploadMode, UploadState},
};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, sync::Arc};

/// The revision of a record that was just published. Its session already keeps objects under this number.
const PUBLISHED: u64 = 1;
/// The most objects that one `Release` changes, which bounds the time to apply it.
const RELEASED_MAX: usize = 1024;

/// One period in which a marker's upload is due.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Keeper {
    /// The marker.
    pub marker: ObjectId,
    /// The marker's revision at the start of the period.
    pub revision: u64,
}

/// The fields that state version 11 adds to a record.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Keeps {
    /// The revision of its own keeper. Only a marker that wants an upload and can still get it has one.
    own: Option<u64>,
    /// The keepers of the markers that name it. Empty unless it has a hold.
    pub(super) by: BTreeSet<Keeper>,
}

/// The keeps in a snapshot.
pub(in crate::shard) type StoredKeeps = Vec<(ObjectId, Keeps)>;

impl Objects {
    pub(in crate::shard) fn stored_keeps(&self) -> StoredKeeps {
        let kept = self.table.records().values().filter(|it| it.is_kept());
        kept.map(|it| (it.id.clone(), it.keeps.clone())).collect()
    }

    pub(in crate::shard) fn with_keeps(mut self, stored: StoredKeeps) -> Self {
        for (id, keeps) in stored {
            if let Some(record) = self.table.remove(&id) {
                self.table.insert(Arc::new(ObjectRecord { keeps, ..Arc::unwrap_or_clone(record) }));
            }
        }
        self
    }
}

impl ObjectRecord {
    /// The keeper of a marker whose upload is due.
    #[must_use]
    pub fn keeper(&self) -> Option<Keeper> {
        self.keeps.own.map(|revision| Keeper { marker: self.id.clone(), revision })
    }

    pub(super) fn is_kept(&self) -> bool {
        self.keeps.own.is_some() || !self.keeps.by.is_empty()
    }

    /// Whether it wants an upload, and is no marker that has given up. From state version 13, its hold waits for that.
    pub(super) fn is_upload_due(&self) -> bool {
        self.wants_upload() && (!self.is_marker() || self.keeps.own.is_some())
    }

    /// Whether its hold cannot end now, in any state version.
    pub(super) fn is_hold_suspended(&self) -> bool {
        self.state() == Some(UploadState::Uploading) || self.is_kept()
    }

    /// Ends the keeper of a marker that has failed.
    pub(super) const fn stop_keeping(&mut self) {
        self.keeps.own = None;
    }

    fn has_hold(&self) -> bool {
        self.manifest.as_ref().is_some_and(|manifest| manifest.hold_end.is_some())
    }

    fn lacks(&self, keeper: &Keeper) -> bool {
        self.has_hold() && !self.keeps.by.contains(keeper)
    }
}

impl Shard {
    /// The keeper of a marker of this shard, or of its session.
    #[must_use]
    pub fn keeper_of(&self, marker: &ObjectId) -> Option<Keeper> {
        if let Some(record) = self.object_version(marker) {
            return record.keeper();
        }
        let is_due = self.supports(Feature::Keeps) && self.session_terms(marker)?.upload == UploadMode::Auto;
        if is_due { Some(Keeper { marker: marker.clone(), revision: PUBLISHED }) } else { None }
    }

    /// The keepers that objects of this shard list, each once.
    pub fn keepers(&self) -> impl Iterator<Item = &Keeper> {
        self.objects.table.kept.keys()
    }

    /// Whether an object of this shard lists `keeper`.
    #[must_use]
    pub fn lists_keeper(&self, keeper: &Keeper) -> bool {
        self.objects.table.kept.contains_key(keeper)
    }

    /// The named objects that a `Keep` would change.
    #[must_use]
    pub fn unkept(&self, keeper: &Keeper, names: &[Named]) -> Vec<Named> {
        let lacks = |named: &&Named| self.named(keeper.marker.namespace, named).is_some_and(|it| it.lacks(keeper));
        names.iter().filter(lacks).cloned().collect()
    }

    /// The first named object whose bytes are gone. A hold removes an object with upload mode never without a trace,
    /// so `missing_counts` says whether to count one that the shard does not know.
    #[must_use]
    pub fn first_expired(&self, namespace: NamespaceId, names: &[Named], missing_counts: bool) -> Option<ObjectKey> {
        let is_expired = |(key, version): &&Named| {
            let id = ObjectId { namespace, key: key.clone(), version: *version };
            let Some(record) = self.object(namespace, key) else {
                return missing_counts && self.session_end(&id).is_none();
            };
            record.id == id && !record.has_pages() && record.state().is_some_and(|it| it != UploadState::Uploaded)
        };
        names.iter().find(is_expired).map(|(key, _)| key.clone())
    }

    pub(super) fn keep_objects(&mut self, keeper: &Keeper, names: &[Named]) {
        for named in names {
            if let Some(record) = self.named(keeper.marker.namespace, named).filter(|it| it.lacks(keeper)) {
                let mut record = ObjectRecord::clone(record);
                record.keeps.by.insert(keeper.clone());
                self.store(record);
            }
        }
    }

    pub(super) fn release_objects(&mut self, keeper: &Keeper) {
        let records: Vec<_> = self.objects.table.kept_by(keeper).take(RELEASED_MAX).cloned().collect();
        for mut record in records {
            record.keeps.by.remove(keeper);
            self.store(record);
        }
    }

    /// Gives a keeper to the markers that were due before state version 11.
    pub(in crate::shard) fn begin_keeping(&mut self) {
        let due = self.object_namespaces().flat_map(|namespace| self.due_markers(namespace));
        for mut record in due.map(|it| ObjectRecord::clone(it)).collect::<Vec<_>>() {
            self.resume_keeping(&mut record);
            self.store(record);
        }
    }

    /// Gives a marker that is about to be stored a keeper, unless it has one.
    pub(super) fn resume_keeping(&self, record: &mut ObjectRecord) {
        if self.supports(Feature::Keeps) && record.is_marker() {
            record.keeps.own.get_or_insert(record.revision + 1);
        }
    }

    /// Makes the keeps of a record that is about to be stored follow its state. For a failed marker, the end of its
    /// attempt has decided.
    pub(super) fn update_keeps(&self, record: &mut ObjectRecord) {
        if !record.wants_upload() {
            record.stop_keeping();
        } else if record.state() != Some(UploadState::Failed) {
            self.resume_keeping(record);
        }
        if !record.has_hold() {
            record.keeps.by.clear();
        }
    }

    /// Whether exactly the due markers have a keeper, and only objects with a hold list any.
    pub(super) fn are_keeps_valid(&self, record: &ObjectRecord) -> bool {
        if !self.supports(Feature::Keeps) {
            return !record.is_kept();
        }
        let is_due = record.is_marker() && record.wants_upload();
        let is_own_valid = match record.keeps.own {
            Some(revision) => is_due && revision <= record.revision,
            None => !is_due || record.state() == Some(UploadState::Failed),
        };
        let may_list = |keeper: &Keeper| record.has_hold() && keeper.marker.namespace == record.id.namespace;
        is_own_valid && record.keeps.by.iter().all(may_list)
    }

    fn named(&self, namespace: NamespaceId, (key, version): &Named) -> Option<&Arc<ObjectRecord>> {
        self.object(namespace, key).filter(|record| record.id.version == *version)
    }
}
