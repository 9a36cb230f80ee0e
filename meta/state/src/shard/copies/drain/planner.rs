//! Decides the next step of a drain. The shard's leader calls [`Shard::plan_drain`] and carries out each [`Step`], until
//! the [`Backlog`] of its last scan is used up.
//!
//! Last copies go first, the most recently used slab first. They take free memory, then borrow, then evict colder slabs,
//! and are dropped if none is left, unless their class is `memory`. A value with a copy elsewhere takes only spare memory, and otherwise stays: a second
//! copy is not worth another value. Quotas do not apply, because a drain adds no value.
//!
//! To *borrow* is to ask the directory for another extent. A value of the backlog is *outdated* if it can no longer
//! move as scanned, for example because it was deleted. A slab is *colder* than another if its last use is earlier.

use super::{Backlog, Group, Recency, Source, consume};
use crate::{
    cow_arc::CowArc,
    ordered::Map,
    shard::{
        MoveRequest, PlannedMove, Resolved, Room, Shard, ShardCommand, SlotRef, Watermarks,
        copies::moves::{Movable, most_slots, move_entry},
        eviction::victims::HEADROOM_SLOTS,
        memory::{holdings::Memory, placer::Placer, space::AFTER_QUARANTINE},
        pin_table::Pins,
        plan::score,
        policies::Policies,
        writes::grants::Slab,
    },
};
use quarry_wire::{
    ids::{ExtentId, GrantId, NodeId, Ordinal, ShardId, SlotIndex},
    limits::GRANT_TTL_MAX,
    units::{LogTime, SlotSize},
};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

/// Maximum values that one plan looks up.
const CANDIDATES_MAX: usize = 256;
/// A job of this size takes no values from a further slab. Its values share one new slab, and thus one age for
/// eviction, so only small slabs are merged.
const MERGE_BYTES: u64 = 1 << 20;
/// One step stops choosing victims once it has freed the shard's memory on the targets divided by this. It evicts for
/// many values at once, so that leased victims share one wait for their quarantine.
const EVICTION_DIVISOR: u64 = 16;
/// Limits of one eviction, so that it fits in a command and applies within a few milliseconds.
const VICTIMS_MAX: usize = 256;
const VICTIM_SLOTS_MAX: usize = 16_384;

/// Constraints on the steps of a drain.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Limits {
    /// The watermarks of the configuration. If the low one is 0, eviction is off, and a drain neither evicts nor drops.
    pub configured: Watermarks,
    /// The watermarks that eviction uses now. The defaults fall while writes are slow, so these may be below
    /// `configured`.
    pub watermarks: Watermarks,
    /// Maximum size of a slab in bytes. One slot is always allowed.
    pub job_bytes: u64,
    /// Nodes that are silent, or have just failed a job.
    pub failing: BTreeSet<NodeId>,
    /// Extents that must not receive values.
    pub draining_extents: BTreeSet<ExtentId>,
    /// Size in bytes of the largest extent that the shard can get on each node without eviction.
    pub incoming: BTreeMap<NodeId, u64>,
    /// Jobs are in flight. Their slabs must not be dropped.
    pub is_busy: bool,
    /// Whether the drain has waited for longer than any quarantine. Writers are then taking the memory that comes free,
    /// so it stops waiting for that.
    pub is_overdue: bool,
}

/// A step, and the draining nodes that it serves.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Planned {
    /// The draining holders of the values.
    pub nodes: Vec<NodeId>,
    /// The action.
    pub step: Step,
}

/// The leader's next action.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Start this job, and then call [`Backlog::remove`].
    Move(Box<Job>),
    /// Request an extent on each of `nodes`.
    Borrow {
        /// The nodes on which no slot fits.
        nodes: BTreeSet<NodeId>,
        /// The slot size that must fit.
        slot_size: SlotSize,
    },
    /// Wait for a quarantine or a job to end.
    Wait,
    /// Evict these slabs of other nodes, which are colder than the values that need their room.
    Evict(Vec<GrantId>),
    /// Evict these slabs of the draining nodes, because all others are hotter.
    Drop(Vec<GrantId>),
    /// Some values stay until a later scan.
    Leave(Obstacle),
}

/// Why values cannot leave a draining node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Obstacle {
    /// Too few serving nodes could hold them.
    NoTarget,
    /// The nodes are full, and may not evict for them.
    NoRoom,
    /// This node is needed, but is silent or fails.
    Failing(NodeId),
}

/// A move in which `targets` fetch their copies from `source`. The other holders copy within their own memory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Job {
    /// The grant and its entries.
    pub plan: PlannedMove,
    /// A present holder.
    pub source: NodeId,
    /// The new holders.
    pub targets: Vec<NodeId>,
    pub(super) group: Group,
    /// The values of the backlog that it covers, including outdated ones.
    pub(super) consumed: usize,
}

impl Shard {
    /// Plans the next step. Returns `None` once `backlog` is used up. `last_used` is as for [`Shard::drain_backlog`].
    #[must_use]
    pub fn plan_drain(
        &self,
        meta: NodeId,
        at: LogTime,
        backlog: &mut Backlog,
        limits: &Limits,
        last_used: impl Fn(Ordinal) -> LogTime,
    ) -> Option<Planned> {
        let rooms = self.room();
        let Backlog { groups, victims, .. } = backlog;
        loop {
            groups.retain(|_, slabs_to_move| !slabs_to_move.is_empty());
            let (group, slabs_to_move) = groups
                .iter_mut()
                .max_by_key(|(group, slabs_to_move)| (group.is_last, slabs_to_move.last().map(|it| it.recency)))?;
            let planner = Planner {
                shard: self.id,
                slabs: &self.slabs,
                pins: &self.pins,
                memory: &self.memory,
                placer: self.placer(),
                policies: self,
                movable: &|place| self.movable(place),
                grants_issued: self.grants_issued(),
                // As in regular eviction, a shard keeps headroom while a writer has an open grant (`is_written`). An
                // idle shard leaves that memory to the other shards, if there are any.
                keeps_headroom: self.settings.shards == 1 || self.is_written(),
                meta,
                at,
                limits,
                rooms: &rooms,
                group,
                takes_only_spare: !group.is_last,
                last_used: &last_used,
            };
            if let Some(step) = planner.step(slabs_to_move, victims) {
                let nodes = group.holders.iter().copied().filter(|node| self.is_drained(*node)).collect();
                return Some(Planned { nodes, step });
            }
        }
    }
}

/// A value that can still move.
#[derive(Clone)]
struct NextValue {
    value: Movable,
    /// The number of the backlog's values up to and including this one, with the outdated ones.
    consumed: usize,
}

/// The values at the front of a group's backlog.
struct NextValues {
    values: Vec<NextValue>,
    /// The number of values that were examined, with the outdated ones.
    seen: usize,
}

/// Plans one step for a group: the values that share a namespace, a slot size and their holders.
struct Planner<'a> {
    shard: ShardId,
    slabs: &'a Map<Ordinal, CowArc<Slab>>,
    pins: &'a Pins,
    memory: &'a Memory,
    placer: Placer<'a>,
    policies: &'a dyn Policies,
    /// Returns the value in a slot, if it is current and no pin forbids its move.
    movable: &'a dyn Fn(SlotRef) -> Option<Resolved>,
    /// The number of grants so far, which varies the ranking of nodes from job to job.
    grants_issued: u64,
    /// Whether eviction keeps headroom in this shard.
    keeps_headroom: bool,
    meta: NodeId,
    at: LogTime,
    limits: &'a Limits,
    rooms: &'a BTreeMap<NodeId, Room>,
    group: &'a Group,
    /// Whether a move leaves the high watermark free, instead of the low one.
    takes_only_spare: bool,
    last_used: &'a dyn Fn(Ordinal) -> LogTime,
}

/// The nodes that can take part in a move.
struct Nodes {
    /// The holder that sends the values.
    source: NodeId,
    /// The holders that keep their copy.
    staying: Vec<NodeId>,
    /// The nodes that could replace the other holders.
    candidates: Vec<NodeId>,
    /// The nodes that would be candidates if they did not fail.
    failing: Vec<NodeId>,
}

impl Planner<'_> {
    /// Each of `slabs_to_move` lists the group's values in one slab. Both lists are used from the end: `slabs_to_move`
    /// ends with its hottest slab, and `victims` with its coldest.
    ///
    /// Returns `None` after it has only removed outdated values from `slabs_to_move`.
    fn step(&self, slabs_to_move: &mut Vec<Source>, victims: &mut Vec<Recency>) -> Option<Step> {
        let NextValues { values, seen } = self.next_values(slabs_to_move);
        if values.is_empty() {
            consume(slabs_to_move, seen);
            return None;
        }
        let step = match self.nodes() {
            Ok(nodes) => {
                match self.use_spare_memory(&nodes, &values).or_else(|| self.use_free_memory(&nodes, values)) {
                    Some(step) => step,
                    None => self.make_room(&nodes, slabs_to_move, victims)?,
                }
            }
            Err(obstacle) => Step::Leave(obstacle),
        };
        if matches!(step, Step::Leave(_)) {
            slabs_to_move.clear();
        }
        Some(step)
    }

    /// Examines the values for one job, beginning with the most recently used slab.
    fn next_values(&self, slabs_to_move: &[Source]) -> NextValues {
        let values_max =
            usize::try_from(self.limits.job_bytes / self.slot()).unwrap_or(usize::MAX).clamp(1, CANDIDATES_MAX);
        let mut values = Vec::new();
        let mut seen = 0;
        for to_move in slabs_to_move.iter().rev() {
            if seen == values_max || seen as u64 * self.slot() >= MERGE_BYTES {
                break;
            }
            let grant = GrantId { shard: self.shard, sequence: to_move.recency.slab };
            for slot in to_move.slots.iter().take(values_max - seen) {
                seen += 1;
                let place = SlotRef { grant, slot: *slot };
                if let Some(resolved) = (self.movable)(place)
                    && resolved.copies.len() == self.group.holders.len()
                {
                    values.push(NextValue { value: (place, resolved), consumed: seen });
                }
            }
        }
        NextValues { values, seen }
    }

    /// Decides which holder sends the values, which holders stay, and which nodes could replace the others.
    fn nodes(&self) -> Result<Nodes, Obstacle> {
        let Self { limits, group, .. } = *self;
        let fails = |node: &NodeId| limits.failing.contains(node);
        let holders = || group.holders.iter().copied();
        // The source varies, which spreads the load and lets a retry avoid a damaged copy.
        let senders = holders().filter(|node| !fails(node));
        let Some(source) = senders.max_by_key(|node| score(self.grants_issued, *node, 1 << 20)) else {
            return Err(holders().next().map_or(Obstacle::NoTarget, Obstacle::Failing));
        };
        // Apply would refuse a grant in a deleted namespace, or with more holders than the namespace has copies.
        if self.policies.namespace(group.namespace).is_none_or(|it| usize::from(it.policy.copies) < group.holders.len())
        {
            return Err(Obstacle::NoTarget);
        }
        let with_large_extents: BTreeSet<NodeId> = self
            .memory
            .open_nodes()
            .filter(|(_, it)| it.extent_bytes_max >= self.slot())
            .map(|(node, _)| node)
            .collect();
        let others = with_large_extents.difference(&group.holders).copied();
        let (failing, candidates): (Vec<NodeId>, Vec<NodeId>) = others.partition(fails);
        if candidates.is_empty() {
            return Err(failing.first().map_or(Obstacle::NoTarget, |node| Obstacle::Failing(*node)));
        }
        // A move keeps the number of copies. If there are too few candidates, a draining holder stays.
        let (draining, mut staying): (Vec<NodeId>, Vec<NodeId>) =
            holders().filter(|node| !fails(node)).partition(|node| self.memory.is_drained(*node));
        let missing = group.holders.len().saturating_sub(staying.len() + candidates.len());
        if missing > draining.len() {
            return Err(holders().find(fails).map_or(Obstacle::NoTarget, Obstacle::Failing));
        }
        staying.extend(&draining[..missing]);
        Ok(Nodes { source, staying, candidates, failing })
    }

    /// A node that is filled to its low watermark evicts at the next put, even if another is half empty. Values with one
    /// copy and a choice of nodes therefore first take what all those nodes have to spare.
    fn use_spare_memory(&self, nodes: &Nodes, values: &[NextValue]) -> Option<Step> {
        if self.group.holders.len() > 1 || nodes.candidates.len() == 1 {
            return None;
        }
        Planner { takes_only_spare: true, ..*self }.use_free_memory(nodes, values.to_vec())
    }

    /// Moves `values` into free memory, or borrows some for them.
    fn use_free_memory(&self, nodes: &Nodes, values: Vec<NextValue>) -> Option<Step> {
        if let Some(job) = self.job(nodes, values) {
            return Some(Step::Move(Box::new(job)));
        }
        let mut lenders = self.full_nodes(nodes);
        lenders.retain(|node| self.can_borrow(*node));
        if lenders.is_empty() { None } else { Some(Step::Borrow { nodes: lenders, slot_size: self.group.slot_size }) }
    }

    fn full_nodes(&self, nodes: &Nodes) -> BTreeSet<NodeId> {
        nodes.staying.iter().chain(&nodes.candidates).copied().filter(|node| !self.has_room(*node)).collect()
    }

    /// A move of as many `values` as fit. Each target is the best-ranked node with room among those that share the least
    /// with the other holders' failure domains.
    fn job(&self, nodes: &Nodes, mut values: Vec<NextValue>) -> Option<Job> {
        let group = self.group;
        let mut holders = nodes.staying.clone();
        while holders.len() < group.holders.len() {
            let mut ranked: Vec<NodeId> = nodes.candidates.iter().copied().filter(|it| !holders.contains(it)).collect();
            ranked.sort_by_cached_key(|it| {
                (self.memory.shared_by(*it, holders.iter().copied()), Reverse(self.rank(*it)))
            });
            holders.push(ranked.into_iter().find(|node| self.has_room(*node))?);
        }
        let by_room = holders.iter().map(|node| self.spare_slots(*node, LogTime(0))).min()?;
        let by_size = most_slots(group.slot_size, values.iter().map(|NextValue { value: (_, found), .. }| &found.key));
        let most = by_size.min(usize::try_from(by_room).unwrap_or(usize::MAX));
        let (slots, places) =
            self.placer.move_places(self.at, group.slot_size, most, &holders, &self.limits.draining_extents)?;
        values.truncate(slots.0 as usize);
        let consumed = values.last()?.consumed;
        let asked = MoveRequest { namespace: group.namespace, slot_size: group.slot_size, slots, ttl: GRANT_TTL_MAX };
        let command = ShardCommand::GrantMove { meta: self.meta, asked, holders: places };
        let (entries, from) = (0..).map(SlotIndex).zip(values).map(|(slot, next)| move_entry(slot, next.value)).unzip();
        let targets = holders.split_off(nodes.staying.len());
        let plan = PlannedMove { command, entries, from };
        Some(Job { plan, source: nodes.source, targets, group: group.clone(), consumed })
    }

    /// The least harmful way to get room for the next values. `None` if it has used up `slabs_to_move` without finding
    /// a slab that it may drop.
    fn make_room(&self, nodes: &Nodes, slabs_to_move: &mut Vec<Source>, victims: &mut Vec<Recency>) -> Option<Step> {
        let Self { limits, group, .. } = *self;
        let full = self.full_nodes(nodes);
        if !limits.is_overdue && full.iter().any(|node| self.has_room_after_quarantine(*node)) {
            return Some(Step::Wait);
        }
        // No value is given up while a node that may soon return could keep it.
        let with_room = nodes.failing.iter().filter(|node| self.can_borrow(**node) || self.has_room(**node));
        if let Some(node) = group.holders.intersection(&limits.failing).chain(with_room).next() {
            return Some(Step::Leave(Obstacle::Failing(*node)));
        }
        // Only last copies justify an eviction, and only on the nodes that would receive them.
        if !group.is_last || limits.configured.low == 0 || nodes.staying.iter().any(|node| full.contains(node)) {
            return Some(Step::Leave(Obstacle::NoRoom));
        }
        let colder = self.colder_slabs(&full, slabs_to_move, victims);
        if !colder.is_empty() {
            return Some(Step::Evict(colder));
        }
        if limits.is_busy {
            return Some(Step::Wait);
        }
        if self.policies.namespace(group.namespace).is_some_and(|it| it.policy.is_memory()) {
            return Some(Step::Leave(Obstacle::NoRoom));
        }
        let mut dropped = Batch::default();
        while !dropped.is_full()
            && let Some(to_move) = slabs_to_move.pop()
        {
            if let Some(slab) = self.unused_since(to_move.recency) {
                dropped.push(slab);
            }
        }
        (!dropped.slabs.is_empty()).then_some(Step::Drop(dropped.slabs))
    }

    /// Takes the coldest slabs on `targets` from `victims`, each for values that are hotter than it.
    fn colder_slabs(
        &self,
        targets: &BTreeSet<NodeId>,
        slabs_to_move: &[Source],
        victims: &mut Vec<Recency>,
    ) -> Vec<GrantId> {
        let bytes_max = targets.iter().map(|node| self.room(*node).lent).sum::<u64>() / EVICTION_DIVISOR;
        let mut chosen = Batch::default();
        let mut on_other_nodes = Vec::new();
        let mut needed = 0;
        let mut freed = 0;
        for to_move in slabs_to_move.iter().rev() {
            needed += to_move.slots.len() as u64 * self.slot();
            while freed < needed
                && !chosen.is_full()
                && let Some(victim) = victims.pop_if(|victim| *victim < to_move.recency)
            {
                let Some(slab) = self.unused_since(victim) else { continue };
                let rows = slab.grant.holders.iter().zip(&slab.slots);
                let on_targets = rows.filter(|(holder, _)| targets.contains(&holder.region.node));
                let copies = on_targets.flat_map(|(_, row)| row.iter()).filter(|slot| slot.is_copy()).count() as u64;
                if copies == 0 {
                    on_other_nodes.push(victim);
                } else {
                    freed += copies * u64::from(slab.grant.slot_size.0);
                    chosen.push(slab);
                }
            }
            if freed < needed || freed >= bytes_max {
                break;
            }
        }
        victims.extend(on_other_nodes.into_iter().rev());
        chosen.slabs
    }

    /// The slab, if it can be evicted and has not been used since the scan.
    fn unused_since(&self, scanned: Recency) -> Option<&Slab> {
        let slab: &Slab = self.slabs.get(&scanned.slab)?;
        let is_unused = (self.last_used)(scanned.slab) <= scanned.last_used;
        (is_unused && slab.has_copies() && !self.pins.holds_slab(scanned.slab)).then_some(slab)
    }

    /// The bytes of one slot.
    fn slot(&self) -> u64 {
        self.group.slot_size.0.into()
    }

    fn room(&self, node: NodeId) -> Room {
        self.rooms.get(&node).copied().unwrap_or_default()
    }

    /// A pseudo-random rank that favours the nodes with more room. The highest is the best.
    fn rank(&self, node: NodeId) -> u128 {
        let incoming = self.limits.incoming.get(&node).copied().unwrap_or(0);
        score(self.grants_issued + 1, node, self.room(node).free + incoming)
    }

    fn can_borrow(&self, node: NodeId) -> bool {
        !self.memory.is_drained(node) && self.limits.incoming.get(&node).is_some_and(|bytes| *bytes >= self.slot())
    }

    fn has_room(&self, node: NodeId) -> bool {
        self.spare_slots(node, LogTime(0)) > 0
    }

    fn has_room_after_quarantine(&self, node: NodeId) -> bool {
        self.room(node).quarantined > 0 && self.spare_slots(node, AFTER_QUARANTINE) > 0
    }

    /// How many slots a move may take of what is free on `node` by `time`. Time 0 counts only what is free now.
    ///
    /// The move leaves the watermark free. Otherwise regular eviction would restore the headroom, and might evict
    /// hotter values than those that moved. Like eviction, this counts only whole slots.
    fn spare_slots(&self, node: NodeId, time: LogTime) -> u64 {
        let draining = &self.limits.draining_extents;
        let usable = self.memory.slot_bytes_now(node, self.slot(), draining, u64::MAX);
        let slots = (usable + self.memory.slot_bytes_gained(node, self.slot(), draining, time)) / self.slot();
        slots.saturating_sub(self.reserved_bytes(node).div_ceil(self.slot()))
    }

    /// The bytes that a move must leave free on `node`.
    fn reserved_bytes(&self, node: NodeId) -> u64 {
        // Another extent can restore the headroom without eviction, and a draining node takes no new values.
        if self.can_borrow(node) || self.memory.is_drained(node) {
            return 0;
        }
        // A watermark counts thousandths of the shard's memory on the node. `part` turns it into bytes.
        let room = self.room(node);
        let Limits { configured, watermarks: in_effect, .. } = self.limits;
        if self.takes_only_spare {
            // Eviction frees memory up to the high watermark, so only what lies beyond is spare.
            // The default is the minimum, also if eviction is off.
            return room.part(configured.high.max(Watermarks::default().high));
        }
        if !self.keeps_headroom {
            return 0;
        }
        // A last copy may take all but what would start an eviction. That starts below the low watermark in effect.
        // It also keeps a few whole slots free, though never more than the configured low watermark.
        let few_slots = room.part(configured.low).min(self.slot() * HEADROOM_SLOTS);
        room.part(in_effect.low).max(few_slots)
    }
}

/// The slabs of one eviction.
#[derive(Default)]
struct Batch {
    slabs: Vec<GrantId>,
    slots: usize,
}

impl Batch {
    fn push(&mut self, slab: &Slab) {
        self.slabs.push(slab.grant.id);
        self.slots += slab.slots.iter().map(|row| row.len()).sum::<usize>();
    }

    const fn is_full(&self) -> bool {
        self.slabs.len() >= VICTIMS_MAX || self.slots >= VICTIM_SLOTS_MAX
    }
}
