//! The disk tier: copies of `cache` values on the disks of data nodes. State version 10 adds this.
//!
//! An *entry* says what a value contains and where one node has written it. Eviction and the loss of memory keep the
//! entry, and a load brings the value back. Entries belong to a disk and not to an incarnation, so they outlast restarts.
//!
//! Keeps *Deleted stays deleted* and *No wrong value* (`tests/models/src/tier.rs`):
//!
//! - An entry is made only from a slot that still holds the current value. Disks never offer keys.
//! - A put, a delete and a clear remove it in the same apply, also while its disk is away.
//! - A load is published only if the entry still names its version and content.
//!
//! `backlog`, `spills`, `loads` and `moves` plan the leader's jobs, and `grace` keeps eviction from overtaking them.

mod backlog;
mod grace;
mod loads;
mod moves;
mod spills;

pub use backlog::{Backlog, SpillJob};
pub use grace::WriteGrace;
pub use loads::PlannedDiskLoad;
pub use moves::{DiskFrame, DiskMove, DiskMoveBatch};
pub use spills::{SpillTarget, SpillTargets, SpilledFrame, Unspilled, Writing};

use super::{
    CommitEntry, CommitOutcome, CommitRefusal, Committed, MoveRequest, Proposed, Shard, ShardOutcome,
    durable::ValueKey, writes::grants::Slot,
};
use crate::{Feature, Invariant, Violation, ordered::Map};
use quarry_wire::{
    grant::{Class, Purpose},
    ids::{GrantId, NamespaceId, NodeId, Ordinal, RegionId, RegionIndex, SlotIndex},
    key::Key,
    limits::{DISK_VALUES_MAX, GROUP_MARKER_PREFIX},
    page::Content,
    version::Version,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A command drops at most this many entries, so that it delays other commands only briefly.
const DROPS_MAX: usize = 4096;

/// A command of state version 10 about the disk tier.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TierCommand {
    /// Follows a node's report of its disk, by one batch. [`Shard::disk_update`] says whether another is needed.
    Disk(DiskReport),
    /// Records the frames that a node has written to its disk.
    Spilled {
        /// The node.
        node: NodeId,
        /// The ID of its disk.
        disk: u64,
        /// For each slab, its slots with their positions on the disk.
        slabs: Vec<(GrantId, Vec<(SlotIndex, u64)>)>,
    },
    /// Drops the entries whose frames a load has found damaged or overwritten.
    Lost {
        /// The node.
        node: NodeId,
        /// Their positions on its disk.
        positions: Vec<u64>,
    },
    /// Grants a slab into which a node loads values from its disk.
    GrantLoad {
        /// The proposing meta node, recorded as the signer.
        meta: NodeId,
        /// The slab.
        asked: MoveRequest,
        /// Its location.
        holder: Proposed,
    },
    /// Records the frames that a node has copied from another node's disk. Needs state version 11.
    Moved {
        /// The two disks.
        disks: DiskMove,
        /// The old and the new position of each frame.
        positions: Vec<(u64, u64)>,
    },
}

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

/// What a data node says about its disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DiskReport {
    /// The node.
    pub node: NodeId,
    /// The ID of its disk; `None` if it has none.
    pub id: Option<u64>,
    /// Everything before this position is overwritten.
    pub tail: u64,
    /// Whether the disk serves reads.
    pub is_online: bool,
}

/// The disk tier of one shard.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Tier {
    disks: BTreeMap<NodeId, Disk>,
    pub(super) entries: Map<ValueKey, Entry>,
    /// The key of the entry at each place.
    #[serde(skip)]
    places: Map<Place, ValueKey>,
    /// The totals of each node that has a place.
    #[serde(skip)]
    usage: BTreeMap<NodeId, DiskUsage>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Disk {
    id: u64,
    is_online: bool,
}

/// A node, and a position on its disk.
type Place = (NodeId, u64);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Entry {
    pub(super) version: Version,
    pub(super) content: Content,
    /// `None` only for a [marker](is_marker).
    place: Option<Place>,
}

/// Whether `key` marks a group of blocks as cleared. The mere existence of such a value hides blocks, which may stay on
/// disk for longer than it does. It therefore keeps an entry until it is deleted, with or without a copy.
#[must_use]
pub fn is_marker(key: &Key) -> bool {
    key.as_bytes().starts_with(GROUP_MARKER_PREFIX.as_bytes())
}

impl Tier {
    /// Rebuilds what a snapshot omits.
    pub(super) fn indexed(self) -> Self {
        let mut places = Vec::from_iter(self.entries.iter().filter_map(|(key, it)| Some((it.place?, key.clone()))));
        places.sort_unstable_by_key(|(place, _)| *place);
        Self { places: places.into_iter().collect(), usage: self.count_usage(), ..self }
    }

    fn count_usage(&self) -> BTreeMap<NodeId, DiskUsage> {
        let mut usage = BTreeMap::<NodeId, DiskUsage>::new();
        for entry in self.entries.values() {
            if let Some((node, _)) = entry.place {
                usage.entry(node).or_default().add(entry.content);
            }
        }
        usage
    }

    fn insert(&mut self, key: ValueKey, entry: Entry) {
        self.remove(&key);
        if let Some(place) = entry.place {
            // An old image of a disk gives its positions out again.
            self.lose(place);
            self.places.insert(place, key.clone());
            self.usage.entry(place.0).or_default().add(entry.content);
        }
        self.entries.insert(key, entry);
    }

    pub(super) fn remove(&mut self, key: &ValueKey) -> Option<Entry> {
        let entry = self.entries.remove(key)?;
        if let Some(place @ (node, _)) = entry.place {
            self.places.remove(&place);
            let usage = self.usage.get_mut(&node).expect("every place is counted");
            usage.values -= 1;
            usage.bytes -= entry.content.payload_bytes;
            if usage.values == 0 {
                self.usage.remove(&node);
            }
        }
        Some(entry)
    }

    /// Drops the copy at `place`, and returns its key.
    fn lose(&mut self, place: Place) -> Option<ValueKey> {
        let key = self.places.get(&place)?.clone();
        let entry = self.remove(&key)?;
        if is_marker(&key.1) {
            self.entries.insert(key.clone(), Entry { place: None, ..entry });
        }
        Some(key)
    }

    /// The places on the disk of `node` before `end`, oldest first.
    fn before(&self, node: NodeId, end: u64) -> impl Iterator<Item = Place> {
        self.places.range((node, 0)..(node, end)).map(|(place, _)| *place)
    }

    /// The end of the places that `report` makes void, and the disk that follows once they are gone.
    fn follow(&self, report: DiskReport) -> (u64, Option<Disk>) {
        let is_same = self.disks.get(&report.node).map(|disk| disk.id) == report.id;
        (if is_same { report.tail } else { u64::MAX }, report.id.map(|id| Disk { id, is_online: report.is_online }))
    }
}

impl Shard {
    pub(super) fn apply_tier(&mut self, command: TierCommand) -> ShardOutcome {
        self.enter_version_10();
        match command {
            TierCommand::Disk(report) => self.follow_disk(report),
            TierCommand::Spilled { node, disk, slabs } => {
                if self.disk_of(node) == Some(disk) {
                    slabs.iter().for_each(|(grant, frames)| self.record_spilled(node, *grant, frames));
                }
            }
            TierCommand::Lost { node, positions } => positions.into_iter().for_each(|at| self.overwrite((node, at))),
            TierCommand::Moved { disks, positions } => {
                self.enter_version_11();
                self.record_moved(disks, &positions);
            }
            TierCommand::GrantLoad { meta, asked, holder } => {
                return ShardOutcome::Grant(self.grant_to_holders(meta, Purpose::Load, asked, &[holder]));
            }
        }
        ShardOutcome::Tier
    }

    fn follow_disk(&mut self, report: DiskReport) {
        let node = report.node;
        let (end, next) = self.tier.follow(report);
        let is_replaced = self.disk_of(node) != report.id;
        if self.tier.disks.is_empty() {
            self.enter_markers();
        }
        for place in Vec::from_iter(self.tier.before(node, end).take(DROPS_MAX)) {
            if is_replaced {
                self.tier.lose(place);
            } else {
                self.overwrite(place);
            }
        }
        let is_emptying = is_replaced && self.tier.before(node, end).next().is_some();
        match (is_emptying, next) {
            (true, _) => _ = self.tier.disks.entry(node).and_modify(|old| old.is_online = false),
            (false, Some(disk)) => _ = self.tier.disks.insert(node, disk),
            (false, None) => _ = self.tier.disks.remove(&node),
        }
    }

    /// Drops the copy at `place`. If the value is still in memory, it does not count as new a second time.
    fn overwrite(&mut self, place: Place) {
        let key = self.tier.lose(place);
        if self.supports(Feature::RewriteCredit)
            && let Some(value) = key.and_then(|key| self.values.get(&key))
        {
            self.mark_overwritten(value.grant());
        }
    }

    pub(super) fn mark_overwritten(&mut self, slab: Ordinal) {
        if let Some(slab) = self.slabs.get_mut(&slab) {
            slab.is_overwritten = true;
        }
    }

    pub(super) fn overwritten_slabs(&self) -> Vec<Ordinal> {
        self.slabs.iter().filter(|(_, slab)| slab.is_overwritten).map(|(id, _)| *id).collect()
    }

    /// The command that `report` calls for, if any.
    #[must_use]
    pub fn disk_update(&self, report: DiskReport) -> Option<TierCommand> {
        let (end, next) = self.tier.follow(report);
        let is_current =
            self.tier.disks.get(&report.node) == next.as_ref() && self.tier.before(report.node, end).next().is_none();
        (!is_current).then_some(TierCommand::Disk(report))
    }

    fn record_spilled(&mut self, node: NodeId, grant: GrantId, frames: &[(SlotIndex, u64)]) {
        let Some(slab) = self
            .slabs
            .get(&grant.sequence)
            .filter(|it| it.grant.id == grant && it.grant.class == Class::Cache)
            .cloned()
        else {
            return;
        };
        let Some(holder) = slab.grant.holders.iter().position(|holder| holder.region.node == node) else { return };
        // A slot that is still committed was never reused, so the node has copied the value's own bytes.
        for (slot, position) in
            frames.iter().filter(|(slot, _)| matches!(slab.slot(holder, *slot), Some(Slot::Committed { .. })))
        {
            let record = &slab.records[slot];
            let entry = Entry { version: record.version, content: record.content(), place: Some((node, *position)) };
            self.tier.insert((slab.grant.namespace, record.key.clone()), entry);
            if self.tier.entries.len() > DISK_VALUES_MAX {
                let oldest = self.tier.before(node, u64::MAX).next();
                oldest.into_iter().for_each(|place| self.overwrite(place));
            }
        }
    }

    /// Follows a put that has become the current value of its key.
    pub(super) fn supersede_on_disk(&mut self, key: &ValueKey, put: &CommitEntry) {
        self.tier.remove(key);
        if !self.tier.disks.is_empty() && is_marker(&key.1) && !self.is_durable(key.0) {
            self.enter_marker(key.clone(), put.version, put.content());
        }
    }

    /// Gives entries to the markers that were put before the shard had a disk.
    fn enter_markers(&mut self) {
        let caches = self.namespaces.keys().copied().filter(|namespace| !self.is_durable(*namespace));
        let markers = caches.flat_map(|namespace| {
            self.list(namespace, GROUP_MARKER_PREFIX.as_bytes(), None).map(move |it| (namespace, it.key))
        });
        for it in Vec::from_iter(markers.filter_map(|(namespace, key)| self.resolve(namespace, key))) {
            let content = Content { kind: it.kind, payload_bytes: it.payload_bytes, payload_crc: it.payload_crc };
            self.enter_marker((it.namespace, it.key), it.version, content);
        }
    }

    fn enter_marker(&mut self, key: ValueKey, version: Version, content: Content) {
        // The limit of entries leaves some room for markers, which cannot displace others.
        if self.tier.entries.len() < DISK_VALUES_MAX + DROPS_MAX {
            self.tier.insert(key, Entry { version, content, place: None });
        }
    }

    pub(super) fn validate_disk_load(
        &self,
        namespace: NamespaceId,
        entry: &CommitEntry,
        valid_copies: usize,
    ) -> CommitOutcome {
        let key = (namespace, entry.key.clone());
        if !self.tier.entries.get(&key).is_some_and(|it| it.version == entry.version && it.content == entry.content()) {
            return Err(CommitRefusal::NotCurrent { current: self.version(namespace, &entry.key) });
        }
        match (self.values.contains_key(&key), valid_copies) {
            (true, _) => Ok(Committed::AlreadyCurrent),
            (false, 0) => Err(CommitRefusal::NotEnoughHolders { needed: 1, attested: 0 }),
            (false, _) => Ok(Committed::Applied),
        }
    }

    /// The entry of `key`, if it counts as a value. One whose disk is away does not, so that the key can be put again.
    pub(super) fn on_disk(&self, key: &ValueKey) -> Option<&Entry> {
        self.tier.entries.get(key).filter(|entry| is_marker(&key.1) || self.readable_place(entry).is_some())
    }

    fn readable_place(&self, entry: &Entry) -> Option<Place> {
        entry.place.filter(|(node, _)| self.is_disk_usable(*node))
    }

    /// Whether values can be written to the disk of `node`, and loaded into its memory.
    #[must_use]
    pub fn is_disk_usable(&self, node: NodeId) -> bool {
        self.tier.disks.get(&node).is_some_and(|disk| disk.is_online)
            && self.is_open(RegionId { node, index: RegionIndex(0) })
    }

    /// The ID of the disk that the shard knows at `node`.
    #[must_use]
    pub fn disk_of(&self, node: NodeId) -> Option<u64> {
        self.tier.disks.get(&node).map(|disk| disk.id)
    }

    /// The nodes at which the shard knows a disk.
    pub fn nodes_with_disks(&self) -> impl Iterator<Item = NodeId> {
        self.tier.disks.keys().copied()
    }

    /// The number of values that have a copy on disk.
    #[must_use]
    pub const fn values_on_disk(&self) -> usize {
        self.tier.places.len()
    }

    /// What the disk of `node` holds.
    #[must_use]
    pub fn disk_usage(&self, node: NodeId) -> DiskUsage {
        self.tier.usage.get(&node).copied().unwrap_or_default()
    }

    /// The number of values that are on the disk of `node` and in no memory. Visits all values of that disk.
    #[must_use]
    pub fn only_on_disk(&self, node: NodeId) -> u64 {
        let places = self.tier.places.range((node, 0)..=(node, u64::MAX));
        places.filter(|(_, key)| !self.values.contains_key(key) && !is_marker(&key.1)).count() as u64
    }

    /// *Deleted stays deleted*: a key has the same version on disk as in memory.
    pub(super) fn check_tier(&self) -> Result<(), Violation> {
        let Tier { disks, entries, places, usage } = &self.tier;
        let is_versioned = self.supports(Feature::DiskTier) || self.tier == Tier::default();
        let is_counted = places.len() == entries.values().filter(|entry| entry.place.is_some()).count()
            && *usage == self.tier.count_usage();
        Violation::unless(is_versioned && is_counted, Invariant::IndexAgrees, || "invalid places on disk".to_owned())?;
        for (key, entry) in entries {
            let is_placed = |place: Place| disks.contains_key(&place.0) && places.get(&place) == Some(key);
            let is_valid = entry.place.map_or_else(|| is_marker(&key.1), is_placed) && !self.is_durable(key.0);
            Violation::unless(is_valid, Invariant::IndexAgrees, || format!("{} has an invalid entry", key.1))?;
            let is_current = self.version(key.0, &key.1).is_none_or(|version| version == entry.version);
            Violation::unless(is_current, Invariant::IndexAgrees, || format!("{} is outdated on disk", key.1))?;
        }
        Ok(())
    }
}
