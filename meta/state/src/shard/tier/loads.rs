//! Plans loads from disk. A value returns to the memory of the node that has it on disk, and keeps that copy.

use super::TierCommand;
use crate::shard::{
    CommitEntry, Mode, MoveRequest, Shard, ShardCommand,
    copies::moves::most_slots_in,
    durable::{LoadLimits, size_class},
};
use quarry_wire::{
    frame,
    ids::{NamespaceId, NodeId, SlotIndex},
    key::Key,
    limits::GRANT_TTL_MAX,
    page::Content,
    units::{LogTime, SlotSize},
};

/// Each slab costs two log entries, and a long prompt has many GiB.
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
    /// The position of each on the disk, in ascending order.
    pub positions: Vec<u64>,
}

impl Shard {
    /// If a value is only on disk and can be loaded: its node, its payload's length, and the size of its slot.
    #[must_use]
    pub fn loadable(&self, namespace: NamespaceId, key: &Key) -> Option<(NodeId, u64, SlotSize)> {
        let key = (namespace, key.clone());
        let entry = self.tier.entries.get(&key).filter(|_| !self.values.contains_key(&key))?;
        let (node, _) = self.readable_place(entry)?;
        let bytes = entry.content.payload_bytes;
        Some((node, bytes, frame::slot_size(key.1.as_bytes().len(), bytes)?))
    }

    /// Plans one load grant for the earliest of the distinct `keys` that share a node with room and a similar size.
    #[must_use]
    pub fn plan_disk_load(
        &self,
        meta: NodeId,
        at: LogTime,
        namespace: NamespaceId,
        keys: &[Key],
        limits: &LoadLimits,
    ) -> Option<PlannedDiskLoad> {
        let mut groups: Vec<(NodeId, SlotSize, Vec<&Key>)> = Vec::new();
        for key in keys {
            let Some((node, _, size)) = self.loadable(namespace, key).filter(|it| !limits.avoid.contains(&it.0)) else {
                continue;
            };
            match groups.iter_mut().find(|(of, largest, _)| *of == node && size_class(*largest) == size_class(size)) {
                Some((_, largest, keys)) => {
                    *largest = size.max(*largest);
                    keys.push(key);
                }
                None => groups.push((node, size, vec![key])),
            }
        }
        let rooms = self.room();
        groups.into_iter().find_map(|(node, slot_size, keys)| {
            let most = most_slots_in(SLAB_BYTES_MAX, slot_size, keys.iter().copied());
            let (slots, holder) = self.place_load(at, (node, *rooms.get(&node)?), slot_size, most, limits)?;
            let entry_of = |key: &&Key| Some((*self.tier.entries.get(&(namespace, (*key).clone()))?, (*key).clone()));
            let mut found = Vec::from_iter(keys.iter().take(slots.0 as usize).filter_map(entry_of));
            found.sort_by_key(|(entry, _)| entry.place);
            let positions = found.iter().filter_map(|(entry, _)| Some(entry.place?.1)).collect();
            let entries = (0..).map(SlotIndex).zip(found).map(|(slot, (entry, key))| {
                let Content { kind, payload_bytes, payload_crc } = entry.content;
                CommitEntry { slot, key, version: entry.version, kind, payload_bytes, payload_crc, mode: Mode::Replace }
            });
            let asked = MoveRequest { namespace, slot_size, slots, ttl: GRANT_TTL_MAX };
            let command = ShardCommand::Tier(TierCommand::GrantLoad { meta, asked, holder });
            Some(PlannedDiskLoad { command, disk: self.disk_of(node)?, entries: entries.collect(), positions })
        })
    }
}
