//! The leader's queues of slabs by age, from which a round of eviction takes only the oldest (decision 0073).
//!
//! There is a queue for each node that is nearly full, and for each namespace at its quota. A slab that was used lately
//! waits in the queue's *young* part until it may have gone cold, and then joins the *old* part in the order of its last
//! use. Reads do not touch the queues. An entry is checked when it reaches the front, and queued again if its slab was
//! used meanwhile, so a slab costs a few steps each time that it goes cold.

use super::{candidates::SlabUse, headroom::REACTION, view::SlabView};
use crate::shard::writes::grants::Slab;
use quarry_wire::{
    ids::{Generation, NamespaceId, NodeId, Ordinal},
    limits::COPIES_MAX,
    units::LogTime,
    version::HybridClock,
};
use std::{
    cell::LazyCell,
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, BinaryHeap},
    hint::black_box,
    ops::Bound,
    time::Duration,
};

/// How soon a slab with an open grant or a pin is examined again.
const RECHECK: Duration = Duration::from_secs(1);
/// The queues start anew when they have this many entries per slab, because most then belong to deleted ones.
const ENTRIES_PER_SLAB_MAX: usize = 2 * (COPIES_MAX + 1);
/// Searching for a slab costs about this many times as much as visiting it in order.
const SEARCH_COST: usize = 8;
const PREFETCH_SLABS: usize = 64;

/// The slabs that compete for the same room.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(in crate::shard) enum Scope {
    Node(NodeId),
    Namespace(NamespaceId),
}

impl Scope {
    fn all_of(slab: &Slab) -> impl Iterator<Item = Self> {
        slab.grant.holders.iter().map(|it| Self::Node(it.region.node)).chain([Self::Namespace(slab.grant.namespace)])
    }

    /// The bytes of the slab's copies that count here.
    fn bytes_of(self, slab: &Slab) -> u64 {
        let counts = |node| matches!(self, Self::Namespace(_)) || self == Self::Node(node);
        let holders = slab.grant.holders.iter().enumerate().filter(|(_, holder)| counts(holder.region.node));
        holders.map(|(index, _)| slab.copy_bytes(index)).sum()
    }
}

/// How much of a queue a round needs.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Depth {
    pub(super) bytes: u64,
    pub(super) slabs: usize,
    /// With fewer old bytes than this, the round needs the young slabs too.
    pub(super) reserve: u64,
}

/// The slabs of one scope that a round considers.
pub(super) struct Window {
    pub(super) slabs: Vec<Ordinal>,
    /// What is known of the other slabs, which are all younger. `None` if there are no others.
    pub(super) rest: Option<Rest>,
}

/// The old slabs behind a [`Window`].
#[derive(Clone, Copy)]
pub(super) struct Rest {
    /// Their bytes. This counts too many if some were deleted or read since they went cold.
    pub(super) bytes: u64,
    /// The bytes of the window before them.
    pub(super) after: u64,
}

/// An entry of the old part. The fields are in the order of eviction, and the slab's ID is flattened to save memory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Old {
    last_used: LogTime,
    written: HybridClock,
    generation: Generation,
    number: u64,
    bytes: u32,
}

const _: () = assert!(size_of::<Old>() == 32);

impl Old {
    const fn slab(&self) -> Ordinal {
        Ordinal { generation: self.generation, number: self.number }
    }
}

#[derive(Debug, Default)]
struct Queue {
    /// Each slab with the time before which it cannot be old.
    young: BinaryHeap<Reverse<(LogTime, Ordinal)>>,
    old: BinaryHeap<Reverse<Old>>,
    old_bytes: u64,
}

/// The part of its queue in which a slab belongs.
enum Part {
    /// Neither, because it has no copy left in the scope, or is never evicted.
    None,
    Young(LogTime),
    Old(Old),
}

impl Queue {
    fn push(&mut self, slab: Ordinal, part: Part) {
        match part {
            Part::None => {}
            Part::Young(until) => self.young.push(Reverse((until, slab))),
            Part::Old(entry) => {
                self.old_bytes += u64::from(entry.bytes);
                self.old.push(Reverse(entry));
            }
        }
    }

    /// Lists the oldest slabs down to `depth`, and leaves them queued. If the old part runs out or is below the
    /// reserve, the window is *whole*: it lists all slabs. `part_of` says where a slab belongs now.
    fn window(&mut self, now: LogTime, depth: Depth, part_of: impl Fn(Ordinal) -> Part) -> Window {
        while let Some(Reverse((until, slab))) = self.young.peek().copied()
            && until <= now
        {
            self.young.pop();
            self.push(slab, part_of(slab));
        }
        let mut taken = Vec::new();
        let mut bytes = 0;
        while (bytes < depth.bytes || taken.len() < depth.slabs)
            && bytes + self.old_bytes >= depth.reserve
            && let Some(Reverse(queued)) = self.old.pop()
        {
            self.old_bytes -= u64::from(queued.bytes);
            match part_of(queued.slab()) {
                Part::Old(entry) if entry.last_used <= queued.last_used => {
                    bytes += u64::from(entry.bytes);
                    taken.push(entry);
                }
                part @ (Part::None | Part::Young(_) | Part::Old(_)) => self.push(queued.slab(), part),
            }
        }
        let is_whole = self.old.is_empty() || bytes + self.old_bytes < depth.reserve;
        let rest = if is_whole { None } else { Some(Rest { bytes: self.old_bytes, after: bytes }) };
        let mut slabs = Vec::from_iter(taken.iter().map(Old::slab));
        if is_whole {
            slabs.extend(self.old.iter().map(|it| it.0.slab()).chain(self.young.iter().map(|it| it.0.1)));
        }
        taken.into_iter().for_each(|entry| self.push(entry.slab(), Part::Old(entry)));
        Window { slabs, rest }
    }
}

/// The queues of one leader's term. They cache what the state and the leader's record of uses say, so a new one gives
/// the same victims, at the cost of visiting each slab once.
#[derive(Debug, Default)]
pub struct Ages {
    inherited: SlabUse,
    /// The newest slab that the queues have seen.
    seen: Option<Ordinal>,
    queues: BTreeMap<Scope, Queue>,
}

impl Ages {
    /// Empty queues. `inherited` is the use of every slab that has not been used in this term.
    #[must_use]
    pub fn new(inherited: SlabUse) -> Self {
        Self { inherited, ..Self::default() }
    }

    /// Whether the leases of earlier leaders no longer delay an eviction, so that all old slabs are cold.
    pub(super) fn is_settled(&self, view: &SlabView<'_>, now: LogTime) -> bool {
        view.free_at(view.next_slab, self.inherited.leased_until) <= now.after(REACTION)
    }

    /// Queues the slabs that are new in `view`, and drops the queues of nodes that are down and of other namespaces than
    /// `at_quota`.
    pub(super) fn follow(&mut self, view: &SlabView<'_>, at_quota: &BTreeSet<NamespaceId>) {
        self.queues.retain(|scope, _| match scope {
            Scope::Node(node) => view.memory.index.node(*node).is_some(),
            Scope::Namespace(namespace) => at_quota.contains(namespace),
        });
        let entries: usize = self.queues.values().map(|queue| queue.young.len() + queue.old.len()).sum();
        if entries > ENTRIES_PER_SLAB_MAX * view.slabs.len() {
            self.queues.clear();
        }
        if !self.queues.is_empty() {
            for (id, slab) in view.slabs.range((self.seen.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded))
            {
                for scope in Scope::all_of(slab) {
                    if let Some(queue) = self.queues.get_mut(&scope) {
                        queue.push(*id, Part::Young(view.new_until(slab, slab.first_use())));
                    }
                }
            }
        }
        self.seen = self.seen.max(view.slabs.last_key_value().map(|(id, _)| *id));
    }

    /// Creates the queues that `scopes` lack. The caller must have called [`Self::follow`] with this state.
    ///
    /// A new leader needs many at once. One pass over all slabs is then far cheaper than a search for each holder's.
    pub(super) fn fill(
        &mut self,
        view: &SlabView<'_>,
        scopes: impl Iterator<Item = Scope>,
        now: LogTime,
        uses: &impl Fn(Ordinal) -> SlabUse,
    ) {
        let missing = scopes.filter(|scope| !self.queues.contains_key(scope));
        let mut new: BTreeMap<Scope, Queue> = missing.map(|scope| (scope, Queue::default())).collect();
        let has_namespace = new.keys().any(|scope| matches!(scope, Scope::Namespace(_)));
        if has_namespace || new.len() * SEARCH_COST > view.memory.index.nodes().count() {
            let slabs = Vec::from_iter(view.slabs.values().map(|slab| &**slab));
            for slab in slabs.chunks(PREFETCH_SLABS).flat_map(prefetched) {
                let id = slab.grant.id.sequence;
                let used = LazyCell::new(|| uses(id));
                for scope in Scope::all_of(slab) {
                    if let Some(queue) = new.get_mut(&scope) {
                        queue.push(id, view.part_of(slab, scope, now, *used, self.inherited));
                    }
                }
            }
        } else {
            for (scope, queue) in &mut new {
                let Scope::Node(node) = scope else { continue };
                for id in view.occupancy.slabs_on(*node) {
                    queue.push(id, view.part_of(&view.slabs[&id], *scope, now, uses(id), self.inherited));
                }
            }
        }
        self.queues.extend(new);
    }

    /// The oldest slabs of `scope`, whose queue the caller has [filled](Self::fill).
    pub(super) fn window(
        &mut self,
        view: &SlabView<'_>,
        scope: Scope,
        depth: Depth,
        now: LogTime,
        uses: &impl Fn(Ordinal) -> SlabUse,
    ) -> Window {
        let inherited = self.inherited;
        let part_of =
            |id| view.slabs.get(&id).map_or(Part::None, |slab| view.part_of(slab, scope, now, uses(id), inherited));
        self.queues.get_mut(&scope).expect("the caller has filled the queue").window(now, depth, part_of)
    }
}

/// Brings what [`SlabView::part_of`] reads into the processor's cache. Each loop follows one more pointer of all
/// `slabs`, so that their waits for memory overlap.
fn prefetched<'a>(slabs: &'a [&'a Slab]) -> &'a [&'a Slab] {
    for slab in slabs {
        black_box((slab.slots.len(), slab.grant.holders.len(), slab.grant.id, slab.expires_at, slab.phase));
    }
    for slab in slabs {
        black_box((slab.grant.holders.iter().map(|holder| holder.region.node).max(), slab.written()));
    }
    for slab in slabs {
        black_box(slab.slots.iter().map(|row| row.len()).sum::<usize>());
    }
    for row in slabs.iter().flat_map(|slab| &slab.slots) {
        black_box((row.first().copied(), row.last().copied()));
    }
    slabs
}

impl SlabView<'_> {
    /// Where `slab` belongs in the queue of `scope`. It is old once it is [no longer new](Self::new_until), and its
    /// eviction would need no quarantine.
    fn part_of(&self, slab: &Slab, scope: Scope, now: LogTime, used: SlabUse, inherited: SlabUse) -> Part {
        let id = slab.grant.id.sequence;
        let bytes = scope.bytes_of(slab);
        if bytes == 0 && !slab.phase.is_live() || self.is_memory(slab) {
            return Part::None;
        }
        if !self.is_evictable(slab) {
            return Part::Young(now.after(RECHECK));
        }
        let last_used = self.last_use(slab, used.last_used);
        // What a leader inherits holds for all slabs alike, and so makes none younger than another.
        let own = if used == inherited { SlabUse::default() } else { used };
        let unused_from = self.new_until(slab, slab.filled_at().max(own.last_used));
        let old_from = unused_from.max(self.free_at(id, own.leased_until));
        if now < old_from {
            return Part::Young(old_from);
        }
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        Part::Old(Old { last_used, written: slab.written(), generation: id.generation, number: id.number, bytes })
    }
}
