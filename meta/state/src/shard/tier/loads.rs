//! Plans loads from disk. A value returns to the memory of the node that has it on disk, and keeps that copy.
//!
//! The leader calls [`Shard::plan_disk_load`] when readers ask for values that are only on disk. It proposes the grant,
//! has the node fill the slab, and publishes the values.
//!
//! Two kinds of entry meet here. A *disk entry* says where a value lies in a ring. A [`CommitEntry`] says which slot of
//! the new slab will hold it.

use super::{Tier, TierCommand};
use crate::shard::{
    CommitEntry, Mode, MoveRequest, Shard, ShardCommand, ValueKey,
    copies::moves::most_slots_in,
    durable::{LoadLimits, size_class},
    memory::{holdings::Memory, placer::Placer},
    value_index::ValueIndex,
};
use quarry_wire::{
    frame,
    ids::{NamespaceId, NodeId, SlotIndex},
    key::Key,
    limits::GRANT_TTL_MAX,
    page::Content,
    units::{LogTime, SlotSize},
};
use std::collections::BTreeSet;

/// The largest slab of a load. It is large because each slab costs two log entries, its grant and its publish, and the
/// blocks of one long prompt have many GiB.
const SLAB_BYTES_MAX: u64 = 32 << 20;

/// A load grant to propose, and the entries to publish under it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PlannedDiskLoad {
    /// The `GrantLoad` command.
    pub command: ShardCommand,
    /// The ID of the disk.
    pub disk: u64,
    /// One entry per slot, in slot order.
    pub entries: Vec<CommitEntry>,
    /// The ring position of each slot's value, in ascending order.
    pub positions: Vec<u64>,
}

/// A value that is only on disk, and can be loaded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Loadable {
    /// The node whose disk has it.
    pub node: NodeId,
    /// The length of its payload.
    pub payload_bytes: u64,
    /// The size of the slot that it needs.
    pub slot_size: SlotSize,
}

impl Shard {
    /// The value of `key`, if it is only on disk and that disk is usable.
    #[must_use]
    pub fn loadable(&self, namespace: NamespaceId, key: &Key) -> Option<Loadable> {
        LoadPlanner::new(self).loadable(namespace, key)
    }

    /// Plans one slab for some of the distinct `keys`, which the meta node `meta` proposes at the log time `at`.
    ///
    /// The keys are grouped by node and size. The plan serves the first group whose node has room, with as many of its
    /// leading keys as fit. Returns `None` if no key can be loaded now.
    #[must_use]
    pub fn plan_disk_load(
        &self,
        meta: NodeId,
        at: LogTime,
        namespace: NamespaceId,
        keys: &[Key],
        limits: &LoadLimits,
    ) -> Option<PlannedDiskLoad> {
        LoadPlanner::new(self).plan_disk_load(meta, at, namespace, keys, limits)
    }
}

/// The parts of a shard that decide a load.
struct LoadPlanner<'a> {
    tier: &'a Tier,
    values: &'a ValueIndex,
    memory: &'a Memory,
    placer: Placer<'a>,
}

/// Keys that can share a slab.
struct Group<'k> {
    node: NodeId,
    /// The largest slot that one of them needs.
    slot_size: SlotSize,
    keys: Vec<&'k Key>,
}

impl<'a> LoadPlanner<'a> {
    const fn new(shard: &'a Shard) -> Self {
        Self { tier: &shard.tier, values: &shard.values, memory: &shard.memory, placer: shard.placer() }
    }

    /// Implements [`Shard::loadable`].
    fn loadable(&self, namespace: NamespaceId, key: &Key) -> Option<Loadable> {
        let key_bytes = key.as_bytes().len();
        let key = ValueKey::new(namespace, key.clone());
        let entry = self.tier.entries.get(&key)?;
        if self.values.contains_key(&key) {
            return None;
        }
        let node = self.tier.readable_place(self.memory, entry)?.node;
        let payload_bytes = entry.content.payload_bytes;
        let slot_size = frame::slot_size(key_bytes, payload_bytes)?;
        Some(Loadable { node, payload_bytes, slot_size })
    }

    /// Implements [`Shard::plan_disk_load`].
    fn plan_disk_load(
        &self,
        meta: NodeId,
        at: LogTime,
        namespace: NamespaceId,
        keys: &[Key],
        limits: &LoadLimits,
    ) -> Option<PlannedDiskLoad> {
        let groups = self.groups(namespace, keys, &limits.avoid);
        let rooms = self.memory.room();
        for Group { node, slot_size, keys } in groups {
            // The shard has no extent on a node that `rooms` omits.
            let Some(&room) = rooms.get(&node) else { continue };
            // The slab is limited by its bytes, and by the keys that fit into one publish.
            let slots_max = most_slots_in(SLAB_BYTES_MAX, slot_size, keys.iter().copied());
            // The placer leaves a reserve for writers, so it may offer fewer slots or none.
            let placed = self.placer.place_load(at, node, room, slot_size, slots_max, limits);
            let Some((slots, holder)) = placed else { continue };
            let Some(disk) = self.tier.disk_of(node) else { continue };

            let entry_of =
                |key: &&Key| Some((*self.tier.entries.get(&ValueKey::new(namespace, (*key).clone()))?, (*key).clone()));
            let mut disk_entries = Vec::from_iter(keys.iter().take(slots.0 as usize).filter_map(entry_of));
            // The slots follow the order on disk, so that the node reads in one direction.
            disk_entries.sort_by_key(|(entry, _)| entry.place);
            let positions = disk_entries.iter().filter_map(|(entry, _)| Some(entry.place?.position)).collect();
            let entries = (0..).map(SlotIndex).zip(disk_entries).map(|(slot, (entry, key))| {
                let Content { kind, payload_bytes, payload_crc } = entry.content;
                // Despite this mode, a load replaces nothing: it applies only if the disk entry is still current.
                CommitEntry { slot, key, version: entry.version, kind, payload_bytes, payload_crc, mode: Mode::Replace }
            });
            // Loads and moves describe their slabs with the same type.
            let asked = MoveRequest { namespace, slot_size, slots, ttl: GRANT_TTL_MAX };
            let command = ShardCommand::Tier(TierCommand::GrantLoad { meta, asked, holder });
            return Some(PlannedDiskLoad { command, disk, entries: entries.collect(), positions });
        }
        None
    }

    /// Groups the loadable `keys` by node and [`size_class`]. The slots of a slab are equal, so a class spans at most a
    /// quarter in size. The groups are in the order of their first keys.
    fn groups<'k>(&self, namespace: NamespaceId, keys: &'k [Key], avoid: &BTreeSet<NodeId>) -> Vec<Group<'k>> {
        let mut groups: Vec<Group<'k>> = Vec::new();
        for key in keys {
            let Some(Loadable { node, slot_size, .. }) = self.loadable(namespace, key) else { continue };
            if avoid.contains(&node) {
                continue;
            }
            match groups.iter_mut().find(|it| it.node == node && size_class(it.slot_size) == size_class(slot_size)) {
                Some(group) => {
                    group.slot_size = group.slot_size.max(slot_size);
                    group.keys.push(key);
                }
                None => groups.push(Group { node, slot_size, keys: vec![key] }),
            }
        }
        groups
    }
}
