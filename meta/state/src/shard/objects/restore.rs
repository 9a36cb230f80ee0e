//! Objects across a restore or recovery. The cluster may have gone on after the backup: it may have uploaded any
//! object and taken leases that the restored shard lacks.

use super::{ExtraTerms, Extras, ObjectId, ObjectRecord, sessions::Session};
use crate::{Feature, StateVersion, shard::Shard};
use quarry_wire::{object::UploadState, units::LogTime};
use std::sync::Arc;

impl Shard {
    /// Ends all sessions, and assumes the worst about every object that may be uploaded.
    pub(in crate::shard) fn begin_object_generation(&mut self) {
        for session in Vec::<Session>::from(self.objects.sessions.clone()) {
            // The put may have been published after the backup, so only an administrator may delete its pages.
            if self.has_entered(StateVersion::V13) {
                let pages = self.durable.catalog.pages_of(session.id.put()).map(|(key, _)| key.clone());
                for key in Vec::from_iter(pages) {
                    self.disown_value(&key);
                }
            }
            self.end_session(&session.id);
        }
        for replaced in Vec::from(self.objects.replaced.clone()) {
            self.end_replaced(&replaced.id);
        }
        let records = self.objects.table.records().clone();
        for record in records.values().filter(|it| it.state() != Some(UploadState::Never) || it.has_inheritance()) {
            let mut record = ObjectRecord::clone(record);
            record.exposed = true;
            record.leases.restored_at = Some(self.now);
            if record.is_abandoned() || record.wants_upload() {
                record.make_due(self.now);
            }
            self.store(record);
        }
    }

    /// Moves this shard's objects to the `new` shards, which already have their pages. Keeps the rest of each delay.
    pub(in crate::shard) fn reshard_objects(&self, new: &mut [Self]) {
        let now = new[0].now;
        let count = new[0].settings.shards;
        let shift = |at: LogTime| at.after(now.since(self.now));
        let shard_index = |ObjectId { namespace, key, .. }: &ObjectId| key.shard(*namespace, count).0 as usize - 1;
        for to in &mut *new {
            to.objects.enabled |= self.objects.enabled;
            to.objects.namespaces.extend(self.object_namespaces());
        }
        // The sessions own their pages until the new generation ends both.
        for mut session in Vec::<Session>::from(self.objects.sessions.clone()) {
            session.end = shift(session.end);
            let to = &mut new[shard_index(&session.id)];
            // Only state version 9 stores extras. Setting `cold.since` raises the shard to that version.
            if session.extra != ExtraTerms::default() {
                to.cold.since.get_or_insert(now);
            }
            to.objects.sessions.insert(session);
        }
        for record in self.objects.table.records().values() {
            let mut record = ObjectRecord::clone(record);
            record.since = shift(record.since);
            record.due_at = record.due_at.map(shift);
            if let Some(manifest) = &mut record.manifest {
                manifest.hold_end = manifest.hold_end.map(shift);
            }
            let to = &mut new[shard_index(&record.id)];
            // The backup may have caught this shard before it followed the others into state version 11.
            if to.supports(Feature::Keeps)
                && !self.supports(Feature::Keeps)
                && record.is_marker()
                && record.wants_upload()
            {
                to.resume_keeping(&mut record);
                record.revision += 1;
            }
            if record.extras != Extras::default() {
                to.cold.since.get_or_insert(now);
            }
            if self.is_released(&record.id) {
                to.cold.since.get_or_insert(now);
                to.purges.released.insert((record.id.namespace, record.id.key.clone().into()), ());
            }
            to.objects.table.insert(Arc::new(record));
        }
        for record in self.objects.replaced.records().values() {
            let shifted =
                ObjectRecord { since: shift(record.since), due_at: record.due_at.map(shift), ..(**record).clone() };
            new[shard_index(&record.id)].objects.replaced.insert(Arc::new(shifted));
        }
    }
}
