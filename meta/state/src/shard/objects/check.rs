//! Invariant checks for objects.
//!
//! Decoding a snapshot checks its state. A `step` check compares the states before and after a log entry.

use super::{Manifest, ObjectRecord, Objects, StoredDigests, StoredExtras, sessions::Sessions, table::Table};
use crate::{Feature, Invariant, Violation, shard::Shard};
use quarry_wire::object::{Layout, UploadState};

impl Shard {
    pub(in crate::shard) fn check_objects(&self) -> Result<(), Violation> {
        let objects = &self.objects;
        let is_versioned = if objects.enabled { self.durable.enabled } else { *objects == Objects::default() };
        Violation::unless(is_versioned, Invariant::IndexAgrees, || "an older state has objects".to_owned())?;
        let is_versioned = self.supports(Feature::ObjectExtras) || objects.stored_extras() == StoredExtras::default();
        Violation::unless(is_versioned, Invariant::IndexAgrees, || "an older state has extras".to_owned())?;
        let is_versioned = self.supports(Feature::Digests) || objects.stored_digests() == StoredDigests::default();
        Violation::unless(is_versioned, Invariant::IndexAgrees, || "an older state has digests".to_owned())?;
        let is_indexed = Table::from(Vec::from(objects.table.clone())) == objects.table
            && Sessions::from(Vec::from(objects.sessions.clone())) == objects.sessions
            && self.durable.catalog.unuploaded.puts().eq(&objects.unuploaded_puts());
        Violation::unless(is_indexed, Invariant::IndexAgrees, || "object indexes".to_owned())?;
        for (put, session) in objects.sessions.by_put() {
            let is_valid = self.admit_object(put.namespace, &session.id.key).is_ok()
                && session.end > self.now
                && !self.is_deleted(put.namespace)
                && !objects.has_owner(put);
            Violation::unless(is_valid, Invariant::NothingLeaks, || format!("invalid {session:?}"))?;
            self.check_attempts(session)?;
        }
        objects.all_records().try_for_each(|record| self.check_record(record))?;
        Violation::unless(self.are_replaced_valid(), Invariant::NothingLeaks, || "replaced versions".to_owned())?;
        Violation::unless(self.are_released_valid(), Invariant::NothingLeaks, || "released objects".to_owned())?;
        Violation::unless(self.are_name_lists_valid(), Invariant::IndexAgrees, || "lists of markers".to_owned())?;
        self.check_page_owners()
    }

    fn check_record(&self, record: &ObjectRecord) -> Result<(), Violation> {
        let invalid = || format!("invalid {record:?}");
        let needs_leader = record.wants_upload() || record.is_abandoned() && record.exposed;
        let is_scheduled = if needs_leader { record.due_at.is_some() } else { record.due_at.is_none() };
        // A persist can ask for one more HEAD.
        let is_valid = (is_scheduled || record.is_abandoned() && !record.exposed)
            && record.is_inheritance_valid()
            && record.is_stated_valid()
            && self.admit_object(record.id.namespace, &record.id.key).is_ok()
            && (record.exposed || record.manifest.is_some() && record.leases.is_empty() && record.upload_id.is_empty());
        Violation::unless(is_valid, Invariant::NothingLeaks, invalid)?;
        Violation::unless(self.are_keeps_valid(record), Invariant::DurableMeansDurable, invalid)?;
        let Some(manifest) = &record.manifest else { return Ok(()) };
        let needs_pages = record.awaits_upload() || manifest.state == UploadState::Never;
        let stays = record.is_hold_suspended() || self.supports(Feature::DueUploadsStay) && record.is_upload_due();
        let are_pages_right = if manifest.has_pages {
            manifest.state != UploadState::Expired
                && manifest.hold_end.is_none_or(|end| end > self.now || stays)
                && self.has_only_its_pages(record, manifest)
        } else {
            !needs_pages
                && record.extras.parts.is_none()
                && manifest.hold_end.is_none()
                && Layout::new(manifest.length).is_some()
        };
        Violation::unless(are_pages_right, Invariant::DurableMeansDurable, invalid)
    }

    fn has_only_its_pages(&self, record: &ObjectRecord, manifest: &Manifest) -> bool {
        let id = &record.id;
        let table = record.extras.parts.as_ref();
        self.verify_pages(id, manifest.length, manifest.checksum, table) == Ok(manifest.quota_bytes)
            && self.chosen_pages(id, table).count() == self.durable.catalog.pages_of(id.put()).count()
    }

    /// *Nothing leaks*: every value in a namespace of objects is a page of a session or a manifest.
    fn check_page_owners(&self) -> Result<(), Violation> {
        let sessions = self.objects.sessions.by_put().keys().copied();
        let records = self.objects.all_records().filter(|it| it.has_pages()).map(|it| it.id.put());
        let owned: usize = sessions.chain(records).map(|put| self.durable.catalog.pages_of(put).count()).sum();
        let listed: usize = self.object_namespaces().map(|namespace| self.list(namespace, b"", None).count()).sum();
        let are_durable = self.object_namespaces().all(|namespace| self.is_durable(namespace));
        Violation::unless(are_durable && owned == listed, Invariant::NothingLeaks, || {
            format!("sessions and manifests own {owned} of {listed} pages")
        })
    }

    /// A manifest keeps its contents and digests, and keeps its pages until its upload, the end of its hold or a purge. It stays
    /// uploaded unless it has the pages for another upload.
    pub(in crate::shard) fn check_objects_step(&self, before: &Self) -> Result<(), Violation> {
        Violation::unless(self.removals() >= before.removals(), Invariant::EpochsMonotonic, || {
            "the count of removals decreased".to_owned()
        })?;
        for record in before.objects.table.records().values() {
            // The outer `None` means that the version has no record any more. A record without a manifest is a
            // tombstone.
            let holds = match (&record.manifest, self.object_version(&record.id).map(|new| &new.manifest)) {
                (_, None) | (None, Some(Some(_))) => self.removals() > before.removals(),
                (_, Some(None)) => true,
                (Some(old), Some(Some(new))) => {
                    let is_uploaded = new.state == UploadState::Uploaded;
                    let is_purged = self.purges.batches > before.purges.batches && self.is_released(&record.id);
                    let may_lose_pages = is_uploaded || is_purged || old.hold_end.is_some_and(|end| end <= self.now);
                    (new.length, new.checksum) == (old.length, old.checksum)
                        && self.object_version(&record.id).is_some_and(|new| self.keeps_digests(record, new))
                        && (is_uploaded
                            || old.state != UploadState::Uploaded
                            || old.has_pages && self.supports(Feature::VanishedObjects))
                        && (new.has_pages == old.has_pages || old.has_pages && may_lose_pages)
                }
            };
            Violation::unless(holds, Invariant::DurableMeansDurable, || {
                format!("{record:?} became {:?}", self.object(record.id.namespace, &record.id.key))
            })?;
        }
        self.check_attempts_step(before)
    }
}
