//! Deletes. If the origin may hold the object, a tombstone keeps its key until the leader has shown that the origin
//! neither holds it nor can still receive it. Until then the key reads as absent and cannot be created.
//! Only a put that may overwrite takes over a tombstone.

use super::{
    Detail, Extras, Keeps, Leases, NameList, ObjectId, ObjectOutcome, ObjectRecord, ObjectRefusal, ObjectResult,
};
use crate::{
    requests::{RequestId, RequestRefusal},
    shard::Shard,
};
use quarry_wire::{
    ids::NamespaceId,
    object::{Metadata, ObjectKey},
    version::Version,
};
use std::time::Duration;

/// The bytes that a tombstone counts against its namespace's quota.
pub const TOMBSTONE_QUOTA_BYTES: u64 = 1024;

impl Shard {
    /// Deletes `keys`. With `in_origin`, a key without a record gets a tombstone for that version. With `expected`, a
    /// record of another version refuses the whole command.
    pub(super) fn delete_objects(
        &mut self,
        request: RequestId,
        namespace: NamespaceId,
        keys: &[ObjectKey],
        in_origin: Option<Version>,
        expected: Option<Version>,
    ) -> ObjectResult {
        match self.objects.requests.lookup(self.now, self.settings.outcome_kept, request)? {
            Some(outcome @ ObjectOutcome::Deleted(_)) => return Ok(outcome),
            Some(_) => return Err(RequestRefusal::Taken.into()),
            None => {}
        }
        keys.iter().try_for_each(|key| self.admit_object(namespace, key))?;
        // The directory may have seen this shard empty, so a deleted namespace must gain no tombstone.
        if self.is_deleted(namespace) {
            return Err(ObjectRefusal::UnknownNamespace(namespace));
        }
        let mut records = keys.iter().filter_map(|key| self.object(namespace, key));
        if let Some(other) = expected.and_then(|version| records.find(|record| record.id.version != version)) {
            return Err(ObjectRefusal::VersionMismatch(other.manifest.as_ref().map(|_| other.id.version)));
        }
        let delete = |key: &ObjectKey| {
            let unknown = |version| ObjectId { namespace, key: key.clone(), version };
            self.delete_object(namespace, key).or_else(|| in_origin.map(|version| self.add_tombstone(unknown(version))))
        };
        let outcome = ObjectOutcome::Deleted(keys.iter().map(delete).collect());
        let length = self.objects.requests.record(request, &outcome);
        self.charge_outcome(namespace, request, length);
        Ok(outcome)
    }

    fn delete_object(&mut self, namespace: NamespaceId, key: &ObjectKey) -> Option<Version> {
        self.end_replaced(&self.object(namespace, key)?.id.clone());
        let mut record = (**self.object(namespace, key)?).clone();
        let version = record.id.version;
        // The origin can have neither this version nor an earlier one, so no tombstone is needed.
        if !record.exposed && !record.has_inheritance() {
            self.remove_record(&record.id);
            return Some(version);
        }
        record.exposed = true;
        if record.manifest.take().is_some() {
            record.restart(self.now);
            record.extras.metadata = Metadata::default();
            record.extras.named = NameList::default();
        }
        // A repeated delete ends the backoff, as a persist does for an upload.
        if record.due_at.is_none_or(|due_at| due_at > self.now) {
            record.make_due(self.now);
            self.store(record);
        }
        Some(version)
    }

    fn add_tombstone(&mut self, id: ObjectId) -> Version {
        let record = ObjectRecord {
            id,
            manifest: None,
            // The version may have had a record before. Late commands about that one must match no revision or lease,
            // so each removal leaves room for 2^24 revisions.
            revision: self.objects.counters.removals << 24,
            since: self.now,
            due_at: Some(self.now),
            failures: 0,
            detail: Detail::default(),
            upload_id: String::new(),
            exposed: true,
            leases: Leases::default(),
            extras: Extras::default(),
            stated: None,
            keeps: Keeps::default(),
        };
        self.store(record).id.version
    }

    /// Postpones the next HEAD. `revision` is the one that the leader read before a successful HEAD, and `None` after a
    /// failed one.
    pub(super) fn defer(
        &mut self,
        id: &ObjectId,
        revision: Option<u64>,
        after: Duration,
        detail: Detail,
    ) -> Result<(), ObjectRefusal> {
        let mut record = self.edit(id, |it| it.is_abandoned() && revision.is_none_or(|read| read == it.revision))?;
        record.due_at = Some(self.now.after(after));
        record.failures = if revision.is_some() { 0 } else { record.failures.saturating_add(1) };
        if record.manifest.is_none() {
            record.detail = detail;
        }
        self.store(record);
        Ok(())
    }

    /// Records that the origin neither has the object nor can still receive it. This ends a tombstone.
    pub(super) fn settle_object(&mut self, id: &ObjectId, revision: u64) -> Result<(), ObjectRefusal> {
        let mut record = self.edit(id, |it| it.is_abandoned() && it.revision == revision)?;
        if record.manifest.is_none() {
            self.remove_record(id);
            return Ok(());
        }
        record.exposed = false;
        record.leases = Leases::default();
        record.upload_id = String::new();
        record.due_at = None;
        record.failures = 0;
        record.forget_unsettled();
        self.store(record);
        Ok(())
    }

    /// The quota bytes of the tombstones of `namespace`.
    pub(in crate::shard) fn tombstone_bytes(&self, namespace: NamespaceId) -> u64 {
        self.objects.table.usage(namespace).tombstones * TOMBSTONE_QUOTA_BYTES
    }

    /// The quota bytes of `namespace` that eviction can free, now or after the uploads that are under way.
    pub(in crate::shard) fn reclaimable_bytes(&self, namespace: NamespaceId) -> u64 {
        self.reclaimable_object_bytes(namespace)
    }
}
