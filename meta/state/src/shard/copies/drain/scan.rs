//! Scans a shard for the `cache` values on draining nodes.
//!
//! The leader calls [`Shard::drain_backlog`] at the start of each pass, and hands the [`Backlog`] to `planner.rs`.
//! [`Shard::remaining_on`] reports a drain's progress.
//!
//! A *stopping* node drains itself, and is expected back with its disk tier. Both leave out the values that a disk keeps
//! through that restart.

use super::Job;
use crate::shard::{
    Shard, ValueKey, ValueRef,
    eviction::view::SlabView,
    memory::holdings::Memory,
    writes::grants::{Phase, Slab, Slot},
};
use quarry_wire::{
    grant::{Class, Purpose},
    ids::{GrantId, NamespaceId, NodeId, Ordinal, SlotIndex},
    units::{LogTime, SlotCount, SlotSize},
    version::HybridClock,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The work that a scan found on the draining nodes.
#[derive(Clone, Debug, Default)]
pub struct Backlog {
    /// The open `cache` grants there, which the leader seals. Their values wait for a later scan.
    pub open: Vec<OpenGrant>,
    /// The nodes that have a `cache` grant which has not ended.
    pub written: BTreeSet<NodeId>,
    /// The values to move. Each list ends with its most recently used slab.
    pub(super) groups: BTreeMap<Group, Vec<Source>>,
    /// The slabs that could make room, least recently used last.
    pub(super) victims: Vec<Recency>,
}

/// A writer's grant that is still open on a draining node.
#[derive(Clone, Copy, Debug)]
pub struct OpenGrant {
    /// The grant.
    pub grant: GrantId,
    /// The number of slots up to its last commit. Sealing it at this level gives up the rest.
    pub fill: SlotCount,
}

/// The properties that the values of one move grant share.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Group {
    /// Whether these are last copies: no serving node that responds has another.
    pub(super) is_last: bool,
    pub(super) namespace: NamespaceId,
    pub(super) slot_size: SlotSize,
    pub(super) holders: BTreeSet<NodeId>,
}

/// The values of one slab that belong to a group.
#[derive(Clone, Debug)]
pub(super) struct Source {
    pub(super) recency: Recency,
    pub(super) slots: VecDeque<SlotIndex>,
}

/// A slab's rank in the order of eviction. The greater slab is the hotter one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Recency {
    pub(super) last_used: LogTime,
    pub(super) written: HybridClock,
    pub(super) slab: Ordinal,
}

impl Recency {
    fn of(slab: &Slab, last_used: impl Fn(Ordinal) -> LogTime) -> Self {
        let id = slab.grant.id.sequence;
        Self { last_used: last_used(id).max(slab.first_use()), written: slab.written(), slab: id }
    }
}

/// The use that a shard still makes of one node's memory, apart from leases and durable values.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Remaining {
    /// The `cache` values with a copy on the node.
    pub values: u64,
    /// Their slot bytes there.
    pub bytes: u64,
    /// Those of them without a copy on a serving node that responds.
    pub last: u64,
    /// The pinned copies that are last copies, or have been moved or replaced.
    pub pinned: u64,
    /// The grants of any class that have not ended.
    pub grants: u64,
}

impl Shard {
    /// Counts what `node` still holds. A copy on a `silent` node does not keep a value.
    #[must_use]
    pub fn remaining_on(&self, node: NodeId, silent: &BTreeSet<NodeId>, stopping: &BTreeSet<NodeId>) -> Remaining {
        remaining_on(&self.slab_view(), node, silent, |slab, slot| self.is_left_to_disk(slab, slot, stopping))
    }

    /// Collects the `cache` values on draining nodes. `last_used` returns a slab's last use as known to the leader.
    /// If one of them has no other copy, this also ranks all slabs of the shard, as victims that could make room.
    #[must_use]
    pub fn drain_backlog(
        &self,
        silent: &BTreeSet<NodeId>,
        stopping: &BTreeSet<NodeId>,
        last_used: impl Fn(Ordinal) -> LogTime,
    ) -> Backlog {
        drain_backlog(&self.slab_view(), silent, last_used, |slab, slot| self.is_left_to_disk(slab, slot, stopping))
    }

    /// Whether the value in a committed slot need not move: only stops drain its holders, and a disk keeps it. A pinned
    /// value moves all the same, because its readers need it in memory.
    fn is_left_to_disk(&self, slab: &Slab, slot: SlotIndex, stopping: &BTreeSet<NodeId>) -> bool {
        let key = || ValueKey::new(slab.grant.namespace, slab.records[&slot].key.clone());
        holders_of(slab, slot).any(|node| stopping.contains(&node))
            && holders_of(slab, slot).all(|node| stopping.contains(&node) || !self.is_drained(node))
            && !self.pins.holds(ValueRef::new(slab.grant.id.sequence, slot))
            && self.online_disk_with(&key()).is_some_and(|node| stopping.contains(&node) || self.is_disk_usable(node))
    }
}

/// Implements [`Shard::remaining_on`].
fn remaining_on(
    view: &SlabView<'_>,
    node: NodeId,
    silent: &BTreeSet<NodeId>,
    is_left_to_disk: impl Fn(&Slab, SlotIndex) -> bool,
) -> Remaining {
    let mut remaining = Remaining::default();
    for slab in view.slabs_on([node]) {
        let Some(own) = slab.grant.holders.iter().position(|holder| holder.region.node == node) else { continue };
        remaining.grants += u64::from(slab.phase.is_live() && view.memory.is_present(&slab.grant.holders[own]));
        if slab.grant.class != Class::Cache {
            continue;
        }
        for (slot, state) in (0..).map(SlotIndex).zip(slab.slots[own].iter()) {
            match state {
                Slot::Committed { .. } if is_left_to_disk(slab, slot) => {}
                Slot::Committed { .. } => {
                    let is_last =
                        !holders_of(slab, slot).any(|other| other != node && stays(view.memory, other, silent));
                    remaining.values += 1;
                    remaining.bytes += u64::from(slab.grant.slot_size.0);
                    remaining.last += u64::from(is_last);
                    remaining.pinned +=
                        u64::from(is_last && view.pins.holds(ValueRef::new(slab.grant.id.sequence, slot)));
                }
                Slot::Pinned { .. } => remaining.pinned += 1,
                Slot::Granted | Slot::Gone => {}
            }
        }
    }
    remaining
}

/// Implements [`Shard::drain_backlog`].
fn drain_backlog(
    view: &SlabView<'_>,
    silent: &BTreeSet<NodeId>,
    last_used: impl Fn(Ordinal) -> LogTime,
    is_left_to_disk: impl Fn(&Slab, SlotIndex) -> bool,
) -> Backlog {
    let mut backlog = Backlog::default();
    for slab in view.slabs_on(view.memory.drained()).filter(|slab| slab.grant.class == Class::Cache) {
        let present = slab.grant.holders.iter().filter(|holder| view.memory.is_present(holder));
        let draining: Vec<NodeId> = present.map(|it| it.region.node).filter(|it| view.memory.is_drained(*it)).collect();
        if draining.is_empty() {
            continue;
        }
        if !slab.phase.is_live() {
            let slots = slab.values().map(|(slot, _)| slot).filter(|slot| !is_left_to_disk(slab, *slot));
            // Values that are never evicted displace any that may be.
            let recency = Recency::of(slab, |id| if view.is_memory(slab) { LogTime(u64::MAX) } else { last_used(id) });
            add_sources(view.memory, &mut backlog, slab, slots, recency, silent);
            continue;
        }
        backlog.written.extend(draining);
        if slab.phase == Phase::Open && slab.grant.purpose == Purpose::Write {
            let fill = slab.records.iter().last().map_or(0, |(slot, _)| slot.0 + 1);
            backlog.open.push(OpenGrant { grant: slab.grant.id, fill: SlotCount(fill) });
        }
    }
    for sources in backlog.groups.values_mut() {
        sources.sort_by_key(|source| source.recency);
    }
    if backlog.groups.keys().any(|group| group.is_last) {
        let candidates = view.candidates_by_use(view.slabs.values().map(|slab| &**slab), last_used);
        let recencies = candidates.iter().rev().map(|it| Recency::of(it.slab, |_| it.last_used));
        backlog.victims = recencies.collect();
    }
    backlog
}

/// Adds the values in these `slots` of `slab` that have a copy on a draining node, grouped by their holders.
fn add_sources(
    memory: &Memory,
    backlog: &mut Backlog,
    slab: &Slab,
    slots: impl Iterator<Item = SlotIndex>,
    recency: Recency,
    silent: &BTreeSet<NodeId>,
) {
    let mut by_holders: BTreeMap<BTreeSet<NodeId>, VecDeque<SlotIndex>> = BTreeMap::new();
    for slot in slots {
        by_holders.entry(holders_of(slab, slot).collect()).or_default().push_back(slot);
    }
    by_holders.retain(|holders, _| holders.iter().any(|node| memory.is_drained(*node)));
    for (holders, slots) in by_holders {
        let is_last = !holders.iter().any(|node| stays(memory, *node, silent));
        let group = Group { is_last, namespace: slab.grant.namespace, slot_size: slab.grant.slot_size, holders };
        backlog.groups.entry(group).or_default().push(Source { recency, slots });
    }
}

/// Whether a copy on `node` can be relied on after the drain.
fn stays(memory: &Memory, node: NodeId, silent: &BTreeSet<NodeId>) -> bool {
    !memory.is_drained(node) && !silent.contains(&node)
}

impl Backlog {
    /// Removes the values of a job that has started.
    pub fn remove(&mut self, job: &Job) {
        if let Some(sources) = self.groups.get_mut(&job.group) {
            consume(sources, job.consumed);
        }
    }
}

/// The nodes with a current copy in `slot`.
fn holders_of(slab: &Slab, slot: SlotIndex) -> impl Iterator<Item = NodeId> {
    let holders = slab.grant.holders.iter().enumerate();
    let with_copy = holders.filter(move |(index, _)| matches!(slab.slot(*index, slot), Some(Slot::Committed { .. })));
    with_copy.map(|(_, holder)| holder.region.node)
}

/// Removes the next `count` values.
pub(super) fn consume(sources: &mut Vec<Source>, mut count: usize) {
    while let Some(source) = sources.last_mut() {
        if count < source.slots.len() {
            source.slots.drain(..count);
            return;
        }
        count -= source.slots.len();
        sources.pop();
    }
}
