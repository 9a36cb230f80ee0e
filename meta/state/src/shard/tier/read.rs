//! Queries about the disk tier, for reads, the leader's jobs and status reports, and the check of its invariants.
//!
//! A *group marker* ([`is_marker`]) is a value whose existence hides the blocks of a cleared block group. Those blocks
//! may outlast it on disk, so it keeps a disk entry even without a copy.

use super::{DiskReport, DiskUsage, Entry, Place, Tier, TierCommand, is_marker};
use crate::{
    Feature, Invariant, Violation,
    shard::{Shard, ValueKey},
};
use quarry_wire::ids::NodeId;

impl Shard {
    /// The command that the leader should propose for `report`, or `None` if the shard already agrees with it.
    #[must_use]
    pub fn disk_update(&self, report: DiskReport) -> Option<TierCommand> {
        let is_current =
            self.tier.disks.get(&report.node).copied() == report.disk() && self.tier.voided_by(report).next().is_none();
        if is_current { None } else { Some(TierCommand::Disk(report)) }
    }

    /// The disk entry of `key`, if it counts as a value. It does not while its disk is offline or its node is down or
    /// draining: no client can read the value then, so writers must be able to create the key again.
    pub(in crate::shard) fn on_disk(&self, key: &ValueKey) -> Option<&Entry> {
        let entry = self.tier.entries.get(key)?;
        if is_marker(&key.key) || self.tier.readable_place(&self.memory, entry).is_some() { Some(entry) } else { None }
    }

    /// The node whose disk has the value of `key`, if that disk works. The node may be draining.
    pub(in crate::shard) fn online_disk_with(&self, key: &ValueKey) -> Option<NodeId> {
        let node = self.tier.entries.get(key)?.place?.node;
        self.tier.disks.get(&node)?.is_online.then_some(node)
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
        places.filter(|(_, key)| !self.values.contains_key(key) && !is_marker(&key.key)).count() as u64
    }

    /// *Deleted stays deleted*: a key has the same version on disk as in memory.
    pub(in crate::shard) fn check_tier(&self) -> Result<(), Violation> {
        let Tier { disks, entries, places, usage, payload_bytes, .. } = &self.tier;
        let is_versioned = self.supports(Feature::DiskTier) || self.tier == Tier::default();
        let is_counted = places.len() == entries.values().filter(|entry| entry.place.is_some()).count()
            && *usage == self.tier.count_usage()
            && *payload_bytes == self.tier.count_payloads();
        Violation::unless(is_versioned && is_counted, Invariant::IndexAgrees, || "invalid places on disk".to_owned())?;
        for (key, entry) in entries {
            let is_placed = |place: Place| disks.contains_key(&place.node) && places.get(&place) == Some(key);
            let is_valid =
                entry.place.map_or_else(|| is_marker(&key.key), is_placed) && !self.is_durable(key.namespace);
            Violation::unless(is_valid, Invariant::IndexAgrees, || format!("{} has an invalid entry", key.key))?;
            let is_current = self.version(key.namespace, &key.key).is_none_or(|version| version == entry.version);
            Violation::unless(is_current, Invariant::IndexAgrees, || format!("{} is outdated on disk", key.key))?;
        }
        Ok(())
    }
}
