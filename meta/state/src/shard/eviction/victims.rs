//! Victim selection for eviction. It is pure and runs outside apply, because only the leader knows the lease times.
//! Replicas only validate (`evict.rs`).
//!
//! `candidates.rs` orders the slabs.
//!
//! - A node below its low watermark evicts up to its high watermark. `headroom.rs` does that.
//! - A namespace at its quota evicts its own slabs.
//! - An allocation that failed from fragmentation clears the contiguous range with the least recently used slabs.
//!
//! Quarantined memory counts as free, so one shortage never causes two evictions. Within a quota, granted but unused
//! memory also counts, up to the planner's limit (`unused.rs`).

use super::{ages::Scope, candidates::Candidate, view::SlabView};
use crate::{
    directory::Namespace,
    ids::extents_of,
    lending::{DONOR_DIVISOR, SHORT_DIVISOR},
    shard::{
        Shard,
        memory::{
            holdings::Memory,
            space::Ranges,
            unused::{Unused, headroom},
        },
        policies::{Policies, QuotaLeft},
        writes::grants::Slab,
    },
};
use quarry_wire::{
    ids::{ExtentId, GrantId, NamespaceId, NodeId, Ordinal},
    units::{LogTime, SlotSize},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// Contiguous headroom to keep, in slots of the size that failed, capped by the watermarks. It is small because
/// contiguous space costs more evictions.
pub(in crate::shard) const HEADROOM_SLOTS: u64 = 16;

/// Upper limits of the watermarks in a cluster with several shards, in thousandths.
const LOW_MAX: u16 = 125;
const HIGH_MAX: u16 = 200;
// An evicting shard must count as short, so that other shards donate their empty extents first.
const _: () = assert!(LOW_MAX as u64 * SHORT_DIVISOR <= 1000);
// Eviction must not turn a shard into a donor; otherwise two shards would keep trading the freed memory.
const _: () = assert!(HIGH_MAX as u64 * DONOR_DIVISOR <= 1000);

/// Eviction watermarks, in thousandths of the shard's memory on a node or of a namespace's quota share.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Watermarks {
    /// Eviction starts when free plus quarantined memory falls below this watermark.
    pub low: u16,
    /// Eviction stops at this watermark, which is above `low`.
    pub high: u16,
}

impl Watermarks {
    /// The highest watermarks allowed with `shards` shards. With several, an evicting shard must count as short and
    /// must not become a donor.
    #[must_use]
    pub const fn most(shards: u32) -> Self {
        if shards == 1 { Self { low: 999, high: 1000 } } else { Self { low: LOW_MAX, high: HIGH_MAX } }
    }
}

impl Default for Watermarks {
    /// The low watermark is an eighth, and the high watermark three sixteenths.
    fn default() -> Self {
        Self { low: 125, high: 188 }
    }
}

/// An allocation failure.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Shortage {
    /// The requesting namespace.
    pub namespace: NamespaceId,
    /// The slot size that did not fit.
    pub slot_size: SlotSize,
}

/// The inputs to victim selection.
#[derive(Clone, Copy, Debug)]
pub struct Need<'a> {
    /// The eviction watermarks.
    pub watermarks: Watermarks,
    /// Current allocation failures.
    pub shortages: &'a BTreeSet<Shortage>,
    /// The largest slot size that recently failed to allocate. Eviction keeps contiguous headroom for it; otherwise
    /// small fragments could keep a node above its watermark although no such slot fits.
    pub wanted: Option<SlotSize>,
    /// Namespaces that recently hit their quota. Only these evict in advance to keep quota headroom.
    pub at_quota: &'a BTreeSet<NamespaceId>,
    /// Size of the largest extent expected on each node, unlent or donated ([`crate::lending::incoming_extent`]). A
    /// node with a large enough extent is exempt from eviction.
    pub incoming: &'a BTreeMap<NodeId, u64>,
}

/// A shard's space on one node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Room {
    /// Bytes lent.
    pub lent: u64,
    /// Bytes that are free.
    pub free: u64,
    /// Bytes in quarantine.
    pub quarantined: u64,
}

impl Room {
    pub(in crate::shard) fn part(self, thousandths: u16) -> u64 {
        part(self.lent, thousandths)
    }
}

pub(in crate::shard) fn part(bytes: u64, thousandths: u16) -> u64 {
    bytes / 1000 * u64::from(thousandths)
}

/// A slab chosen for eviction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Victim {
    /// The slab's grant.
    pub grant: GrantId,
    /// The later of the slab's last lease and its grant.
    pub last_used: LogTime,
    /// How long its memory will stay in quarantine.
    pub wait: Duration,
    /// Slot count across all holders, which measures the cost of applying the eviction.
    pub slots: u32,
    /// Total size of its copies.
    pub bytes: u64,
}

impl Shard {
    /// This shard's space on each live node.
    #[must_use]
    pub fn room(&self) -> BTreeMap<NodeId, Room> {
        self.memory.room()
    }

    /// The least recently used extent of `node` that eviction can empty for another shard, and its slabs. `None` if
    /// every extent of at least `least` bytes holds something unevictable.
    #[must_use]
    pub fn victims_of_an_extent(
        &self,
        node: NodeId,
        least: u64,
        leased: impl Fn(Ordinal) -> LogTime,
    ) -> Option<(ExtentId, Vec<GrantId>)> {
        victims_of_an_extent(&self.slab_view(), node, least, leased)
    }

    /// The quota bytes that one value of the shortage's slot size needs. `None` if the value fits the remaining quota
    /// or can never fit.
    #[must_use]
    pub fn lacks_quota(&self, shortage: Shortage) -> Option<u64> {
        let (limit, copies) = self.quota_of(shortage.namespace)?;
        let value_bytes = u64::from(shortage.slot_size.0) * u64::from(copies);
        (value_bytes <= limit && self.admit_quota(shortage.namespace, value_bytes, 0).is_err()).then_some(value_bytes)
    }
}

/// The parts of a shard from which the leader chooses victims.
pub(super) struct EvictionPlanner<'a> {
    pub(super) view: SlabView<'a>,
    pub(super) memory: &'a Memory,
    pub(super) policies: &'a dyn Policies,
    namespaces: &'a BTreeMap<NamespaceId, Namespace>,
    unused: &'a Unused,
    /// Whether the shard has a writer, or is the cluster's only shard.
    keeps_headroom: bool,
}

impl<'a> EvictionPlanner<'a> {
    pub(super) fn new(shard: &'a Shard) -> Self {
        Self {
            view: shard.slab_view(),
            memory: &shard.memory,
            policies: shard,
            namespaces: &shard.namespaces,
            unused: &shard.unused,
            keeps_headroom: shard.settings.shards == 1 || shard.is_written(),
        }
    }

    /// Evicting on a drained node gains nothing, because the freed memory returns to the directory.
    pub(super) fn needs_headroom(&self, node: NodeId, need: &Need<'_>) -> bool {
        !need.incoming.contains_key(&node) && !self.memory.drained.contains(&node)
    }

    /// The namespaces of [`Need::at_quota`] whose remaining quota is below the low watermark.
    pub(super) fn near_quota(&self, need: &Need<'_>) -> Vec<NamespaceId> {
        let watermark = self.watermarks_now(need).low;
        let is_near = |namespace: &NamespaceId| {
            self.policies
                .quota_left(*namespace, watermark)
                .is_some_and(|left| headroom(left.bytes, self.unused.of_namespace(*namespace)) < left.headroom)
        };
        need.at_quota.iter().copied().filter(is_near).collect()
    }

    /// Chooses the slabs that quotas and failed allocations require. Also returns the scopes whose candidates did not
    /// suffice.
    pub(super) fn victims_for_shortages(
        &self,
        need: &Need<'_>,
        near_quota: &[NamespaceId],
        candidates: &[Candidate<'_>],
    ) -> (BTreeSet<Ordinal>, BTreeSet<Scope>) {
        let watermarks = self.watermarks_now(need);
        let mut chosen = BTreeSet::new();
        let mut unserved = BTreeSet::new();
        for namespace in near_quota {
            unserved.extend(self.victims_for_quota(*namespace, watermarks, 0, candidates, &mut chosen));
        }
        for shortage in need.shortages {
            if let Some(value_bytes) = self.policies.lacks_quota(*shortage) {
                unserved.extend(self.victims_for_quota(
                    shortage.namespace,
                    watermarks,
                    value_bytes,
                    candidates,
                    &mut chosen,
                ));
            }
            unserved.extend(self.victims_for_contiguous(*shortage, candidates, need.incoming, &mut chosen));
        }
        (chosen, unserved)
    }

    /// A shard without writers or recent allocation failures keeps no headroom, so other shards can use the memory. A
    /// cluster's only shard always keeps it.
    pub(super) fn watermarks_now(&self, need: &Need<'_>) -> Watermarks {
        let keeps_room = self.keeps_headroom || need.wanted.is_some();
        if keeps_room { need.watermarks } else { Watermarks { low: 0, high: 0 } }
    }

    /// Chooses slabs of `namespace` until its remaining quota reaches both `value_bytes` and the high watermark.
    /// `value_bytes` is 0 when evicting in advance. Returns the namespace if its candidates did not suffice.
    fn victims_for_quota(
        &self,
        namespace: NamespaceId,
        watermarks: Watermarks,
        value_bytes: u64,
        candidates: &[Candidate<'_>],
        chosen: &mut BTreeSet<Ordinal>,
    ) -> Option<Scope> {
        let scope = Scope::Namespace(namespace);
        let QuotaLeft { bytes: left, headroom: high } = self.policies.quota_left(namespace, watermarks.high)?;
        // When evicting in advance, skip a slab larger than the target: it may be all that the namespace has.
        let is_evictable = |candidate: &&Candidate<'_>| value_bytes > 0 || candidate.total() <= high;
        let own =
            || candidates.iter().filter(|candidate| candidate.slab.grant.namespace == namespace).filter(is_evictable);
        let already_chosen = own().filter(|candidate| chosen.contains(&candidate.id)).map(Candidate::total);
        let mut left = left.saturating_add(already_chosen.sum());
        let unused = self.unused.of_namespace(namespace);
        let is_enough = |left: u64| left >= value_bytes && headroom(left, unused) >= high;
        for candidate in own().filter(|candidate| candidate.serves(scope)) {
            if is_enough(left) {
                break;
            }
            if chosen.insert(candidate.id) {
                left = left.saturating_add(candidate.total());
            }
        }
        (!is_enough(left)).then_some(scope)
    }

    /// Chooses the least recently used slabs that clear one slot on as many nodes as a commit needs. Chooses none if
    /// quarantined memory and incoming extents already suffice. If too few nodes can be cleared, it chooses none
    /// either, and returns the nodes that need more candidates.
    fn victims_for_contiguous(
        &self,
        shortage: Shortage,
        candidates: &[Candidate<'_>],
        incoming: &BTreeMap<NodeId, u64>,
        chosen: &mut BTreeSet<Ordinal>,
    ) -> Vec<Scope> {
        let Some(namespace) = self.namespaces.get(&shortage.namespace) else { return Vec::new() };
        let bytes = u64::from(shortage.slot_size.0);
        let mut freed = BTreeMap::new();
        for candidate in candidates.iter().filter(|candidate| chosen.contains(&candidate.id)) {
            for (extent, start, length) in
                candidate.slab.spans_of_copies().into_iter().filter(|(extent, ..)| self.memory.is_up(*extent))
            {
                self.free_later(&mut freed, extent).put(start, length);
            }
        }
        let freed_on = |node: NodeId| freed.range(extents_of(node));
        let none = BTreeSet::new();
        let mut missing = usize::from(namespace.policy.least.max(1));
        let mut lacking = Vec::new();
        for (node, space) in self.memory.open_nodes() {
            let has_room = incoming.get(&node).is_some_and(|largest| *largest >= bytes)
                || space.largest_range() >= bytes
                || freed_on(node).any(|(_, free)| free.first_fit(bytes).is_some())
                || self
                    .memory
                    .quarantined_on(node, &none)
                    .any(|held| held.free_after_quarantine().first_fit(bytes).is_some());
            if has_room {
                missing -= 1;
            } else if space.largest_extent() >= bytes {
                lacking.push(node);
            }
            if missing == 0 {
                return Vec::new();
            }
        }
        let mut options = Vec::new();
        let mut unserved = Vec::new();
        for node in lacking {
            let is_own = |it: &&Candidate<'_>| it.serves(Scope::Node(node)) && !chosen.contains(&it.id);
            let freed = freed_on(node).map(|(extent, free)| (*extent, free.clone())).collect();
            match self.cheapest_victims(node, freed, bytes, &Vec::from_iter(candidates.iter().filter(is_own))) {
                Some(option) => options.push(option),
                None => unserved.push(Scope::Node(node)),
            }
        }
        if options.len() < missing {
            return unserved;
        }
        options.sort();
        chosen.extend(options.into_iter().take(missing).flat_map(|(_, slabs)| slabs));
        Vec::new()
    }

    /// The entry of `extent` in `freed`, which begins as what is free once all quarantines have ended.
    fn free_later<'f>(&self, freed: &'f mut BTreeMap<ExtentId, Ranges>, extent: ExtentId) -> &'f mut Ranges {
        freed.entry(extent).or_insert_with(|| self.memory.extents[&extent].free_after_quarantine())
    }

    /// The first of `candidates` whose eviction frees `bytes` contiguously on `node`, with their latest use.
    fn cheapest_victims(
        &self,
        node: NodeId,
        mut freed: BTreeMap<ExtentId, Ranges>,
        bytes: u64,
        candidates: &[&Candidate<'_>],
    ) -> Option<(LogTime, Vec<Ordinal>)> {
        for (index, candidate) in candidates.iter().enumerate() {
            let spans = candidate.slab.spans_of_copies().into_iter();
            for (extent, start, length) in
                spans.filter(|(extent, ..)| extent.region.node == node && self.memory.is_up(*extent))
            {
                let free = self.free_later(&mut freed, extent);
                free.put(start, length);
                let Some((from, _)) = free.run(start).filter(|(_, length)| *length >= bytes) else { continue };
                let overlaps = |it: &&&Candidate<'_>| {
                    (it.slab.spans_of_copies().into_iter())
                        .any(|(at, start, length)| at == extent && start < from + bytes && start + length > from)
                };
                let slabs = candidates[..=index].iter().filter(overlaps).map(|it| it.id).collect();
                return Some((candidate.last_used, slabs));
            }
        }
        None
    }
}

/// Implements [`Shard::victims_of_an_extent`].
fn victims_of_an_extent(
    view: &SlabView<'_>,
    node: NodeId,
    least: u64,
    leased: impl Fn(Ordinal) -> LogTime,
) -> Option<(ExtentId, Vec<GrantId>)> {
    let here = |extent: &ExtentId| extent.region.node == node && view.memory.is_up(*extent);
    /// The evictable contents of an extent.
    #[derive(Default)]
    struct Evictable {
        bytes: u64,
        last_used: LogTime,
        slabs: Vec<GrantId>,
    }
    let mut evictable: BTreeMap<ExtentId, Evictable> = BTreeMap::new();
    for candidate in view.candidates_by_use(view.slabs_on([node]), leased) {
        for (extent, _, bytes) in candidate.slab.spans_of_copies().into_iter().filter(|(extent, ..)| here(extent)) {
            let it = evictable.entry(extent).or_default();
            it.bytes += bytes;
            it.last_used = it.last_used.max(candidate.last_used);
            if it.slabs.last() != Some(&candidate.slab.grant.id) {
                it.slabs.push(candidate.slab.grant.id);
            }
        }
    }
    let whole = evictable.into_iter().filter(|(extent, it)| view.memory.extents[extent].live_bytes() == it.bytes);
    let large = whole.filter(|(extent, _)| view.memory.extents[extent].bytes >= least);
    large.min_by_key(|(extent, it)| (it.last_used, *extent)).map(|(extent, it)| (extent, it.slabs))
}

/// The `chosen` candidates, in order.
pub(in crate::shard) fn victims_among(candidates: &[Candidate<'_>], chosen: &BTreeSet<Ordinal>) -> Vec<Victim> {
    let slots = |slab: &Slab| slab.slots.iter().map(|slots| u32::try_from(slots.len()).unwrap_or(u32::MAX)).sum();
    let victim = |candidate: &Candidate<'_>| Victim {
        grant: candidate.slab.grant.id,
        last_used: candidate.last_used,
        wait: candidate.wait,
        slots: slots(candidate.slab),
        bytes: candidate.total(),
    };
    candidates.iter().filter(|candidate| chosen.contains(&candidate.id)).map(victim).collect()
}
