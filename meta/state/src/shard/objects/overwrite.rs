//! Overwrites: one publish swaps the version of a key, and the new record inherits what the origin has of the old ones.
//!
//! The origin holds only one version, so a clock describes all that it may hold. Only the versions with an unfinished
//! upload or an unanswered request need an entry. The leader clears those before it begins the next upload.
//!
//! Keeps *Overwritten stays overwritten*: no request of an earlier version can take effect after a later commit.

use super::{Detail, LeaseId, Leases, ObjectId, ObjectRecord, ObjectRefusal, OriginRules, Seen, sessions::Session};
use crate::{
    Feature,
    shard::{Shard, durable::PutId},
};
use quarry_wire::{
    object::{UploadMode, UploadState},
    version::{HybridClock, Version},
};
use serde::{Deserialize, Serialize};
use std::{sync::Arc, time::Duration};

/// Only deletes and restores add entries while earlier ones remain. Beyond this number, the oldest are merged.
const UNSETTLED_MAX: usize = 4;

/// The terms of a put in a namespace with the option overwrite.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Overwrite {
    /// What the key must have, at the open and at the publish.
    pub condition: Condition,
    /// The origin may hold a version up to this clock that the shard does not know.
    pub in_origin: Option<HybridClock>,
}

/// What a put requires of its key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Condition {
    /// Nothing.
    Any,
    /// It has no object. It may have a tombstone.
    Absent,
    /// It has an object of this version.
    Version(Version),
    /// Like `Version`, for an object that only the origin has. It holds until the key gets a record.
    Found(Version),
}

/// What a record has taken over from the earlier versions of its key. An upload of its own version ends it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Inherited {
    /// An upload replaces, and a delete removes, any version that Quarry wrote up to this clock.
    up_to: HybridClock,
    /// Oldest first. Invariant: empty unless the record is exposed, and while it is uploading.
    unsettled: Vec<Unsettled>,
}

/// An earlier version that may still change the origin.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Unsettled {
    version: Version,
    upload_id: String,
    leases: Leases,
}

impl Inherited {
    /// What the successor of `old` inherits; `None` if the origin has nothing of the key.
    pub(super) fn of(old: Option<&ObjectRecord>, in_origin: Option<HybridClock>) -> Option<Self> {
        let earlier = old.and_then(|old| old.extras.inherited.as_deref());
        let exposed = old.filter(|old| old.exposed);
        let up_to = in_origin.max(earlier.map(|it| it.up_to)).max(exposed.map(|old| old.id.version.clock))?;
        let mut unsettled = earlier.map(|it| it.unsettled.clone()).unwrap_or_default();
        if let Some(old) = exposed.filter(|old| !old.upload_id.is_empty() || !old.leases.is_empty()) {
            let version = old.id.version;
            let upload_id = old.upload_id.clone();
            let leases = old.leases.clone();
            unsettled.push(Unsettled { version, upload_id, leases });
        }
        if unsettled.len() > UNSETTLED_MAX {
            let oldest = unsettled.remove(0);
            unsettled[0].leases.absorb(oldest.leases);
        }
        Some(Self { up_to, unsettled })
    }
}

impl Shard {
    /// Checks that a put may take its key now. Without `overwrite`, the key must have no record.
    ///
    /// A put takes over a tombstone only if its own upload finishes the delete. That excludes another program's object.
    ///
    /// # Errors
    /// `Exists` or `VersionMismatch`.
    pub fn admit_put(
        &self,
        id: &ObjectId,
        upload: UploadMode,
        overwrite: Option<Overwrite>,
    ) -> Result<(), ObjectRefusal> {
        let condition = overwrite.map(|it| it.condition);
        let Some(record) = self.object(id.namespace, &id.key) else {
            let needs_record = matches!(condition, Some(Condition::Version(_)));
            return if needs_record { Err(ObjectRefusal::VersionMismatch(None)) } else { Ok(()) };
        };
        let live = record.manifest.as_ref().map(|_| record.id.version);
        let may_replace = match condition {
            None => false,
            Some(_) if record.id.version == id.version => false,
            Some(Condition::Version(expected) | Condition::Found(expected)) => {
                return if live == Some(expected) { Ok(()) } else { Err(ObjectRefusal::VersionMismatch(live)) };
            }
            Some(condition) if live.is_some() => condition == Condition::Any,
            // The key has a tombstone. Clock 0 marks that of another program's object.
            Some(Condition::Any | Condition::Absent) => upload == UploadMode::Auto && record.id.version.clock.0 > 0,
        };
        if may_replace { Ok(()) } else { Err(ObjectRefusal::Exists(Arc::clone(record))) }
    }

    /// Checks the condition with which a multipart upload is completed. Without a record, the key has the version that
    /// the open found in the origin, and the client has asked the origin again.
    pub(super) fn admit_completion(&self, session: &Session, condition: Condition) -> Result<(), ObjectRefusal> {
        let in_origin = session.extra.overwrite.and_then(|it| it.in_origin);
        let condition = match condition {
            Condition::Any => return Ok(()),
            Condition::Version(version) if in_origin == Some(version.clock) => Condition::Found(version),
            Condition::Absent | Condition::Version(_) | Condition::Found(_) => condition,
        };
        self.admit_put(&session.id, session.terms.upload, Some(Overwrite { condition, in_origin }))
    }

    /// Removes the record that `new` replaces, if any, and returns `new` with its inheritance.
    pub(super) fn succeed(&mut self, mut new: ObjectRecord, overwrite: Option<Overwrite>) -> ObjectRecord {
        self.wait_for_replaced(&mut new);
        let old = self.object(new.id.namespace, &new.id.key).cloned();
        let mut inherited = Inherited::of(old.as_deref(), overwrite.and_then(|it| it.in_origin));
        if let Some(replaced) = self.replaced(&new.id) {
            // The replaced version keeps its own requests, and may reach the origin at any moment.
            let up_to = inherited.map(|it| it.up_to).unwrap_or_default().max(replaced.id.version.clock);
            inherited = Some(Inherited { up_to, unsettled: Vec::new() });
        }
        new.extras.inherited = inherited.map(Box::new);
        new.exposed |= new.has_unsettled();
        if let Some(old) = old {
            if self.supports(Feature::ReplacedUploads) && old.wants_upload() && new.wants_upload() {
                // An overwrite does not bring the origin closer.
                new.since = old.since;
            }
            self.remove_record(&old.id);
        }
        new
    }

    /// Turns `Found` into `Version` in the open sessions of the key of `id`, whose record was just removed. What their
    /// HEAD found in the origin is outdated, so they must not succeed on a key without a record.
    pub(super) fn void_found(&mut self, id: &ObjectId) {
        let first = PutId { version: Version::default(), ..id.put() };
        let sessions = self.objects.sessions.by_put().range(first..);
        let void = |session: &Session| {
            if session.id.key != id.key {
                return None;
            }
            let overwrite = session.extra.overwrite?;
            let Condition::Found(version) = overwrite.condition else { return None };
            let mut session = session.clone();
            session.extra.overwrite = Some(Overwrite { condition: Condition::Version(version), ..overwrite });
            Some(session)
        };
        let near = sessions.take_while(|(put, _)| put.namespace == first.namespace && put.anchor == first.anchor);
        for session in near.filter_map(|(_, session)| void(session)).collect::<Vec<_>>() {
            self.objects.sessions.insert(session);
        }
    }

    /// Returns a lease of the earlier version `id` to its successor. Returns whether that had the lease.
    pub(super) fn return_inherited_lease(&mut self, id: &ObjectId, lease: LeaseId) -> bool {
        let Some(mut record) = self.first_record(id).map(|it| ObjectRecord::clone(it)) else {
            return false;
        };
        let mut entries = record.extras.inherited.iter_mut().flat_map(|it| &mut it.unsettled);
        let is_returned = entries.any(|it| it.version == id.version && it.leases.give_back(lease));
        if is_returned {
            record.due_at = record.due_at.map(|due_at| due_at.min(self.now));
            self.store(record);
        }
        is_returned
    }

    /// Records that the earlier uploads are aborted, and delays this one by `after`. Zero means that no earlier request
    /// can take effect any more.
    pub(super) fn wait_out(
        &mut self,
        id: &ObjectId,
        revision: u64,
        after: Duration,
        detail: Detail,
    ) -> Result<(), ObjectRefusal> {
        let mut record = self.edit(id, |it| it.wants_upload() && it.has_unsettled() && it.revision == revision)?;
        if after.is_zero() {
            record.forget_unsettled();
        } else {
            for entry in record.extras.inherited.iter_mut().flat_map(|it| &mut it.unsettled) {
                entry.upload_id = String::new();
            }
            record.due_at = Some(self.now.after(after));
        }
        record.manifest_mut().state = UploadState::Pending;
        record.detail = detail;
        self.store(record);
        Ok(())
    }
}

impl ObjectRecord {
    /// Whether `version` is an earlier one, which an upload replaces and a delete removes.
    #[must_use]
    pub fn inherits(&self, version: Version) -> bool {
        version != self.id.version && self.extras.inherited.as_ref().is_some_and(|it| version.clock <= it.up_to)
    }

    /// The versions and IDs of the earlier uploads that the leader must abort before it sends a HEAD.
    pub fn inherited_uploads(&self) -> impl Iterator<Item = (Version, &str)> {
        self.unsettled().iter().filter(|it| !it.upload_id.is_empty()).map(|it| (it.version, it.upload_id.as_str()))
    }

    /// Whether the origin may hold an earlier version, so that the key must not become free without a delete there.
    #[must_use]
    pub const fn has_inheritance(&self) -> bool {
        self.extras.inherited.is_some()
    }

    pub(super) fn inherited_clock(&self) -> Option<HybridClock> {
        self.extras.inherited.as_ref().map(|it| it.up_to)
    }

    /// Whether an earlier version may still change the origin.
    pub(super) fn has_unsettled(&self) -> bool {
        !self.unsettled().is_empty()
    }

    /// Like [`Leases::wait`], for the requests of the earlier versions.
    pub(super) fn inherited_wait(&self, seen: &Seen, rules: &OriginRules) -> Duration {
        self.unsettled().iter().map(|it| it.leases.wait(rules, seen.origin_ms, seen.sent_at)).max().unwrap_or_default()
    }

    pub(super) fn forget_unsettled(&mut self) {
        if let Some(inherited) = &mut self.extras.inherited {
            inherited.unsettled = Vec::new();
        }
    }

    /// Whether its inheritance is bounded, and its own upload has waited for the earlier ones.
    pub(super) fn is_inheritance_valid(&self) -> bool {
        let is_waiting = self.exposed && self.state() != Some(UploadState::Uploading);
        self.unsettled().len() <= UNSETTLED_MAX
            && (is_waiting || !self.has_unsettled())
            && !(self.has_inheritance() && self.state() == Some(UploadState::Uploaded))
    }

    fn unsettled(&self) -> &[Unsettled] {
        self.extras.inherited.as_deref().map_or(&[], |it| it.unsettled.as_slice())
    }
}
