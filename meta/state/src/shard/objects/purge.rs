//! Drops objects from the cluster without deleting them from the origin.
//!
//! An object whose upload has begun is *released*: it loses its pages and expires, so that the leader aborts the upload
//! and waits out its requests. Its record ends once a HEAD has settled it or has found it in the origin.

use super::{Detail, ObjectId, ObjectRecord, table::lowest_key};
use crate::shard::{
    Shard,
    purge::{PURGE_BATCH, Purged, Reach},
};
use quarry_wire::{ids::NamespaceId, key::Key, object::UploadState};
use std::sync::Arc;

impl Shard {
    pub(in crate::shard) fn purge_objects(
        &mut self,
        namespace: NamespaceId,
        after: Option<&Key>,
        reach: Reach,
    ) -> Purged {
        let mut purged = Purged { after: after.cloned(), ..Purged::default() };
        let mut visited = 0;
        while visited < PURGE_BATCH {
            let Some(record) = self.list_objects(namespace, b"", purged.after.as_ref()).next().cloned() else {
                return Purged { after: None, ..purged };
            };
            purged.after = Some(record.id.key.clone().into());
            let pages = if record.has_pages() { record.page_map().map_or(0, |it| it.pages()) } else { 0 };
            visited += 1 + u64::from(pages);
            if record.is_only_copy() && !reach.unuploaded {
                purged.kept += 1;
                continue;
            }
            self.end_replaced(&record.id);
            let record = self.object_version(&record.id).cloned().unwrap_or(record);
            let is_dropped = record.manifest.is_none() || self.is_released(&record.id);
            purged.dropped += u64::from(!is_dropped);
            if reach.unsettled || record.is_settled() {
                self.remove_record(&record.id);
            } else if !is_dropped {
                self.release_object(ObjectRecord::clone(&record));
            }
        }
        purged
    }

    fn release_object(&mut self, mut record: ObjectRecord) {
        self.purges.released.insert((record.id.namespace, record.id.key.clone().into()), ());
        record.abandon(UploadState::Expired, Detail::new("its namespace was cleared before an upload"), self.now);
        record.drop_pages();
        // Expiries raise an alarm, and an administrator has asked for this one.
        let expiries = self.objects.counters.expiries;
        self.store(record);
        self.objects.counters.expiries = expiries;
    }

    /// Removes the record of a released object that needs no further HEAD.
    pub(super) fn end_if_released(&mut self, id: &ObjectId) {
        if self.is_released(id) && self.object_version(id).is_some_and(|record| record.is_settled()) {
            self.remove_record(id);
        }
    }

    pub(in crate::shard) fn end_sessions_in(&mut self, namespace: NamespaceId) {
        let open = self.objects.sessions.by_put().values().filter(|session| session.id.namespace == namespace);
        for id in open.map(|session| session.id.clone()).collect::<Vec<_>>() {
            self.end_session(&id);
        }
    }

    /// Forgets that an empty namespace holds objects.
    pub(in crate::shard) fn disable_objects(&mut self, namespace: NamespaceId) {
        self.objects.namespaces.remove(&namespace);
    }

    pub(in crate::shard) fn unuploaded_and_tombstones(&self, namespace: NamespaceId) -> (u64, u64) {
        let usage = self.objects.table.usage(namespace);
        (usage.only_copies, usage.tombstones)
    }

    /// The dropped objects of `namespace` whose uploads are not settled yet.
    pub fn released_objects(&self, namespace: NamespaceId) -> impl Iterator<Item = &Arc<ObjectRecord>> {
        let keys = self.purges.released.range((namespace, lowest_key())..).map(|(key, ())| key);
        keys.take_while(move |key| key.0 == namespace).filter_map(|key| self.objects.table.records().get(key))
    }

    /// Whether every released object has a record that waits for a HEAD.
    pub(super) fn are_released_valid(&self) -> bool {
        let is_waiting = |record: &Arc<ObjectRecord>| record.is_abandoned() && !record.has_pages() && record.exposed;
        self.purges.released.keys().all(|key| self.objects.table.records().get(key).is_some_and(is_waiting))
    }
}

impl ObjectRecord {
    /// Whether the cluster has the object and the origin is not known to. A folder has no bytes to lose.
    pub(super) fn is_only_copy(&self) -> bool {
        self.has_pages() && self.state() != Some(UploadState::Uploaded) && !self.id.key.is_folder()
    }

    /// Whether it is a manifest whose upload has succeeded, or has left nothing in the origin.
    fn is_settled(&self) -> bool {
        self.state().is_some_and(|state| state == UploadState::Uploaded || !self.exposed)
    }
}
