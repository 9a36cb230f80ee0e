//! Plans new copies for `cache` values that have fewer than their namespace wants. Planning is pure and runs outside
//! apply.
//!
//! A value gains a copy by an ordinary move (`moves.rs`) to a slab on its present holders and one more node. A plan
//! uses only spare room: it stays above the watermarks at which eviction starts, in memory and in the quota.
//!
//! One scan builds a [`Backlog`], which the plans then consume. [`Shard::copy_losses`] shows when a new scan is due.
//!
//! The *reserve* is the free memory that stays with writers. To *borrow* is to ask the directory for another extent.

use super::moves::{most_slots, move_entry};
use crate::{
    ordered::Set,
    shard::{
        MoveRequest, PlannedMove, Resolved, Room, Shard, ShardCommand, SlotRef, Watermarks,
        memory::{
            holdings::Memory,
            placer::Placer,
            unused::{Unused, slab_bytes_max},
        },
        plan::score,
        policies::Policies,
        writes::grants::{Slab, Slot},
    },
};
use quarry_wire::{
    grant::Class,
    ids::{ExtentId, NamespaceId, NodeId, Ordinal, SlotIndex},
    limits::GRANT_TTL_MAX,
    units::{LogTime, SlotSize},
};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

/// Maximum values that one plan looks up.
const CANDIDATES_MAX: usize = 256;
/// A shard with more than 1/N of its memory on a node in quarantine waits for that memory instead of borrowing.
const QUARANTINED_DIVISOR: u64 = 4;

/// Where copies were lost. This is only a planning hint: snapshots omit it and state equality ignores it.
#[derive(Clone, Debug, Default)]
pub(in crate::shard) struct Losses {
    /// See [`Shard::copy_losses`].
    count: u64,
    /// Includes every slab whose grant has ended and that has a value that is short of copies.
    slabs: Set<Ordinal>,
}

impl Losses {
    pub(in crate::shard) const fn record(&mut self) {
        self.count += 1;
    }

    /// Drops a slab that no longer exists.
    pub(in crate::shard) fn forget(&mut self, slab: Ordinal) {
        self.slabs.remove(&slab);
    }
}

impl PartialEq for Losses {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}
impl Eq for Losses {}

/// The values that were short of copies at a scan and have not been planned since.
#[derive(Clone, Debug, Default)]
pub struct Backlog {
    /// Each list is consumed from its end, so the newest values come first.
    groups: BTreeMap<Group, Vec<SlotRef>>,
    skipped: bool,
}

/// The properties that the values of one move grant share. The most endangered group sorts first.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Group {
    copies: usize,
    namespace: NamespaceId,
    slot_size: SlotSize,
    holders: BTreeSet<NodeId>,
}

impl Backlog {
    /// Whether no value remains to be planned.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.groups.values().all(Vec::is_empty)
    }

    /// Whether a value was left out, for example because it was pinned. Only another scan finds it again.
    #[must_use]
    pub const fn has_skipped(&self) -> bool {
        self.skipped
    }

    /// Records that some planned values gained no copy.
    pub const fn record_skipped(&mut self) {
        self.skipped = true;
    }

    /// Takes back the values of a job that was not started.
    pub fn put_back(&mut self, job: &Job) {
        self.groups.entry(job.group.clone()).or_default().extend(&job.values);
    }

    /// Leaves out the values that share the holders and slot size of a failed job, so that they do not delay others.
    pub fn skip_similar(&mut self, job: &Job) {
        self.groups.remove(&job.group);
        self.skipped = true;
    }
}

/// Constraints on new copies.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Limits {
    /// The eviction watermarks.
    pub watermarks: Watermarks,
    /// Maximum size of a slab in bytes. One slot is always allowed.
    pub job_bytes: u64,
    /// Unresponsive nodes. Their values wait, because every present holder takes part in a move.
    pub avoid: BTreeSet<NodeId>,
    /// Extents that must not receive values.
    pub draining_extents: BTreeSet<ExtentId>,
    /// Size in bytes of each node's largest unlent extent. On these nodes writers borrow memory instead of evicting.
    pub lendable: BTreeMap<NodeId, u64>,
    /// The nodes of `lendable` that can spare an extent for new copies.
    pub borrowable: BTreeSet<NodeId>,
}

impl Limits {
    /// The share of memory and quota that stays with writers, in thousandths. They need it even if eviction is off.
    fn reserve(&self) -> u16 {
        if self.watermarks.low == 0 { Watermarks::default().low } else { self.watermarks.low }
    }
}

/// The leader's next action.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Run this job.
    Copy(Box<Job>),
    /// Request an extent on each of `nodes`, then plan again.
    Borrow {
        /// The nodes on which no slot fits.
        nodes: BTreeSet<NodeId>,
        /// The slot size that must fit.
        slot_size: SlotSize,
    },
}

/// A move in which `target` fetches its copies from `source`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Job {
    /// The grant and its entries.
    pub plan: PlannedMove,
    /// A present holder.
    pub source: NodeId,
    /// The new holder.
    pub target: NodeId,
    group: Group,
    values: Vec<SlotRef>,
}

impl Shard {
    /// A number that changes whenever `cache` values may have become short of copies. It is local to this replica and
    /// restarts when a snapshot is loaded.
    #[must_use]
    pub const fn copy_losses(&self) -> u64 {
        self.losses.count
    }

    /// Records a loss if the slab has a value that is short of copies.
    pub(in crate::shard) fn note_short_values(&mut self, id: Ordinal) {
        if self.slabs.get(&id).is_some_and(|slab| self.has_short_values(slab)) {
            self.losses.slabs.insert(id);
            self.losses.record();
        }
    }

    /// Recomputes the slabs that have such values. Scans all slots.
    pub(in crate::shard) fn find_short_slabs(&mut self) {
        let mut short = Set::default();
        short.extend(self.slabs.iter().filter(|(_, slab)| self.has_short_values(slab)).map(|(id, _)| *id));
        self.losses.slabs = short;
    }

    pub(in crate::shard) fn knows_all_short_slabs(&self) -> bool {
        let mut ended = self.slabs.iter().filter(|(_, slab)| !slab.phase.is_live());
        ended.all(|(id, slab)| self.losses.slabs.contains(id) || !self.has_short_values(slab))
            && self.losses.slabs.iter().all(|id| self.slabs.contains_key(id))
    }

    /// Unlike `short_slots`, this includes a namespace that is being deleted, because the delete may be called off.
    fn has_short_values(&self, slab: &Slab) -> bool {
        let policy = self.namespaces.get(&slab.grant.namespace).map(|known| known.policy);
        let wanted = policy.filter(|policy| policy.slab_class() == Class::Cache).map_or(0, |policy| policy.copies);
        slots_short_of(slab, wanted.into()).next().is_some()
    }

    /// The slabs that may have values that are short of copies, in the order of their grants.
    fn short_slabs(&self) -> impl Iterator<Item = &Slab> {
        let live = self.live_slabs().map(|slab| slab.grant.id.sequence);
        BTreeSet::from_iter(self.losses.slabs.iter().copied().chain(live)).into_iter().map(|id| &*self.slabs[&id])
    }

    /// The number of `cache` values with fewer copies than their namespace wants.
    #[must_use]
    pub fn short_values(&self) -> usize {
        self.short_slabs().map(|slab| self.short_slots(slab).count()).sum()
    }

    /// Collects the values that are short of copies.
    #[must_use]
    pub fn replenish_backlog(&self) -> Backlog {
        let mut backlog = Backlog::default();
        for slab in self.short_slabs() {
            for slot in self.short_slots(slab) {
                match Group::of(slab, slot) {
                    Some(group) => {
                        backlog.groups.entry(group).or_default().push(SlotRef { grant: slab.grant.id, slot })
                    }
                    None => backlog.skipped = true,
                }
            }
        }
        backlog
    }

    /// Plans the next step and removes its values from `backlog`. Returns `None` if no value can gain a copy now.
    /// Values that lack room or a node stay in the backlog and are not looked up.
    #[must_use]
    pub fn plan_replenish(&self, meta: NodeId, at: LogTime, backlog: &mut Backlog, limits: &Limits) -> Option<Step> {
        let planner = Planner {
            memory: &self.memory,
            placer: self.placer(),
            policies: self,
            movable: &|place| self.movable(place),
            grants_issued: self.grants_issued(),
            unused: &self.unused,
            meta,
            at,
            limits,
            rooms: self.room(),
        };
        let Backlog { groups, skipped } = backlog;
        groups.retain(|group, values| !values.is_empty() && group.copies < self.cache_copies(group.namespace));
        for (group, values) in groups {
            if let Some(step) = planner.step(group, values, skipped) {
                return Some(step);
            }
        }
        None
    }

    /// The copies that a `cache` namespace wants; 0 for any other namespace.
    fn cache_copies(&self, namespace: NamespaceId) -> usize {
        let cache = self.namespace(namespace).filter(|known| known.policy.slab_class() == Class::Cache);
        cache.map_or(0, |known| known.policy.copies.into())
    }

    fn short_slots(&self, slab: &Slab) -> impl Iterator<Item = SlotIndex> {
        slots_short_of(slab, self.cache_copies(slab.grant.namespace))
    }
}

/// The slots whose values have fewer than `wanted` copies.
fn slots_short_of(slab: &Slab, wanted: usize) -> impl Iterator<Item = SlotIndex> {
    // A value that was loaded from disk has its other copy there.
    let wanted = if slab.grant.purpose == quarry_wire::grant::Purpose::Load { 0 } else { wanted };
    let slots = if wanted > 1 { slab.grant.slots.0 } else { 0 };
    (0..slots).map(SlotIndex).filter(move |slot| (1..wanted).contains(&slab.copies(*slot)))
}

impl Group {
    /// The group of a value; `None` while its grant awaits a copy.
    fn of(slab: &Slab, slot: SlotIndex) -> Option<Self> {
        let mut holders = BTreeSet::new();
        for (index, holder) in slab.grant.holders.iter().enumerate() {
            match slab.slot(index, slot)? {
                Slot::Granted => return None,
                Slot::Committed { .. } => holders.extend([holder.region.node]),
                Slot::Gone | Slot::Pinned { .. } => {}
            }
        }
        Some(Self { copies: holders.len(), namespace: slab.grant.namespace, slot_size: slab.grant.slot_size, holders })
    }
}

/// Plans one step, from the parts of a shard that it needs.
struct Planner<'a> {
    memory: &'a Memory,
    placer: Placer<'a>,
    policies: &'a dyn Policies,
    /// Returns the value in a slot, if it is current and no pin forbids its move.
    movable: &'a dyn Fn(SlotRef) -> Option<Resolved>,
    /// The number of grants so far, which varies the ranking of nodes from job to job.
    grants_issued: u64,
    unused: &'a Unused,
    meta: NodeId,
    at: LogTime,
    limits: &'a Limits,
    rooms: BTreeMap<NodeId, Room>,
}

impl Planner<'_> {
    /// Plans a job for the last of `values`, and removes those that it takes. Returns `None` if the group lacks quota,
    /// room, a source or a target now. Values that can no longer move are removed too, which sets `skipped`.
    fn step(&self, group: &Group, values: &mut Vec<SlotRef>, skipped: &mut bool) -> Option<Step> {
        let &Group { namespace, slot_size, .. } = group;
        let by_quota = self.quota_slots(group);
        if by_quota == 0 || !group.holders.is_disjoint(&self.limits.avoid) {
            return None;
        }
        // The source varies, so that a retry can avoid a damaged copy.
        let source = *group.holders.iter().max_by_key(|node| self.rank(**node))?;
        let target = self.target(group)?;
        let nodes: Vec<NodeId> = group.holders.iter().copied().chain([target]).collect();
        let full: BTreeSet<NodeId> = nodes.iter().copied().filter(|node| self.spare_slots(*node, group) == 0).collect();
        if !full.iter().all(|node| self.can_borrow(*node, slot_size)) {
            return None;
        }

        let mut movable = Vec::new();
        while movable.len() < CANDIDATES_MAX
            && let Some(place) = values.pop()
        {
            match (self.movable)(place).filter(|resolved| resolved.copies.len() == group.copies) {
                Some(resolved) => movable.push((place, resolved)),
                None => *skipped = true,
            }
        }
        // The values return to the backlog until it is known how many of them fit.
        values.extend(movable.iter().rev().map(|(place, _)| *place));
        if !full.is_empty() {
            return if movable.is_empty() { None } else { Some(Step::Borrow { nodes: full, slot_size }) };
        }

        let by_job = (self.limits.job_bytes / u64::from(slot_size.0)).max(1);
        let by_room = nodes.iter().map(|node| self.spare_slots(*node, group)).fold(by_quota.min(by_job), u64::min);
        let by_size = most_slots(slot_size, movable.iter().map(|(_, resolved)| &resolved.key));
        let most = by_size.min(usize::try_from(by_room).unwrap_or(usize::MAX));
        let (slots, holders) =
            self.placer.move_places(self.at, slot_size, most, &nodes, &self.limits.draining_extents)?;
        movable.truncate(slots.0 as usize);
        let values = values.split_off(values.len() - movable.len());
        let asked = MoveRequest { namespace, slot_size, slots, ttl: GRANT_TTL_MAX };
        let command = ShardCommand::GrantMove { meta: self.meta, asked, holders };
        let in_order = (0..).map(SlotIndex).zip(movable.into_iter().rev());
        let (entries, from) = in_order.map(|(slot, value)| move_entry(slot, value)).unzip();
        let plan = PlannedMove { command, entries, from };
        Some(Step::Copy(Box::new(Job { plan, source, target, group: group.clone(), values })))
    }

    /// The best-ranked node with room among those that share the least with the holders' failure domains.
    fn target(&self, group: &Group) -> Option<NodeId> {
        let open = self.memory.open_nodes().map(|(node, _)| node);
        open.filter(|node| !self.limits.avoid.contains(node))
            .filter(|node| !group.holders.contains(node))
            .filter(|node| self.spare_slots(*node, group) > 0 || self.can_borrow(*node, group.slot_size))
            .min_by_key(|node| (self.memory.shared_by(*node, group.holders.iter().copied()), Reverse(self.rank(*node))))
    }

    fn rank(&self, node: NodeId) -> u128 {
        let unlent = self.limits.lendable.get(&node).copied().unwrap_or(0);
        score(self.grants_issued + 1, node, self.room(node).free + unlent)
    }

    fn room(&self, node: NodeId) -> Room {
        self.rooms.get(&node).copied().unwrap_or_default()
    }

    /// How many slots a move may take on `node`.
    fn spare_slots(&self, node: NodeId, group: &Group) -> u64 {
        let room = self.room(node);
        let slot_bytes = u64::from(group.slot_size.0);
        if self.placer.move_places(self.at, group.slot_size, 1, &[node], &self.limits.draining_extents).is_none() {
            return 0;
        }
        // Writers need no reserve on a node where they can borrow, or where they get no grants. The class `memory` may
        // take the reserve, which eviction then restores at the expense of caches.
        let is_memory = self.policies.namespace(group.namespace).is_some_and(|it| it.policy.is_memory());
        if is_memory || self.limits.lendable.contains_key(&node) || self.memory.is_drained(node) {
            return room.free / slot_bytes;
        }
        let reserve = room.part(self.limits.reserve());
        let above_watermark = room.free.saturating_sub(reserve);
        if !group.holders.contains(&node) {
            return above_watermark / slot_bytes;
        }
        // A present holder regains the memory after the quarantine, and eviction counts it as headroom throughout. The
        // move may therefore use half of the reserve, without which a full cache could never be copied.
        let uncounted = slab_bytes_max(room.free, self.unused.of_node(node));
        above_watermark.max(room.free.saturating_sub(reserve / 2).min(uncounted)) / slot_bytes
    }

    fn can_borrow(&self, node: NodeId, slot_size: SlotSize) -> bool {
        let room = self.room(node);
        self.limits.borrowable.contains(&node)
            && self.limits.lendable.get(&node).is_some_and(|largest| *largest >= u64::from(slot_size.0))
            && room.quarantined * QUARANTINED_DIVISOR <= room.lent
    }

    /// How many values the quota has room for. The old and the new slots both count until the move is published.
    fn quota_slots(&self, group: &Group) -> u64 {
        let bytes_per_value = u64::from(group.slot_size.0) * (group.copies as u64 + 1);
        let quota = self.policies.quota_left(group.namespace, self.limits.reserve());
        quota.map_or(u64::MAX, |left| left.bytes.saturating_sub(left.headroom) / bytes_per_value)
    }
}
