//! Passes each [`ObjectCommand`] to the file that handles it, and processes the deadlines of objects.
//!
//! Every replica runs this within [`Shard::apply`].

use super::{ExtraTerms, ObjectCommand, ObjectId, ObjectOutcome, ObjectRefusal, ObjectResult, Objects, Stated};
use crate::shard::{Shard, ValueKey};
use quarry_wire::{ids::NamespaceId, key::Key, object::ObjectKey, units::LogTime};

impl Shard {
    pub(in crate::shard) fn apply_object(&mut self, command: ObjectCommand) -> ObjectResult {
        self.objects.enabled = true;
        let done = |()| ObjectOutcome::Done;
        let result = match command {
            ObjectCommand::Enable { namespace } => self.enable_objects(namespace).map(done),
            ObjectCommand::Open { request, object, terms } => {
                self.open_session(request, object, terms, ExtraTerms::default())
            }
            ObjectCommand::Multipart { object, step } => {
                self.enter_version_9();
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
                self.enter_version_9();
                self.record_vanished(&object, revision).map(done)
            }
            ObjectCommand::DeleteFound { request, object } => {
                self.enter_version_9();
                self.delete_objects(request, object.namespace, &[object.key], Some(object.version), None)
            }
            ObjectCommand::DeleteIf { request, object: ObjectId { namespace, key, version }, is_found } => {
                self.enter_version_9();
                let found = if is_found { Some(version) } else { None };
                self.delete_objects(request, namespace, &[key], found, Some(version))
            }
            ObjectCommand::OpenWith { request, object, terms, extra } => {
                self.enter_version_9();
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
            ObjectCommand::AllowUpload(objects) => {
                self.enter_version_13();
                objects.iter().for_each(|object| self.allow_upload(object));
                Ok(ObjectOutcome::Done)
            }
            ObjectCommand::Release(keeper) => {
                self.enter_version_11();
                self.release_objects(&keeper);
                Ok(ObjectOutcome::Done)
            }
            ObjectCommand::StoreMd5 { object, md5 } => {
                self.enter_version_13();
                self.store_md5(&object, md5).map(done)
            }
        };
        // The command may have ended the upload that a hold was waiting for.
        self.end_object_holds();
        result
    }

    /// Processes the deadlines of objects that are due.
    pub(in crate::shard) fn advance_objects(&mut self) {
        self.expire_sessions();
        self.end_object_holds();
        self.objects.requests.forget(self.now, self.settings.outcome_kept);
    }

    pub(in crate::shard) fn next_object_deadline(&self) -> Option<LogTime> {
        let Objects { sessions, requests, .. } = &self.objects;
        let session = sessions.next_end().map(|it| it.end);
        let hold = self.next_object_hold_end().map(|(end, _)| end);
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
                self.remove_value(&ValueKey::new(namespace, key));
            }
        }
        Ok(())
    }

    /// Checks that this shard is the one to store the object `key`.
    pub(super) fn admit_object(&self, namespace: NamespaceId, key: &ObjectKey) -> Result<(), ObjectRefusal> {
        if !self.holds_objects(namespace) {
            return Err(ObjectRefusal::UnknownNamespace(namespace));
        }
        let shard = key.shard(namespace, self.settings.shards);
        if shard == self.id { Ok(()) } else { Err(ObjectRefusal::WrongShard { expected: shard, found: self.id }) }
    }
}
