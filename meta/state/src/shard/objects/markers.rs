//! Markers: objects that are uploaded only after the objects that they name.
//!
//! A session receives its list in bounded entries, and its manifest keeps it until the delete. A due marker is in a
//! queue of its own, so the leader cannot take it for an ordinary upload. No progress is replicated: before every
//! attempt, the leader asks the shards of all named objects for their [`NamedStatus`].

use super::{Detail, ObjectId, ObjectRecord, ObjectRefusal, sessions::Session};
use crate::{Feature, ordered::Map, shard::Shard};
use quarry_wire::{
    ids::NamespaceId,
    object::{NAMED_BYTES_PER_SHARD_MAX, Named, UploadState, named_bytes},
};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The objects that a marker names, in the writer's order. Clones share their memory.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NameList {
    /// The length that the put has announced.
    expected: u32,
    names: Map<u32, Named>,
    /// The sum of their [`named_bytes`].
    bytes: u64,
}

/// How far some named objects are. Of several, the greatest counts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NamedStatus {
    /// The origin has all of them.
    Uploaded,
    /// This one is still to be uploaded.
    Waiting(Detail),
    /// The upload of this one has failed, and is retried.
    Broken(Detail),
    /// This one is missing, or no retry can upload it.
    Unrecoverable(Detail),
}

impl NameList {
    /// The list of a put that will name `expected` objects.
    #[must_use]
    pub fn expecting(expected: u32) -> Self {
        Self { expected, ..Self::default() }
    }

    /// Whether it belongs to an ordinary object.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.expected == 0
    }

    /// The names from position `offset` on.
    pub fn starting_at(&self, offset: u32) -> impl Iterator<Item = &Named> {
        self.names.range(offset..).map(|(_, named)| named)
    }

    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) const fn is_complete(&self) -> bool {
        self.names.len() == self.expected as usize
    }

    fn is_consistent(&self) -> bool {
        self.names.keys().copied().eq((0..self.expected).take(self.names.len()))
            && self.names.values().map(named_bytes).sum::<u64>() == self.bytes
    }
}

impl NamedStatus {
    /// Combines two reports. Of equal kinds, the first stays.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        match (&self, &other) {
            (Self::Uploaded, _)
            | (Self::Waiting(_), Self::Broken(_))
            | (Self::Waiting(_) | Self::Broken(_), Self::Unrecoverable(_)) => other,
            (Self::Waiting(_) | Self::Broken(_) | Self::Unrecoverable(_), _) => self,
        }
    }
}

impl ObjectRecord {
    /// Whether it names other objects.
    #[must_use]
    pub const fn is_marker(&self) -> bool {
        !self.extras.named.is_empty()
    }

    /// Whether an upload of it may have begun.
    #[must_use]
    pub const fn may_be_in_origin(&self) -> bool {
        self.exposed
    }
}

impl Shard {
    /// Like [`Shard::due_uploads`], which leaves them out, for the markers.
    pub fn due_markers(&self, namespace: NamespaceId) -> impl Iterator<Item = &Arc<ObjectRecord>> {
        self.objects.table.queued(&self.objects.table.markers, namespace)
    }

    /// Judges named objects of this shard. Also returns those to persist: the manual ones, and with `restart` those
    /// that have failed or are in conflict.
    #[must_use]
    pub fn judge_named(&self, namespace: NamespaceId, names: &[Named], restart: bool) -> (NamedStatus, Vec<ObjectId>) {
        use UploadState::{Conflict, Failed, Manual, Pending, Uploaded, Uploading};
        let mut status = NamedStatus::Uploaded;
        let mut stopped = Vec::new();
        for (key, version) in names {
            let id = ObjectId { namespace, key: key.clone(), version: *version };
            let current = self.object(namespace, key).filter(|record| record.manifest.is_some());
            let own = current.filter(|record| record.id == id);
            let detail = |what: &str| match own.map_or("", |record| record.detail.as_str()) {
                "" => Detail::new(format!("{what}: {key}")),
                cause => Detail::new(format!("{what}: {key}: {cause}")),
            };
            let waiting = || NamedStatus::Waiting(detail("a named object is not uploaded yet"));
            let unrecoverable = |what: &str| NamedStatus::Unrecoverable(detail(&format!("a named object {what}")));
            let may_restart = restart && own.is_some_and(|record| record.has_pages());
            let found = match own.and_then(|record| record.state()) {
                Some(Uploaded) => continue,
                Some(Pending | Uploading) => waiting(),
                Some(state) if state == Manual || may_restart && matches!(state, Failed | Conflict) => {
                    stopped.push(id);
                    waiting()
                }
                Some(Failed) if own.is_some_and(|record| self.may_recover(record)) => {
                    NamedStatus::Broken(detail("a named object is in state failed"))
                }
                Some(state) => unrecoverable(&format!("is in state {state}")),
                None if self.session_end(&id).is_some() => waiting(),
                None if current.is_some() => unrecoverable("was replaced"),
                None => unrecoverable("is missing"),
            };
            status = status.and(found);
        }
        (status, stopped)
    }

    /// Whether a retry may upload a failed object.
    fn may_recover(&self, record: &ObjectRecord) -> bool {
        let is_unrecoverable = self.supports(Feature::Keeps) && record.is_marker() && record.keeper().is_none();
        !is_unrecoverable && self.lost_page(&record.id).is_none()
    }

    /// Counts the open sessions whose keys start with `prefix`.
    #[must_use]
    pub fn count_puts(&self, namespace: NamespaceId, prefix: &[u8]) -> u64 {
        let ids = self.objects.sessions.by_put().values().map(|session| &session.id);
        ids.filter(|id| id.namespace == namespace && id.key.as_ref().starts_with(prefix)).count() as u64
    }

    pub(super) fn name_objects(&mut self, id: &ObjectId, offset: u32, names: Vec<Named>) -> Result<(), ObjectRefusal> {
        let mut session = self.objects.sessions.get(id).ok_or(ObjectRefusal::Ended)?.clone();
        let list = &mut session.extra.named;
        let stored = list.names.len();
        let end = offset as usize + names.len();
        if end <= stored {
            return Ok(());
        }
        if offset as usize != stored || end > list.expected as usize {
            return Err(ObjectRefusal::WrongNames);
        }
        let bytes: u64 = names.iter().map(named_bytes).sum();
        let open: u64 = self.objects.sessions.by_put().values().map(|it| it.extra.named.bytes).sum();
        if self.objects.table.named_bytes + open + bytes > NAMED_BYTES_PER_SHARD_MAX {
            return Err(ObjectRefusal::TooManyNames);
        }
        list.names.extend((offset..list.expected).zip(names));
        list.bytes += bytes;
        self.objects.sessions.insert(session);
        Ok(())
    }

    /// Whether every list is well formed, every manifest has all of its own, and no tombstone has one.
    pub(super) fn are_name_lists_valid(&self) -> bool {
        let of_session = |session: &Session| session.extra.named.is_consistent();
        let of_record = |record: &Arc<ObjectRecord>| {
            let list = &record.extras.named;
            list.is_consistent() && list.is_complete() && (list.is_empty() || record.manifest.is_some())
        };
        self.objects.sessions.by_put().values().all(of_session) && self.objects.table.records().values().all(of_record)
    }
}
