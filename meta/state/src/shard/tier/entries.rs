//! [`Tier`]: a shard's disks and disk entries, indexed by key and by place.
//!
//! `apply.rs` and deletes change it. The planners of spills, loads and moves read it.

use super::DiskReport;
use crate::{
    ordered::Map,
    shard::{
        ValueKey,
        memory::holdings::Memory,
        metadata::{Ledger, sizes},
        namespace_totals::NamespaceTotals,
    },
};
use quarry_wire::{
    ids::{NodeId, RegionId, RegionIndex},
    key::Key,
    limits::GROUP_MARKER_PREFIX,
    page::Content,
    version::Version,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// What a shard has recorded on one disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DiskUsage {
    /// The number of values.
    pub values: u64,
    /// The bytes of their payloads.
    pub bytes: u64,
}

impl DiskUsage {
    const fn add(&mut self, content: Content) {
        self.values += 1;
        self.bytes += content.payload_bytes;
    }
}

impl DiskReport {
    /// The disk that the shard records once it has dropped the void entries.
    pub(super) fn disk(self) -> Option<Disk> {
        self.id.map(|id| Disk { id, is_online: self.is_online })
    }
}

/// The disk tier of one shard.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Tier {
    pub(super) disks: BTreeMap<NodeId, Disk>,
    pub(in crate::shard) entries: Map<ValueKey, Entry>,
    /// The key of the entry at each place.
    #[serde(skip)]
    pub(super) places: Map<Place, ValueKey>,
    /// The totals of each node that has a place.
    #[serde(skip)]
    pub(super) usage: BTreeMap<NodeId, DiskUsage>,
    #[serde(skip)]
    pub(in crate::shard) ledger: Ledger,
    /// The payloads of the entries that have a place.
    #[serde(skip)]
    pub(in crate::shard) payload_bytes: NamespaceTotals,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Disk {
    pub(super) id: u64,
    pub(super) is_online: bool,
}

/// The location of a frame in the disk tier.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(super) struct Place {
    pub(super) node: NodeId,
    /// The ring position on that node's disk.
    pub(super) position: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(in crate::shard) struct Entry {
    pub(in crate::shard) version: Version,
    pub(in crate::shard) content: Content,
    /// Where the frame lies. Only a [marker](is_marker) may have an entry without a frame.
    pub(super) place: Option<Place>,
}

/// Whether `key` marks a group of blocks as cleared. The mere existence of such a value hides blocks, which may stay on
/// disk for longer than it does. It therefore keeps an entry until it is deleted, with or without a copy.
#[must_use]
pub fn is_marker(key: &Key) -> bool {
    key.as_bytes().starts_with(GROUP_MARKER_PREFIX.as_bytes())
}

impl Tier {
    /// Rebuilds what a snapshot omits.
    pub(in crate::shard) fn indexed(self) -> Self {
        let mut places = Vec::from_iter(self.entries.iter().filter_map(|(key, it)| Some((it.place?, key.clone()))));
        places.sort_unstable_by_key(|(place, _)| *place);
        Self {
            places: places.into_iter().collect(),
            usage: self.count_usage(),
            ledger: self.count_metadata(),
            payload_bytes: self.count_payloads(),
            ..self
        }
    }

    /// The ID of the disk that the shard knows at `node`.
    pub(super) fn disk_of(&self, node: NodeId) -> Option<u64> {
        self.disks.get(&node).map(|disk| disk.id)
    }

    /// Whether the disk of `node` is online, and the node may get the slabs that loads need.
    pub(super) fn is_disk_usable(&self, memory: &Memory, node: NodeId) -> bool {
        self.disks.get(&node).is_some_and(|disk| disk.is_online)
            && memory.is_open(RegionId { node, index: RegionIndex(0) })
    }

    /// The place of `entry`, if a load can read it now.
    pub(super) fn readable_place(&self, memory: &Memory, entry: &Entry) -> Option<Place> {
        entry.place.filter(|place| self.is_disk_usable(memory, place.node))
    }

    pub(super) fn count_usage(&self) -> BTreeMap<NodeId, DiskUsage> {
        let mut usage = BTreeMap::<NodeId, DiskUsage>::new();
        for entry in self.entries.values() {
            if let Some(Place { node, .. }) = entry.place {
                usage.entry(node).or_default().add(entry.content);
            }
        }
        usage
    }

    pub(super) fn count_payloads(&self) -> NamespaceTotals {
        let placed = self.entries.iter().filter(|(_, entry)| entry.place.is_some());
        placed.map(|(key, entry)| (key.namespace, entry.content.payload_bytes)).collect()
    }

    pub(in crate::shard) fn count_metadata(&self) -> Ledger {
        self.entries.keys().map(|key| (key.namespace, sizes::disk_entry(&key.key))).collect()
    }

    pub(super) fn insert(&mut self, key: ValueKey, entry: Entry) {
        self.remove(&key);
        if let Some(place) = entry.place {
            // A disk that was restored from an older image writes to the same positions again, so another entry may
            // still claim this place.
            self.lose(place);
            self.places.insert(place, key.clone());
            self.payload_bytes.add(key.namespace, entry.content.payload_bytes);
            self.usage.entry(place.node).or_default().add(entry.content);
        }
        self.ledger.add(key.namespace, sizes::disk_entry(&key.key));
        self.entries.insert(key, entry);
    }

    pub(in crate::shard) fn remove(&mut self, key: &ValueKey) -> Option<Entry> {
        let entry = self.entries.remove(key)?;
        self.ledger.subtract(key.namespace, sizes::disk_entry(&key.key));
        if let Some(place @ Place { node, .. }) = entry.place {
            self.places.remove(&place);
            self.payload_bytes.subtract(key.namespace, entry.content.payload_bytes);
            let usage = self.usage.get_mut(&node).expect("every place is counted");
            usage.values -= 1;
            usage.bytes -= entry.content.payload_bytes;
            if usage.values == 0 {
                self.usage.remove(&node);
            }
        }
        Some(entry)
    }

    /// Drops the copy at `place`, and returns its key. A group marker keeps its entry, without a place.
    pub(super) fn lose(&mut self, place: Place) -> Option<ValueKey> {
        let key = self.places.get(&place)?.clone();
        let entry = self.remove(&key)?;
        if is_marker(&key.key) {
            self.insert(key.clone(), Entry { place: None, ..entry });
        }
        Some(key)
    }

    /// The places on the disk of `node` before `end`, oldest first.
    pub(super) fn before(&self, node: NodeId, end: u64) -> impl Iterator<Item = Place> {
        self.places.range(Place { node, position: 0 }..Place { node, position: end }).map(|(place, _)| *place)
    }

    /// All places on the disk of `node`, oldest first.
    pub(super) fn places_of(&self, node: NodeId) -> impl Iterator<Item = Place> {
        self.before(node, u64::MAX)
    }

    /// The places that `report` makes void: those before its tail, or all if the node has another disk or none.
    pub(super) fn voided_by(&self, report: DiskReport) -> impl Iterator<Item = Place> {
        let is_same_disk = self.disk_of(report.node) == report.id;
        self.before(report.node, if is_same_disk { report.tail } else { u64::MAX })
    }
}
