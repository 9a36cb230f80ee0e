//! Stores and removes the records of objects for the commands in this folder, and keeps their pages and counters in step.
//!
//! A *replaced* version was overwritten, but keeps its pages in a table of its own until its upload ends
//! (`replaced.rs`).

use super::{ObjectId, ObjectRecord, ObjectRefusal, Objects};
use crate::shard::{Shard, durable::PutId};
use quarry_wire::object::UploadState;
use std::{collections::BTreeSet, sync::Arc};

impl Shard {
    /// A copy of the record of `id`, which the caller changes and passes to [`Shard::store`]. Fails with `Outdated`
    /// unless the record meets the command's precondition, `applies`.
    pub(super) fn edit(
        &self,
        id: &ObjectId,
        applies: impl FnOnce(&ObjectRecord) -> bool,
    ) -> Result<ObjectRecord, ObjectRefusal> {
        let record = self.upload_record(id).ok_or(ObjectRefusal::Ended)?;
        if applies(record) { Ok((**record).clone()) } else { Err(ObjectRefusal::Outdated { state: record.state() }) }
    }

    /// Inserts or replaces a record, and frees its pages if it no longer has them.
    pub(super) fn store(&mut self, mut record: ObjectRecord) -> Arc<ObjectRecord> {
        self.update_keeps(&mut record);
        record.revision += 1;
        if self.is_replaced(&record.id) {
            return self.store_replaced(record);
        }
        if !record.has_pages() {
            record.extras.parts = None;
        }
        record.trim_stated();
        let record = Arc::new(record);
        let old = self.objects.table.insert(Arc::clone(&record));
        if old.is_none() {
            self.history.record_change();
        }
        if record.has_pages() {
            self.durable.catalog.set_unuploaded(record.id.put(), record.awaits_upload());
        } else if old.as_ref().is_some_and(|old| old.has_pages()) {
            self.free_pages(record.id.put());
        }
        let entered = |state| record.state() == Some(state) && old.as_ref().is_some_and(|it| it.state() != Some(state));
        let counters = &mut self.objects.counters;
        counters.uploads += u64::from(entered(UploadState::Uploaded));
        counters.expiries += u64::from(entered(UploadState::Expired));
        counters.conflicts += u64::from(entered(UploadState::Conflict));
        record
    }

    pub(super) fn remove_record(&mut self, id: &ObjectId) {
        if self.objects.table.remove(id).is_some_and(|record| record.has_pages()) && !self.is_replaced(id) {
            self.free_pages(id.put());
        }
        self.purges.released.remove(&(id.namespace, id.key.clone().into()));
        self.objects.counters.removals += 1;
        self.void_found(id);
    }

    pub(super) fn free_pages(&mut self, put: PutId) {
        self.durable.catalog.set_unuploaded(put, false);
        let keys: Vec<_> = self.durable.catalog.pages_of(put).map(|(key, _)| key.clone()).collect();
        for key in keys {
            self.remove_value(&key);
        }
    }

    /// Tells the catalog whose pages await an upload. Snapshots omit this.
    pub(in crate::shard) fn count_unuploaded(&mut self) {
        for put in self.objects.unuploaded_puts() {
            self.durable.catalog.set_unuploaded(put, true);
        }
    }
}

impl Objects {
    /// The manifests and tombstones, and the replaced versions.
    pub(super) fn all_records(&self) -> impl Iterator<Item = &Arc<ObjectRecord>> {
        self.table.records().values().chain(self.replaced.records().values())
    }

    pub(super) fn has_owner(&self, put: &PutId) -> bool {
        self.table.owner_of(put).or_else(|| self.replaced.owner_of(put)).is_some()
    }

    pub(super) fn unuploaded_puts(&self) -> BTreeSet<PutId> {
        let sessions = self.sessions.by_put().values().filter(|it| it.awaits_upload()).map(|it| it.id.put());
        let records = self.all_records().filter(|it| it.awaits_upload()).map(|it| it.id.put());
        sessions.chain(records).collect()
    }
}

impl ObjectId {
    pub(super) fn put(&self) -> PutId {
        PutId { namespace: self.namespace, anchor: self.key.anchor(), version: self.version }
    }
}
