//! The commit outcomes of a slab, in a vector sorted by slot.
//!
//! Slots usually commit in order, so most inserts append.

use crate::shard::{CommitEntry, CommitOutcome, Committed, Mode};
use quarry_wire::{
    frame::FrameKind, ids::SlotIndex, key::Key, limits::SLOTS_PER_SLAB_MAX, page::Content, version::Version,
};
use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{self, MapAccess, Visitor},
    ser::SerializeMap as _,
};
use std::{fmt, ops::Index};

/// The frame and commit outcome of one slot. Kept small, because there is one per value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(in crate::shard) struct Record {
    pub(in crate::shard) key: Key,
    pub(in crate::shard) version: Version,
    pub(in crate::shard) payload_bytes: u64,
    /// `None` for the common outcome, [`Committed::Applied`].
    other: Option<Box<CommitOutcome>>,
    pub(in crate::shard) payload_crc: u32,
    slot: u16,
    pub(in crate::shard) kind: FrameKind,
}

const _: () = assert!(SLOTS_PER_SLAB_MAX <= 1 << 16);
// The per-value memory cost in docs/operate/sizing.md depends on this size.
const _: () = assert!(size_of::<Record>() == 56);

/// The serialized form of a record. Its slot is the map key.
#[derive(Serialize, Deserialize)]
struct StoredRecord<K> {
    key: K,
    version: Version,
    kind: FrameKind,
    payload_bytes: u64,
    payload_crc: u32,
    outcome: CommitOutcome,
}

impl Record {
    /// Creates the record for `entry`, whose slot must be in range.
    pub(in crate::shard) fn of(entry: &CommitEntry, outcome: CommitOutcome) -> Self {
        let CommitEntry { slot, key, version, kind, payload_bytes, payload_crc, .. } = entry;
        Self {
            key: key.clone(),
            version: *version,
            payload_bytes: *payload_bytes,
            other: if outcome == Ok(Committed::Applied) { None } else { Some(Box::new(outcome)) },
            payload_crc: *payload_crc,
            slot: u16::try_from(slot.0).expect("SLOTS_PER_SLAB_MAX fits in 16 bits"),
            kind: *kind,
        }
    }
    pub(in crate::shard) fn outcome(&self) -> CommitOutcome {
        self.other.as_deref().copied().unwrap_or(Ok(Committed::Applied))
    }
    pub(in crate::shard) const fn content(&self) -> Content {
        Content { kind: self.kind, payload_bytes: self.payload_bytes, payload_crc: self.payload_crc }
    }
    /// An entry that repeats this commit. A record does not keep the mode, so any will do.
    pub(in crate::shard) fn entry(&self) -> CommitEntry {
        let Self { ref key, version, kind, payload_bytes, payload_crc, .. } = *self;
        CommitEntry {
            slot: self.slot(),
            key: key.clone(),
            version,
            kind,
            payload_bytes,
            payload_crc,
            mode: Mode::Replace,
        }
    }
    pub(in crate::shard) const fn is_applied(&self) -> bool {
        self.other.is_none()
    }
    const fn slot(&self) -> SlotIndex {
        SlotIndex(self.slot as u32)
    }
    pub(in crate::shard) fn is_same_frame(&self, entry: &CommitEntry) -> bool {
        self.key == entry.key
            && self.version == entry.version
            && self.kind == entry.kind
            && self.payload_bytes == entry.payload_bytes
            && self.payload_crc == entry.payload_crc
    }
}

/// The records of a slab. Serialized as a map from slot to record.
#[derive(Clone, PartialEq, Eq, Default)]
pub(in crate::shard) struct Records(Vec<Record>);

impl Records {
    fn find(&self, slot: SlotIndex) -> Result<usize, usize> {
        // Fast path: without gaps, the index equals the slot number.
        match self.0.get(slot.0 as usize) {
            Some(found) if found.slot() == slot => Ok(slot.0 as usize),
            _ => self.0.binary_search_by_key(&slot, Record::slot),
        }
    }
    pub(in crate::shard) const fn len(&self) -> usize {
        self.0.len()
    }
    pub(in crate::shard) fn get(&self, slot: &SlotIndex) -> Option<&Record> {
        self.find(*slot).ok().map(|at| &self.0[at])
    }
    pub(in crate::shard) fn insert(&mut self, record: Record) {
        match self.find(record.slot()) {
            Ok(at) => self.0[at] = record,
            Err(at) => self.0.insert(at, record),
        }
    }
    pub(in crate::shard) fn iter(&self) -> impl Iterator<Item = (SlotIndex, &Record)> {
        self.0.iter().map(|record| (record.slot(), record))
    }
    pub(in crate::shard) fn retain(&mut self, wanted: impl Fn(SlotIndex) -> bool) {
        self.0.retain(|record| wanted(record.slot()));
        self.0.shrink_to_fit();
    }
    /// Frees spare capacity once few or no further records are expected.
    pub(in crate::shard) fn shrink(&mut self) {
        self.0.shrink_to_fit();
    }
}

impl Index<&SlotIndex> for Records {
    type Output = Record;
    fn index(&self, slot: &SlotIndex) -> &Record {
        self.get(slot).expect("the indexed slot has a record")
    }
}

impl fmt::Debug for Records {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl Serialize for Records {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.0.len()))?;
        for (slot, record) in self.iter() {
            let Record { ref key, version, kind, payload_bytes, payload_crc, .. } = *record;
            let stored = StoredRecord { key, version, kind, payload_bytes, payload_crc, outcome: record.outcome() };
            map.serialize_entry(&slot, &stored)?;
        }
        map.end()
    }
}

impl<'de> Deserialize<'de> for Records {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Entries;
        impl<'de> Visitor<'de> for Entries {
            type Value = Records;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "records by slot")
            }
            fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Records, A::Error> {
                let mut records = Records::default();
                while let Some((slot, stored)) = entries.next_entry::<SlotIndex, StoredRecord<Key>>()? {
                    if slot.0 >= SLOTS_PER_SLAB_MAX {
                        return Err(de::Error::custom(format_args!("no slab has a {slot}")));
                    }
                    let StoredRecord { key, version, kind, payload_bytes, payload_crc, outcome } = stored;
                    // A record does not keep the mode, so any will do.
                    let mode = Mode::Replace;
                    let entry = CommitEntry { slot, key, version, kind, payload_bytes, payload_crc, mode };
                    records.insert(Record::of(&entry, outcome));
                }
                records.shrink();
                Ok(records)
            }
        }
        deserializer.deserialize_map(Entries)
    }
}
