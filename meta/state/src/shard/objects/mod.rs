//! Objects: sessions, manifests and tombstones. Their pages are durable values, which each of them owns.
//!
//! The shard never contacts an origin. It records what the leader states about one, and decides when pages may go.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `sessions` | opening and publishing, and which pages may be committed |
//! | `multipart` | sessions whose pages arrive in parts |
//! | `attempts`, `completion` | which attempt becomes a part, and how a completion names it |
//! | `record`, `table` | manifests and tombstones, with their indexes |
//! | `extras` | the fields that state version 9 adds to sessions and records |
//! | `digests` | the fields that state version 10 adds |
//! | `uploads` | the states of an upload, holds and eviction |
//! | `overwrite` | the conditions of a put, and what a version inherits from earlier ones |
//! | `replaced` | earlier versions whose uploads finish before the next begins |
//! | `markers` | the lists of objects that are uploaded before another |
//! | `keeps` | the holds that wait for the upload of a marker |
//! | `tombstones` | deletes |
//! | `purge` | dropping objects without a delete in the origin |
//! | `leases` | requests that may still reach the origin |
//! | `judge` | the leader's decisions after a HEAD request to the origin |
//! | `restore` | new generations and resharding |
//! | `read` | queries |
//!
//! Keeps *Nothing leaks*: every page has a session or a manifest. Keeps *Durable means durable*: an object loses its
//! pages only after its upload, its hold, its delete, an overwrite or a purge.

mod attempts;
mod check;
mod command;
mod completion;
mod digests;
mod extras;
mod judge;
mod keeps;
mod leases;
mod markers;
mod multipart;
mod overwrite;
mod purge;
mod read;
mod record;
mod replaced;
mod restore;
mod sessions;
mod table;
mod tombstones;
mod uploads;

pub use attempts::{Comparison, PartExtras};
pub use command::{
    DETAIL_BYTES_MAX, Detail, ObjectCommand, ObjectId, ObjectOutcome, ObjectRefusal, ObjectResult, ObjectTerms,
    UploadEnd,
};
pub use completion::{Completion, CompletionTerms, NamedPart};
pub use digests::Stated;
pub(super) use digests::StoredDigests;
pub(super) use extras::StoredExtras;
pub use extras::{ExtraTerms, Extras};
pub use judge::{NextStep, Seen, SeenObject, foreign_version};
pub use keeps::Keeper;
pub(super) use keeps::StoredKeeps;
pub use leases::{LeaseId, OriginRequest, OriginRules};
pub use markers::{NameList, NamedStatus};
pub use multipart::{MULTIPARTS_MAX, MultipartStep, OpenUpload, RecordedPart};
pub use overwrite::{Condition, Overwrite};
pub use read::{ObjectCount, ObjectTotals};
pub use record::{Manifest, ObjectRecord};
pub(super) use replaced::StoredReplaced;
pub use tombstones::TOMBSTONE_QUOTA_BYTES;

use super::{Shard, durable::PutId};
use crate::requests::Requests;
use keeps::Keeps;
use leases::Leases;
use quarry_wire::{
    ids::NamespaceId,
    key::Key,
    object::{ObjectKey, UploadState},
    units::LogTime,
};
use serde::{Deserialize, Serialize};
use sessions::Sessions;
use std::{collections::BTreeSet, sync::Arc};
use table::Table;

/// The part of a shard's state that version 8 adds.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Objects {
    /// Set by the first [`ObjectCommand`]. Until then, all other fields are empty and snapshots omit them.
    pub(super) enabled: bool,
    namespaces: BTreeSet<NamespaceId>,
    sessions: Sessions,
    table: Table,
    /// Snapshots store this field separately, and only from version 10.
    #[serde(skip)]
    replaced: Table,
    /// The outcomes of opens and deletes.
    requests: Requests<ObjectOutcome>,
    counters: Counters,
}

/// Events since the shard was created.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
struct Counters {
    /// Records removed.
    removals: u64,
    uploads: u64,
    expiries: u64,
    conflicts: u64,
}

impl ObjectId {
    fn put(&self) -> PutId {
        (self.namespace, self.key.anchor(), self.version)
    }
}

impl Shard {
    pub(super) fn apply_object(&mut self, command: ObjectCommand) -> ObjectResult {
        self.objects.enabled = true;
        let done = |()| ObjectOutcome::Done;
        let result = match command {
            ObjectCommand::Enable { namespace } => self.enable_objects(namespace).map(done),
            ObjectCommand::Open { request, object, terms } => {
                self.open_session(request, object, terms, ExtraTerms::default())
            }
            ObjectCommand::Multipart { object, step } => {
                self.cold.since.get_or_insert(self.now);
                self.apply_multipart(&object, step)
            }
            ObjectCommand::Name { object, offset, names } => self.name_objects(&object, offset, names).map(done),
            ObjectCommand::Renew(object) => self.renew_session(&object).map(done),
            ObjectCommand::Abort(object) => {
                self.end_session(&object);
                Ok(ObjectOutcome::Done)
            }
            ObjectCommand::Publish { object, length, checksum } => {
                self.publish_object(&object, length, checksum, None).map(ObjectOutcome::Published)
            }
            ObjectCommand::PublishWith { object, length, checksum, digests } => {
                self.enter_version_10();
                self.publish_object(&object, length, checksum, Stated::of_put(digests)).map(ObjectOutcome::Published)
            }
            ObjectCommand::Persist(objects) => {
                objects.iter().for_each(|object| self.persist(object));
                Ok(ObjectOutcome::Done)
            }
            ObjectCommand::Delete { request, namespace, keys } => {
                self.delete_objects(request, namespace, &keys, None, None)
            }
            ObjectCommand::BeginUpload { object, upload_id } => self.begin_upload(&object, upload_id).map(done),
            ObjectCommand::EndUpload { object, end } => {
                let ended = self.end_upload(&object, end);
                if ended.is_ok() {
                    self.end_if_released(&object);
                }
                ended.map(done)
            }
            ObjectCommand::TakeLease { object, request, not_after_ms } => {
                self.take_lease(&object, &request, not_after_ms).map(ObjectOutcome::Leased)
            }
            ObjectCommand::ReturnLease { object, lease } => self.return_lease(&object, lease).map(done),
            ObjectCommand::Defer { object, revision, after, detail } => {
                self.defer(&object, revision, after, detail).map(done)
            }
            ObjectCommand::Settle { object, revision } => {
                let settled = self.settle_object(&object, revision);
                if settled.is_ok() {
                    self.end_if_released(&object);
                }
                settled.map(done)
            }
            ObjectCommand::Evict(objects) => {
                objects.iter().for_each(|object| self.evict_pages(object));
                Ok(ObjectOutcome::Done)
            }
            ObjectCommand::Vanished { object, revision } => {
                self.cold.since.get_or_insert(self.now);
                self.record_vanished(&object, revision).map(done)
            }
            ObjectCommand::DeleteFound { request, object } => {
                self.cold.since.get_or_insert(self.now);
                self.delete_objects(request, object.namespace, &[object.key], Some(object.version), None)
            }
            ObjectCommand::DeleteIf { request, object: ObjectId { namespace, key, version }, is_found } => {
                self.cold.since.get_or_insert(self.now);
                let found = if is_found { Some(version) } else { None };
                self.delete_objects(request, namespace, &[key], found, Some(version))
            }
            ObjectCommand::OpenWith { request, object, terms, extra } => {
                self.cold.since.get_or_insert(self.now);
                self.open_session(request, object, terms, extra)
            }
            ObjectCommand::WaitOut { object, revision, after, detail } => {
                self.wait_out(&object, revision, after, detail).map(done)
            }
            ObjectCommand::Keep { keeper, names } => {
                self.enter_version_11();
                self.keep_objects(&keeper, &names);
                Ok(ObjectOutcome::Done)
            }
            ObjectCommand::Release(keeper) => {
                self.enter_version_11();
                self.release_objects(&keeper);
                Ok(ObjectOutcome::Done)
            }
        };
        // The command may have ended the upload that a hold was waiting for.
        self.end_object_holds();
        result
    }

    /// Processes the deadlines of objects that are due.
    pub(super) fn advance_objects(&mut self) {
        self.expire_sessions();
        self.end_object_holds();
        self.objects.requests.forget(self.now, self.settings.outcome_kept);
    }

    pub(super) fn next_object_deadline(&self) -> Option<LogTime> {
        let Objects { sessions, table, requests, .. } = &self.objects;
        let session = sessions.next_end().map(|it| it.end);
        let hold = table.next_hold_end().map(|(end, _)| end);
        [session, hold, requests.next_deadline(self.settings.outcome_kept)].into_iter().flatten().min()
    }

    fn enable_objects(&mut self, namespace: NamespaceId) -> Result<(), ObjectRefusal> {
        if !self.is_durable(namespace) {
            return Err(ObjectRefusal::UnknownNamespace(namespace));
        }
        if self.objects.namespaces.insert(namespace) {
            // A restored shard may have adopted orphaned pages before it knew what they are.
            let strays: Vec<Key> = self.list(namespace, b"", None).map(|listed| listed.key.clone()).collect();
            for key in strays {
                self.remove_value(&(namespace, key));
            }
        }
        Ok(())
    }

    /// Checks that this shard is the one to store the object `key`.
    fn admit_object(&self, namespace: NamespaceId, key: &ObjectKey) -> Result<(), ObjectRefusal> {
        if !self.holds_objects(namespace) {
            return Err(ObjectRefusal::UnknownNamespace(namespace));
        }
        let shard = key.shard(namespace, self.settings.shards);
        if shard == self.id { Ok(()) } else { Err(ObjectRefusal::WrongShard { expected: shard, found: self.id }) }
    }

    /// A copy of the record of `id` for [`Shard::store`], if the statement `applies` to it.
    fn edit(&self, id: &ObjectId, applies: impl FnOnce(&ObjectRecord) -> bool) -> Result<ObjectRecord, ObjectRefusal> {
        let record = self.upload_record(id).ok_or(ObjectRefusal::Ended)?;
        if applies(record) { Ok((**record).clone()) } else { Err(ObjectRefusal::Outdated { state: record.state() }) }
    }

    /// Inserts or replaces a record, and frees its pages if it no longer has them.
    fn store(&mut self, mut record: ObjectRecord) -> Arc<ObjectRecord> {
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

    fn remove_record(&mut self, id: &ObjectId) {
        if self.objects.table.remove(id).is_some_and(|record| record.has_pages()) && !self.is_replaced(id) {
            self.free_pages(id.put());
        }
        self.purges.released.remove(&(id.namespace, id.key.clone().into()));
        self.objects.counters.removals += 1;
        self.void_found(id);
    }

    fn free_pages(&mut self, put: PutId) {
        self.durable.catalog.set_unuploaded(put, false);
        let keys: Vec<_> = self.durable.catalog.pages_of(put).map(|(key, _)| key.clone()).collect();
        for key in keys {
            self.remove_value(&key);
        }
    }

    /// Tells the catalog whose pages await an upload. Snapshots omit this.
    pub(super) fn count_unuploaded(&mut self) {
        for put in self.objects.unuploaded_puts() {
            self.durable.catalog.set_unuploaded(put, true);
        }
    }
}

impl Objects {
    /// The manifests and tombstones, and the replaced versions.
    fn all_records(&self) -> impl Iterator<Item = &Arc<ObjectRecord>> {
        self.table.records().values().chain(self.replaced.records().values())
    }

    fn has_owner(&self, put: &PutId) -> bool {
        self.table.owner_of(put).or_else(|| self.replaced.owner_of(put)).is_some()
    }

    fn unuploaded_puts(&self) -> BTreeSet<PutId> {
        let sessions = self.sessions.by_put().values().filter(|it| it.awaits_upload()).map(|it| it.id.put());
        let records = self.all_records().filter(|it| it.awaits_upload()).map(|it| it.id.put());
        sessions.chain(records).collect()
    }
}
