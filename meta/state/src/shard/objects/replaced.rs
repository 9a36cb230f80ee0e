//! Replaced versions whose uploads finish, so that a key which is overwritten faster than it uploads reaches the origin.
//!
//! From state version 10, an overwrite sets the old record aside with its pages, if the origin is already behind. Readers
//! see only the successor, and the leader only the replaced version. When that upload ends in any way, or anything
//! else ends the successor's wait, the successor inherits what the overwrite would have left it. The origin thus sees
//! the same requests as if the overwrite had come later.
//!
//! Invariant: a key has at most one replaced version, and its successor is pending and has sent no request.

use super::{Detail, Extras, ObjectId, ObjectRecord, overwrite::Inherited, table::Table};
use crate::{Feature, shard::Shard};
use quarry_wire::{object::UploadState, units::LogTime};
use std::{sync::Arc, time::Duration};

/// A successor keeps its pages at least this long after its wait, so that its own upload can begin.
const HOLD_AFTER_WAIT: Duration = Duration::from_secs(60);

/// The replaced versions in a snapshot.
pub(in crate::shard) type StoredReplaced = Vec<(Arc<ObjectRecord>, Extras)>;

impl super::Objects {
    pub(in crate::shard) fn stored_replaced(&self) -> StoredReplaced {
        self.replaced.records().values().map(|record| (Arc::clone(record), record.extras.clone())).collect()
    }

    pub(in crate::shard) fn with_replaced(self, stored: StoredReplaced) -> Self {
        let joined = |(record, extras)| Arc::new(ObjectRecord { extras, ..Arc::unwrap_or_clone(record) });
        Self { replaced: Table::from(stored.into_iter().map(joined).collect::<Vec<_>>()), ..self }
    }
}

impl ObjectRecord {
    /// Whether its upload is due and has met no obstacle. A marker's upload depends on other objects.
    pub(super) fn may_finish(&self, now: LogTime) -> bool {
        self.wants_upload() && self.failures == 0 && self.due_at.is_some_and(|at| at <= now) && !self.is_marker()
    }

    /// Whether the origin was behind before this version became due: it has inherited `since` from a version that was
    /// never uploaded. That takes repeated overwrites, so the first overwrite still cancels an upload.
    fn is_behind(&self) -> bool {
        self.due_at > Some(self.since)
    }
}

impl Shard {
    /// The record that the leader may work on under `id`: a replaced version, or one that waits for none.
    #[must_use]
    pub fn upload_record(&self, id: &ObjectId) -> Option<&Arc<ObjectRecord>> {
        self.first_record(id).filter(|record| record.id.version == id.version)
    }

    /// The replaced version of the key of `id`, or else its record.
    pub(super) fn first_record(&self, id: &ObjectId) -> Option<&Arc<ObjectRecord>> {
        self.replaced(id).or_else(|| self.object(id.namespace, &id.key))
    }

    /// The replaced version of the key of `id`.
    pub(super) fn replaced(&self, id: &ObjectId) -> Option<&Arc<ObjectRecord>> {
        self.objects.replaced.get(id)
    }

    pub(super) fn is_replaced(&self, id: &ObjectId) -> bool {
        self.replaced(id).is_some_and(|record| record.id.version == id.version)
    }

    /// Decides whether `new`, which is being published, waits for the upload of a replaced version, and prepares both.
    /// It takes that version's place in the queue.
    pub(super) fn wait_for_replaced(&mut self, new: &mut ObjectRecord) {
        if !self.supports(Feature::ReplacedUploads) || !new.may_finish(self.now) {
            return self.end_replaced(&new.id);
        }
        let Some(first) = self.first_record(&new.id).cloned() else { return };
        if !self.is_replaced(&first.id) {
            if !first.may_finish(self.now) || !first.is_behind() {
                return;
            }
            let Extras { parts, metadata, inherited, .. } = first.extras.clone();
            let extras = Extras { parts, metadata, inherited, ..Extras::default() };
            // Once it is uploaded, the origin is behind from this moment.
            let mut replaced = ObjectRecord { extras, stated: None, since: self.now, ..ObjectRecord::clone(&first) };
            replaced.manifest_mut().hold_end = None;
            self.update_keeps(&mut replaced);
            self.objects.replaced.insert(Arc::new(replaced));
        }
        new.due_at = first.due_at;
        new.detail = Detail::new("an earlier version of the key is uploaded first");
    }

    /// Like [`Shard::store`], for a replaced version.
    pub(super) fn store_replaced(&mut self, record: ObjectRecord) -> Arc<ObjectRecord> {
        let record = Arc::new(record);
        let before = self.objects.replaced.insert(Arc::clone(&record));
        if !record.may_finish(self.now) {
            let is_uploaded = record.state() == Some(UploadState::Uploaded);
            self.objects.counters.uploads += u64::from(is_uploaded);
            let since = if is_uploaded { before.map(|before| before.since) } else { None };
            self.hand_over(&record.id, since);
        }
        record
    }

    /// Cancels the upload of the replaced version of the key of `id`, if there is one.
    pub(super) fn end_replaced(&mut self, id: &ObjectId) {
        self.hand_over(id, None);
    }

    /// Frees the replaced version, and makes its successor due. `behind_since` is set if the origin has caught up.
    fn hand_over(&mut self, id: &ObjectId, behind_since: Option<LogTime>) {
        let Some(replaced) = self.objects.replaced.remove(id) else { return };
        self.free_pages(replaced.id.put());
        let mut next =
            ObjectRecord::clone(self.object(id.namespace, &id.key).expect("a replaced version has a successor"));
        next.extras.inherited = Inherited::of(Some(&replaced), next.inherited_clock()).map(Box::new);
        next.exposed |= next.has_unsettled();
        next.since = behind_since.unwrap_or(next.since);
        next.due_at = Some(self.now);
        next.detail = Detail::default();
        self.extend_hold(next);
    }

    /// Stores a successor whose hold must not end yet: its upload has not had a chance.
    pub(super) fn extend_hold(&mut self, mut record: ObjectRecord) {
        let hold_end = &mut record.manifest_mut().hold_end;
        *hold_end = hold_end.map(|end| end.max(self.now.after(HOLD_AFTER_WAIT)));
        self.store(record);
    }

    pub(super) fn are_replaced_valid(&self) -> bool {
        let is_valid = |replaced: &Arc<ObjectRecord>| {
            let waits = |next: &Arc<ObjectRecord>| {
                next.state() == Some(UploadState::Pending)
                    && (next.due_at, next.exposed, next.is_marker()) == (replaced.due_at, false, false)
                    && next.inherits(replaced.id.version)
            };
            self.supports(Feature::ReplacedUploads)
                && replaced.may_finish(self.now)
                && self.object(replaced.id.namespace, &replaced.id.key).is_some_and(waits)
        };
        self.objects.replaced.records().values().all(is_valid)
    }
}
