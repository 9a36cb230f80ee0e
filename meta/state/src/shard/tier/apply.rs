//! Applies each [`TierCommand`] on every replica, and keeps the disk entries in step with commits.
//!
//! A disk is a *ring*: its node writes at rising positions, and thereby overwrites the oldest frames. The shard never
//! touches a disk. It only adds an entry when a node reports a copy, and drops the entry when that copy is gone.
//!
//! A *group marker* ([`is_marker`]) is a value whose existence hides the blocks of a cleared block group. Those blocks
//! may outlast it on disk, so it keeps a disk entry even without a copy.

use super::{DiskReport, Entry, Place, TierCommand, is_marker};
use crate::{
    Feature,
    shard::{
        CommitEntry, CommitOutcome, CommitRefusal, Committed, Shard, ShardOutcome, ValueKey, writes::grants::Slot,
    },
};
use quarry_wire::{
    grant::{Class, Purpose},
    ids::{GrantId, NamespaceId, NodeId, Ordinal, SlotIndex},
    limits::{DISK_VALUES_MAX, GROUP_MARKER_PREFIX},
    page::Content,
    version::Version,
};

/// A command drops at most this many entries, so that it delays other commands only briefly.
const DROPS_MAX: usize = 4096;

impl Shard {
    pub(in crate::shard) fn apply_tier(&mut self, command: TierCommand) -> ShardOutcome {
        // A command raises the shard to the version that introduced it. Snapshots before version 10 omit the tier.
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
                    self.drop_disk_copy(Place { node, position });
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
        // Group markers get entries only while the shard has a disk, so the first disk catches up on them.
        if self.tier.disks.is_empty() {
            self.add_marker_entries();
        }
        for place in Vec::from_iter(self.tier.voided_by(report).take(DROPS_MAX)) {
            if is_replaced {
                // The new disk has overwritten nothing, so its first spills are not limited.
                self.tier.lose(place);
            } else {
                self.drop_disk_copy(place);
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

    /// Forgets the copy at `place`, on a disk that stays in use. If the value is still in memory, the leader would spill
    /// it again as a new one, and a full ring would rewrite it for ever. Its slab is therefore marked as *overwritten*,
    /// and the backlog limits the spills of such slabs.
    fn drop_disk_copy(&mut self, place: Place) {
        let key = self.tier.lose(place);
        if self.supports(Feature::RewriteCredit)
            && let Some(value) = key.and_then(|key| self.values.get(&key))
        {
            self.mark_overwritten(value.grant());
        }
    }

    /// Makes further spills of `slab` count as rewrites.
    pub(in crate::shard) fn mark_overwritten(&mut self, slab: Ordinal) {
        if let Some(slab) = self.slabs.get_mut(&slab) {
            slab.is_overwritten = true;
        }
    }

    /// The marked slabs, for a snapshot.
    pub(in crate::shard) fn overwritten_slabs(&self) -> Vec<Ordinal> {
        self.slabs.iter().filter(|(_, slab)| slab.is_overwritten).map(|(id, _)| *id).collect()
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
            self.tier.insert(ValueKey::new(slab.grant.namespace, record.key.clone()), entry);
            if self.tier.entries.len() > DISK_VALUES_MAX {
                let oldest = self.tier.places_of(node).next();
                if let Some(place) = oldest {
                    self.drop_disk_copy(place);
                }
            }
        }
    }

    /// Drops the entry of a key that `put` has just replaced. A marker gets a new one at once.
    pub(in crate::shard) fn supersede_on_disk(&mut self, key: &ValueKey, put: &CommitEntry) {
        self.tier.remove(key);
        if !self.tier.disks.is_empty() && is_marker(&key.key) && !self.is_durable(key.namespace) {
            self.add_marker_entry(key.clone(), put.version, put.content());
        }
    }

    /// Gives entries to the markers that were put before the shard had a disk.
    fn add_marker_entries(&mut self) {
        let caches = self.namespaces.keys().copied().filter(|namespace| !self.is_durable(*namespace));
        let markers = caches.flat_map(|namespace| {
            self.list(namespace, GROUP_MARKER_PREFIX.as_bytes(), None).map(move |it| (namespace, it.key))
        });
        for it in Vec::from_iter(markers.filter_map(|(namespace, key)| self.resolve(namespace, key))) {
            let content = Content { kind: it.kind, payload_bytes: it.payload_bytes, payload_crc: it.payload_crc };
            self.add_marker_entry(ValueKey::new(it.namespace, it.key), it.version, content);
        }
    }

    fn add_marker_entry(&mut self, key: ValueKey, version: Version, content: Content) {
        // The limit of entries leaves some room for markers, which cannot displace others.
        if self.tier.entries.len() < DISK_VALUES_MAX + DROPS_MAX {
            self.tier.insert(key, Entry { version, content, place: None });
        }
    }

    /// Decides the commit of a loaded value. It applies only if the disk entry still has its version and content.
    pub(in crate::shard) fn validate_disk_load(
        &self,
        namespace: NamespaceId,
        entry: &CommitEntry,
        valid_copies: usize,
    ) -> CommitOutcome {
        let key = ValueKey::new(namespace, entry.key.clone());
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
}
