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
pub use loads::{Loadable, PlannedDiskLoad};
pub use moves::{DiskFrame, DiskMove, DiskMoveBatch};
pub use spills::{SpillTarget, SpillTargets, SpilledFrame, Unspilled, Writing};

use super::{
    CommitEntry, CommitOutcome, CommitRefusal, Committed, MoveRequest, Proposed, Shard, ShardOutcome,
    durable::ValueKey, memory::holdings::Memory, writes::grants::Slot,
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

impl DiskReport {
    /// The disk that the shard records once it has dropped the void entries.
    fn disk(self) -> Option<Disk> {
        self.id.map(|id| Disk { id, is_online: self.is_online })
    }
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

/// The location of a frame in the disk tier.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
struct Place {
    node: NodeId,
    /// The ring position on that node's disk.
    position: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Entry {
    pub(super) version: Version,
    pub(super) content: Content,
    /// Where the frame lies. Only a [marker](is_marker) may have an entry without a frame.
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

    /// The ID of the disk that the shard knows at `node`.
    fn disk_of(&self, node: NodeId) -> Option<u64> {
        self.disks.get(&node).map(|disk| disk.id)
    }

    /// Whether the disk of `node` is online, and the node may get the slabs that loads need.
    fn is_disk_usable(&self, memory: &Memory, node: NodeId) -> bool {
        self.disks.get(&node).is_some_and(|disk| disk.is_online)
            && memory.is_open(RegionId { node, index: RegionIndex(0) })
    }

    /// The place of `entry`, if a load can read it now.
    fn readable_place(&self, memory: &Memory, entry: &Entry) -> Option<Place> {
        entry.place.filter(|place| self.is_disk_usable(memory, place.node))
    }

    fn count_usage(&self) -> BTreeMap<NodeId, DiskUsage> {
        let mut usage = BTreeMap::<NodeId, DiskUsage>::new();
        for entry in self.entries.values() {
            if let Some(Place { node, .. }) = entry.place {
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
            self.usage.entry(place.node).or_default().add(entry.content);
        }
        self.entries.insert(key, entry);
    }

    pub(super) fn remove(&mut self, key: &ValueKey) -> Option<Entry> {
        let entry = self.entries.remove(key)?;
        if let Some(place @ Place { node, .. }) = entry.place {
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
        self.places.range(Place { node, position: 0 }..Place { node, position: end }).map(|(place, _)| *place)
    }

    /// All places on the disk of `node`, oldest first.
    fn places_of(&self, node: NodeId) -> impl Iterator<Item = Place> {
        self.before(node, u64::MAX)
    }

    /// The places that `report` makes void: those before its tail, or all if the node has another disk or none.
    fn voided_by(&self, report: DiskReport) -> impl Iterator<Item = Place> {
        let is_same_disk = self.disk_of(report.node) == report.id;
        self.before(report.node, if is_same_disk { report.tail } else { u64::MAX })
    }
}

impl Shard {
    pub(super) fn apply_tier(&mut self, command: TierCommand) -> ShardOutcome {
        self.enter_version_10();
        match command {
            TierCommand::Disk(report) => self.follow_disk(report),
            TierCommand::Spilled { node, disk, slabs } => {
                if self.disk_of(node) == Some(disk) {
                    for (grant, frames) in &slabs {
                        self.record_spilled(node, *grant, frames);
                    }
                }
            }
            TierCommand::Lost { node, positions } => {
                for position in positions {
                    self.overwrite(Place { node, position });
                }
            }
            TierCommand::Moved { disks, positions } => {
                self.enter_version_11();
                self.tier.record_moved(disks, &positions);
            }
            TierCommand::GrantLoad { meta, asked, holder } => {
                return ShardOutcome::Grant(self.grant_to_holders(meta, Purpose::Load, asked, &[holder]));
            }
        }
        ShardOutcome::Tier
    }

    /// Drops one batch of the entries that `report` makes void, and records the disk's state.
    fn follow_disk(&mut self, report: DiskReport) {
        let node = report.node;
        let is_replaced = self.disk_of(node) != report.id;
        if self.tier.disks.is_empty() {
            self.enter_markers();
        }
        for place in Vec::from_iter(self.tier.voided_by(report).take(DROPS_MAX)) {
            if is_replaced {
                self.tier.lose(place);
            } else {
                self.overwrite(place);
            }
        }
        if is_replaced && self.tier.places_of(node).next().is_some() {
            // The old disk stays offline until later commands have dropped all its entries.
            if let Some(old) = self.tier.disks.get_mut(&node) {
                old.is_online = false;
            }
        } else if let Some(disk) = report.disk() {
            self.tier.disks.insert(node, disk);
        } else {
            self.tier.disks.remove(&node);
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

    /// The command that the leader should propose for `report`, or `None` if the shard already agrees with it.
    #[must_use]
    pub fn disk_update(&self, report: DiskReport) -> Option<TierCommand> {
        let is_current =
            self.tier.disks.get(&report.node).copied() == report.disk() && self.tier.voided_by(report).next().is_none();
        if is_current { None } else { Some(TierCommand::Disk(report)) }
    }

    /// Makes entries for the `frames` that `node` has written. A full index drops the node's oldest entry for each.
    fn record_spilled(&mut self, node: NodeId, grant: GrantId, frames: &[(SlotIndex, u64)]) {
        let Some(slab) = self.slabs.get(&grant.sequence).cloned() else { return };
        if slab.grant.id != grant || slab.grant.class != Class::Cache {
            return;
        }
        let Some(holder) = slab.grant.holders.iter().position(|holder| holder.region.node == node) else { return };
        for (slot, position) in frames {
            // A slot that is still committed was never reused, so the node has copied the value's own bytes.
            if !matches!(slab.slot(holder, *slot), Some(Slot::Committed { .. })) {
                continue;
            }
            let place = Place { node, position: *position };
            let record = &slab.records[slot];
            let entry = Entry { version: record.version, content: record.content(), place: Some(place) };
            self.tier.insert((slab.grant.namespace, record.key.clone()), entry);
            if self.tier.entries.len() > DISK_VALUES_MAX {
                let oldest = self.tier.places_of(node).next();
                if let Some(place) = oldest {
                    self.overwrite(place);
                }
            }
        }
    }

    /// Drops the entry of a key that `put` has just replaced. A marker gets a new one at once.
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

    /// Decides the commit of a loaded value. It applies only if the disk entry still has its version and content.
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
        if self.values.contains_key(&key) {
            return Ok(Committed::AlreadyCurrent);
        }
        if valid_copies == 0 {
            return Err(CommitRefusal::NotEnoughHolders { needed: 1, attested: 0 });
        }
        Ok(Committed::Applied)
    }

    /// The entry of `key`, if it counts as a value. One whose disk is away does not, so that the key can be put again.
    pub(super) fn on_disk(&self, key: &ValueKey) -> Option<&Entry> {
        let entry = self.tier.entries.get(key)?;
        if is_marker(&key.1) || self.tier.readable_place(&self.memory, entry).is_some() { Some(entry) } else { None }
    }

    /// Whether values can be written to the disk of `node`, and loaded into its memory.
    #[must_use]
    pub fn is_disk_usable(&self, node: NodeId) -> bool {
        self.tier.is_disk_usable(&self.memory, node)
    }

    /// The ID of the disk that the shard knows at `node`.
    #[must_use]
    pub fn disk_of(&self, node: NodeId) -> Option<u64> {
        self.tier.disk_of(node)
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
        let places = self.tier.places.range(Place { node, position: 0 }..=Place { node, position: u64::MAX });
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
            let is_placed = |place: Place| disks.contains_key(&place.node) && places.get(&place) == Some(key);
            let is_valid = entry.place.map_or_else(|| is_marker(&key.1), is_placed) && !self.is_durable(key.0);
            Violation::unless(is_valid, Invariant::IndexAgrees, || format!("{} has an invalid entry", key.1))?;
            let is_current = self.version(key.0, &key.1).is_none_or(|version| version == entry.version);
            Violation::unless(is_current, Invariant::IndexAgrees, || format!("{} is outdated on disk", key.1))?;
        }
        Ok(())
    }
}
