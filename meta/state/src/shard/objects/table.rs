//! The manifests and tombstones of a shard. Every change passes through this module, which keeps the indexes in step.

use super::{Keeper, ObjectCount, ObjectId, ObjectRecord};
use crate::{
    ordered::{Map, Set},
    shard::{durable::PutId, metadata::Ledger},
};
use quarry_wire::{ids::NamespaceId, key::Key, object::UploadState, units::LogTime};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, sync::Arc};

type RecordKey = (NamespaceId, Key);
/// Records by namespace and time, so that a backlog in one namespace does not hide the work of another.
type Queue = Set<(NamespaceId, LogTime, Key)>;

/// The first key in byte order.
pub(super) fn lowest_key() -> Key {
    Key::new([0]).expect("one byte is a valid key")
}

fn key_of(id: &ObjectId) -> RecordKey {
    (id.namespace, id.key.clone().into())
}

/// The records by key. Snapshots omit the indexes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(from = "Vec<Arc<ObjectRecord>>", into = "Vec<Arc<ObjectRecord>>")]
pub(super) struct Table {
    records: Map<RecordKey, Arc<ObjectRecord>>,
    /// The records that have pages.
    owners: Map<PutId, Key>,
    /// The ends of the holds that are not suspended, except those in `due_holds`.
    holds: Set<(LogTime, RecordKey)>,
    /// The same for the objects whose upload is due. These holds end only before state version 13.
    due_holds: Set<(LogTime, RecordKey)>,
    /// The records that list each keeper.
    pub(super) kept: Map<Keeper, Set<RecordKey>>,
    /// The objects that want an upload, by due time, without the markers.
    pub(super) uploads: Queue,
    pub(super) markers: Queue,
    /// The bytes of the names that all markers list.
    pub(super) named_bytes: u64,
    /// The records that need only a HEAD, by due time.
    pub(super) checks: Queue,
    /// The uploaded objects that still have pages, by the time of their upload.
    pub(super) evictable: Queue,
    /// The objects that want an upload, by age.
    pub(super) backlog: Set<(LogTime, RecordKey)>,
    /// The tombstones by age.
    pub(super) tombstones: Set<(LogTime, RecordKey)>,
    pub(super) states: BTreeMap<UploadState, ObjectCount>,
    usage: BTreeMap<NamespaceId, Usage>,
    pub(super) ledger: Ledger,
}

/// A namespace's totals, beyond what the catalog counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Usage {
    pub(super) tombstones: u64,
    /// The objects that have pages and are not uploaded.
    pub(super) only_copies: u64,
    /// The quota bytes of the pages that can be evicted now or after their upload.
    pub(super) reclaimable_bytes: u64,
}

impl Table {
    pub(super) const fn records(&self) -> &Map<RecordKey, Arc<ObjectRecord>> {
        &self.records
    }

    /// The record of the key of `id`, in any version.
    pub(super) fn get(&self, id: &ObjectId) -> Option<&Arc<ObjectRecord>> {
        self.records.get(&key_of(id))
    }

    /// The manifest that has the pages of `put`.
    pub(super) fn owner_of(&self, put: &PutId) -> Option<&Arc<ObjectRecord>> {
        self.records.get(&(put.namespace, self.owners.get(put)?.clone()))
    }

    pub(super) fn next_hold_end(&self, includes_due: bool) -> Option<(LogTime, &ObjectRecord)> {
        let due = if includes_due { self.due_holds.first() } else { None };
        self.holds.first().into_iter().chain(due).min().map(|(end, key)| (*end, &*self.records[key]))
    }

    pub(super) fn kept_by(&self, keeper: &Keeper) -> impl Iterator<Item = &ObjectRecord> {
        self.kept.get(keeper).into_iter().flat_map(Set::iter).map(|key| &*self.records[key])
    }

    pub(super) fn usage(&self, namespace: NamespaceId) -> Usage {
        self.usage.get(&namespace).copied().unwrap_or_default()
    }

    pub(super) fn queued<'a>(
        &'a self,
        queue: &'a Queue,
        namespace: NamespaceId,
    ) -> impl Iterator<Item = &'a Arc<ObjectRecord>> {
        let own = queue.range((namespace, LogTime(0), lowest_key())..).take_while(move |entry| entry.0 == namespace);
        own.map(move |(_, _, key)| &self.records[&(namespace, key.clone())])
    }

    /// Returns the record that it replaces.
    pub(super) fn insert(&mut self, record: Arc<ObjectRecord>) -> Option<Arc<ObjectRecord>> {
        let old = self.remove(&record.id);
        self.index(&record, true);
        self.ledger.add(record.id.namespace, record.usage());
        self.records.insert(key_of(&record.id), record);
        old
    }

    pub(super) fn remove(&mut self, id: &ObjectId) -> Option<Arc<ObjectRecord>> {
        let record = self.records.remove(&key_of(id))?;
        self.index(&record, false);
        self.ledger.subtract(id.namespace, record.usage());
        Some(record)
    }

    /// Adds a record to the indexes, or removes it.
    fn index(&mut self, record: &ObjectRecord, add: bool) {
        let (namespace, key) = key_of(&record.id);
        let queued = |at| (namespace, at, key.clone());
        let timed = |at| (at, (namespace, key.clone()));
        if let Some(due_at) = record.due_at {
            let uploads = if record.is_marker() { &mut self.markers } else { &mut self.uploads };
            toggle(if record.wants_upload() { uploads } else { &mut self.checks }, queued(due_at), add);
        }
        count(&mut self.named_bytes, record.extras.named.bytes(), add);
        if record.wants_upload() {
            toggle(&mut self.backlog, timed(record.since), add);
        }
        let Some(manifest) = &record.manifest else {
            toggle(&mut self.tombstones, timed(record.since), add);
            return adjust(&mut self.usage, namespace, |usage| count(&mut usage.tombstones, 1, add));
        };
        adjust(&mut self.states, manifest.state, |total| {
            count(&mut total.objects, 1, add);
            count(&mut total.bytes, manifest.length, add);
        });
        for keeper in &record.keeps.by {
            let keys = self.kept.or_default(keeper.clone());
            toggle(keys, (namespace, key.clone()), add);
            if keys.is_empty() {
                self.kept.remove(keeper);
            }
        }
        if let Some(end) = manifest.hold_end
            && !record.is_hold_suspended()
        {
            toggle(if record.is_upload_due() { &mut self.due_holds } else { &mut self.holds }, timed(end), add);
        }
        if !manifest.has_pages {
            return;
        }
        if add {
            self.owners.insert(record.id.put(), key.clone());
        } else {
            self.owners.remove(&record.id.put());
        }
        if manifest.state == UploadState::Uploaded {
            toggle(&mut self.evictable, queued(record.since), add);
        }
        if record.is_only_copy() {
            adjust(&mut self.usage, namespace, |usage| count(&mut usage.only_copies, 1, add));
        }
        if matches!(manifest.state, UploadState::Pending | UploadState::Uploading | UploadState::Uploaded) {
            adjust(&mut self.usage, namespace, |usage| count(&mut usage.reclaimable_bytes, manifest.quota_bytes, add));
        }
    }
}

fn toggle<T: Ord + Clone>(set: &mut Set<T>, entry: T, add: bool) {
    if add { set.insert(entry) } else { set.remove(&entry) }
}

/// Wraps, because a damaged snapshot is indexed before it is checked.
const fn count(total: &mut u64, amount: u64, add: bool) {
    *total = if add { total.wrapping_add(amount) } else { total.wrapping_sub(amount) };
}

/// Changes a total, and drops it at zero so that equal contents give equal tables.
fn adjust<K: Ord + Copy, V: Default + PartialEq>(totals: &mut BTreeMap<K, V>, key: K, change: impl FnOnce(&mut V)) {
    let total = totals.entry(key).or_default();
    change(total);
    if *total == V::default() {
        totals.remove(&key);
    }
}

impl From<Vec<Arc<ObjectRecord>>> for Table {
    fn from(records: Vec<Arc<ObjectRecord>>) -> Self {
        let mut table = Self::default();
        for record in records {
            table.insert(record);
        }
        table
    }
}

impl From<Table> for Vec<Arc<ObjectRecord>> {
    fn from(table: Table) -> Self {
        table.records.values().cloned().collect()
    }
}
