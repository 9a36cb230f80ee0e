//! Loads: a holder copies pages from its journal into a slab, so that readers can resolve them.
//!
//! A load grant is fenced like any other. Its commit applies only if the frame is still the key's current value and
//! has no copy in memory.

use super::{DurableCommand, view::JournalView};
use crate::shard::{
    CommitEntry, CommitOutcome, CommitRefusal, Committed, GrantRefusal, Mode, MoveRequest, Proposed, Shard,
    ShardCommand, ValueKey, copies::moves::most_slots, memory::placer::Placer, value_index::ValueIndex,
};
use quarry_wire::{
    grant::{Grant, Purpose},
    ids::{ExtentId, NamespaceId, NodeId, SlotIndex},
    key::Key,
    limits::GRANT_TTL_MAX,
    page::{Content, Page},
    units::{LogTime, SlotSize},
};
use std::collections::{BTreeMap, BTreeSet};

/// Constraints on a load.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LoadLimits {
    /// Unresponsive nodes.
    pub avoid: BTreeSet<NodeId>,
    /// Extents that must not receive values.
    pub draining_extents: BTreeSet<ExtentId>,
    /// The part of the shard's memory on a node that stays free for writers, in thousandths.
    pub reserve: u16,
    /// The reserve grows up to this part if it would hold only a few slots.
    pub reserve_max: u16,
}

/// A load grant to propose, and the entries to publish under it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PlannedLoad {
    /// The `GrantLoad` command.
    pub command: ShardCommand,
    /// One entry per slot, in slot order.
    pub entries: Vec<CommitEntry>,
    /// The holder's page for each entry.
    pub pages: Vec<Page>,
}

impl Shard {
    pub(super) fn grant_load(
        &mut self,
        meta: NodeId,
        requested: MoveRequest,
        holder: Proposed,
    ) -> Result<Grant, GrantRefusal> {
        self.grant_to_holders(meta, Purpose::Load, requested, &[holder])
    }

    pub(in crate::shard) fn validate_load(
        &self,
        namespace: NamespaceId,
        entry: &CommitEntry,
        valid_copies: usize,
    ) -> CommitOutcome {
        let key = ValueKey::new(namespace, entry.key.clone());
        let current = self.durable.catalog.get(&key);
        if !current.is_some_and(|value| value.version == entry.version && value.content == entry.content()) {
            return Err(CommitRefusal::NotCurrent { current: current.map(|value| value.version) });
        }
        if self.values.contains_key(&key) {
            return Ok(Committed::AlreadyCurrent);
        }
        if valid_copies == 0 {
            return Err(CommitRefusal::NotEnoughHolders { needed: 1, attested: 0 });
        }
        Ok(Committed::Applied)
    }

    /// Plans one load grant for as many of the distinct `keys` as share a holder and a similar size. Returns `None` if
    /// every key is absent or in memory, or has no available holder with room.
    #[must_use]
    pub fn plan_load(
        &self,
        meta: NodeId,
        at: LogTime,
        namespace: NamespaceId,
        keys: &[Key],
        limits: &LoadLimits,
    ) -> Option<PlannedLoad> {
        let planner = LoadPlanner { journals: self.journal_view(), values: &self.values, placer: self.placer() };
        planner.plan_load(meta, at, namespace, keys, limits)
    }
}

/// The parts of a shard that decide a load from a journal.
struct LoadPlanner<'a> {
    journals: JournalView<'a>,
    values: &'a ValueIndex,
    placer: Placer<'a>,
}

impl LoadPlanner<'_> {
    /// Implements [`Shard::plan_load`].
    fn plan_load(
        &self,
        meta: NodeId,
        at: LogTime,
        namespace: NamespaceId,
        keys: &[Key],
        limits: &LoadLimits,
    ) -> Option<PlannedLoad> {
        let rooms = self.journals.memory.room();
        let room = |node: NodeId| rooms.get(&node).copied().unwrap_or_default();
        // The pages are grouped by holder and size class. Each group has the largest slot that one of them needs.
        let mut groups: BTreeMap<(NodeId, u64), (SlotSize, Vec<Page>)> = BTreeMap::new();
        for key in keys {
            let key = ValueKey::new(namespace, key.clone());
            if self.values.contains_key(&key) {
                continue;
            }
            let Some(value) = self.journals.durable.catalog.get(&key) else { continue };
            let usable = (value.copies.iter())
                .filter(|copy| self.journals.is_confirmed(copy.node, copy.round) && !limits.avoid.contains(&copy.node));
            let Some(copy) =
                usable.max_by_key(|copy| (!self.journals.memory.is_drained(copy.node), room(copy.node).free))
            else {
                continue;
            };
            let size = value.slot_size(&key.key);
            let (largest, pages) = groups.entry((copy.node, size_class(size))).or_insert((size, Vec::new()));
            *largest = size.max(*largest);
            pages.push(value.page(&key, copy));
        }
        groups.into_iter().find_map(|((node, _), (slot_size, mut pages))| {
            let most = most_slots(slot_size, pages.iter().map(|page| &page.name.key));
            let (slots, holder) = self.placer.place_load(at, node, room(node), slot_size, most, limits)?;
            pages.truncate(slots.0 as usize);
            let asked = MoveRequest { namespace, slot_size, slots, ttl: GRANT_TTL_MAX };
            let command = ShardCommand::Durable(DurableCommand::GrantLoad { meta, asked, holder });
            let entries = (0..).map(SlotIndex).zip(&pages).map(|(slot, page)| load_entry(slot, page)).collect();
            Some(PlannedLoad { command, entries, pages })
        })
    }
}

/// Rounds a slot size up by at most a quarter, so that values of similar sizes share a slab.
pub(in crate::shard) fn size_class(size: SlotSize) -> u64 {
    u64::from(size.0).next_multiple_of(u64::from(size.0).next_power_of_two() / 8)
}

fn load_entry(slot: SlotIndex, Page { name, content }: &Page) -> CommitEntry {
    let Content { kind, payload_bytes, payload_crc } = *content;
    let key = name.key.clone();
    let version = name.version;
    CommitEntry { slot, key, version, kind, payload_bytes, payload_crc, mode: Mode::Replace }
}
