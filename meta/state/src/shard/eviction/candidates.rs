//! The slabs that can be evicted, and their order.
//!
//! Slabs whose memory would be free sooner go first. Clients cache descriptors for a lease, so by its
//! last resolve a hot slab would look older than an unread one. The newest slabs of a namespace go last: they have no
//! lease only because their readers have not come yet.
//!
//! A move does not count as a use: its slab inherits the age of its sources. A new leader knows no earlier
//! uses, and orders those slabs by the versions of their values. A speculative slab counts as never used.
//!
//! A [`Scope`] is a node or a namespace that needs room, and its [`Window`] lists its oldest slabs. A *whole* window
//! lists all of them.

use super::{
    ages::{Scope, Window},
    view::SlabView,
};
use crate::shard::writes::grants::{Phase, Slab};
use quarry_wire::{
    grant::Purpose,
    ids::{ExtentId, NamespaceId, NodeId, Ordinal, SlotIndex},
    limits::{LEASE_MAX, QUARANTINE},
    units::{LogTime, Offset, millis},
    version::HybridClock,
};
use std::{collections::BTreeMap, time::Duration};

/// The newest 1/N of a namespace's bytes count as new.
const NEW_DIVISOR: u64 = 8;
/// A slab is new at most for as long as a read right after its writing would have protected it.
pub(super) const NEW_FOR: Duration = LEASE_MAX.saturating_add(QUARANTINE);

/// The leader's record of the reads of a slab.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SlabUse {
    /// The last lease, pin or commit. A lookup makes its leading keys a little younger than the others.
    pub last_used: LogTime,
    /// No lease ends after this time. `None` if the slab was never leased.
    pub leased_until: Option<LogTime>,
}

/// An evictable slab.
pub(in crate::shard) struct Candidate<'a> {
    pub(in crate::shard) id: Ordinal,
    /// The later of its last lease and its grant.
    pub(in crate::shard) last_used: LogTime,
    /// How long its memory would stay in quarantine. Zero if the slabs are ranked by use alone.
    pub(in crate::shard) wait: Duration,
    /// Whether it is among the newest of its namespace.
    pub(in crate::shard) is_new: bool,
    pub(in crate::shard) slab: &'a Slab,
    /// Bytes of copies per holder.
    bytes: Vec<u64>,
    /// The scopes in which it is older than every slab that is not a candidate. `None` if all slabs are candidates.
    scopes: Option<Vec<Scope>>,
}

impl Candidate<'_> {
    /// Whether it may be evicted for the sake of `scope`, without passing over an older slab.
    pub(in crate::shard) fn serves(&self, scope: Scope) -> bool {
        self.scopes.as_ref().is_none_or(|scopes| scopes.contains(&scope))
    }

    pub(in crate::shard) fn total(&self) -> u64 {
        self.bytes.iter().sum()
    }

    /// The bytes that it occupies on each node that has a copy.
    pub(in crate::shard) fn on_nodes(&self) -> impl Iterator<Item = (NodeId, u64)> {
        let nodes = self.slab.grant.holders.iter().map(|holder| holder.region.node);
        nodes.zip(self.bytes.iter().copied()).filter(|(_, bytes)| *bytes > 0)
    }
}

impl SlabView<'_> {
    /// The evictable ones of `slabs`, least recently used first.
    pub(in crate::shard) fn candidates_by_use<'a>(
        &self,
        slabs: impl Iterator<Item = &'a Slab>,
        leased: impl Fn(Ordinal) -> LogTime,
    ) -> Vec<Candidate<'a>> {
        let mut candidates = Vec::from_iter(slabs.filter_map(|slab| self.candidate(slab, None)));
        for candidate in &mut candidates {
            candidate.last_used = self.last_use(candidate.slab, leased(candidate.id));
        }
        candidates.sort_by_key(|candidate| (candidate.last_used, candidate.slab.written(), candidate.id));
        candidates
    }

    /// The evictable slabs of `windows`, in the order of eviction. Those that are free within `soon` rank by age
    /// alone.
    pub(super) fn candidates_by_wait(
        &self,
        windows: &BTreeMap<Scope, Window>,
        now: LogTime,
        soon: Duration,
        uses: impl Fn(Ordinal) -> SlabUse,
    ) -> Vec<Candidate<'_>> {
        let mut listed = Vec::from_iter(windows.iter().flat_map(|(scope, it)| it.slabs.iter().map(|id| (*id, *scope))));
        listed.sort_unstable();
        let candidate = |same: &[(Ordinal, Scope)]| {
            self.candidate(self.slabs.get(&same[0].0)?, Some(same.iter().map(|(_, scope)| *scope).collect()))
        };
        let mut candidates = Vec::from_iter(listed.chunk_by(|one, next| one.0 == next.0).filter_map(candidate));
        let mut new_bytes = self.new_bytes(windows);
        for candidate in candidates.iter_mut().rev() {
            let written = candidate.slab.filled_at();
            if candidate.slab.grant.purpose != Purpose::Move {
                let left = new_bytes.entry(candidate.slab.grant.namespace).or_default();
                candidate.is_new = candidate.total() <= *left && now < self.new_until(candidate.slab, written);
                *left = left.saturating_sub(candidate.total());
            }
            let SlabUse { last_used, leased_until } = uses(candidate.id);
            candidate.last_used = self.last_use(candidate.slab, last_used);
            candidate.wait = self.free_at(candidate.id, leased_until).since(now);
        }
        candidates.sort_by_key(|it| (it.is_new, it.wait.max(soon), it.last_used, it.slab.written(), it.id));
        candidates
    }

    /// The bytes of each namespace that count as new. Only whole windows have new slabs, so this is their share.
    fn new_bytes(&self, windows: &BTreeMap<Scope, Window>) -> BTreeMap<NamespaceId, u64> {
        let is_whole = |scope| windows.get(&scope).is_some_and(|window| window.rest.is_none());
        let whole = self.memory.index.nodes().filter(|(node, _)| is_whole(Scope::Node(*node)));
        let seen = whole.map(|(_, space)| space.totals.lent).sum::<u64>();
        let lent = self.memory.lent_bytes().max(1);
        let share = |namespace, bytes: u64| {
            let seen = if is_whole(Scope::Namespace(namespace)) { lent } else { seen };
            u64::try_from(u128::from(bytes / NEW_DIVISOR) * u128::from(seen) / u128::from(lent)).unwrap_or(u64::MAX)
        };
        self.used.iter().map(|(namespace, bytes)| (*namespace, share(*namespace, *bytes))).collect()
    }

    /// The slab as if it was never read, if it is evictable and has a copy.
    fn candidate<'a>(&self, slab: &'a Slab, scopes: Option<Vec<Scope>>) -> Option<Candidate<'a>> {
        if !slab.has_copies() || !self.is_evictable(slab) {
            return None;
        }
        let bytes = (0..slab.slots.len()).map(|holder| slab.copy_bytes(holder)).collect();
        let id = slab.grant.id.sequence;
        let last_used = slab.first_use();
        Some(Candidate { id, last_used, wait: Duration::ZERO, is_new: false, slab, bytes, scopes })
    }
}

impl Slab {
    /// When the slab was granted. A move does not count as a use, so its slab gets the earliest time.
    pub(in crate::shard) fn first_use(&self) -> LogTime {
        if self.grant.purpose == Purpose::Move {
            return LogTime(0);
        }
        LogTime(self.expires_at.0.saturating_sub(millis(self.grant.ttl)))
    }

    /// When its grant closed, or else when it was granted.
    pub(in crate::shard) fn filled_at(&self) -> LogTime {
        match self.phase {
            Phase::Closed { at } => at,
            Phase::Open | Phase::Sealed | Phase::Expired { .. } | Phase::Forgotten => self.first_use(),
        }
    }

    /// The bytes of the copies at one holder.
    pub(super) fn copy_bytes(&self, holder: usize) -> u64 {
        self.slots[holder].iter().filter(|slot| slot.is_copy()).count() as u64 * u64::from(self.grant.slot_size.0)
    }

    /// When its first value was written, on the writer's clock. Unlike the grant, this outlasts a move.
    pub(in crate::shard) fn written(&self) -> HybridClock {
        self.records.iter().next().map_or(HybridClock(0), |(_, record)| record.version.clock)
    }

    /// The `(extent, start, bytes)` spans of the slab's copies, with adjacent slots merged.
    pub(in crate::shard) fn spans_of_copies(&self) -> Vec<(ExtentId, u64, u64)> {
        let mut spans = Vec::new();
        for (index, holder) in self.grant.holders.iter().enumerate() {
            for run in self.runs_of_copies(index) {
                let Some(Offset(start)) = self.grant.offset(holder, SlotIndex(run[0])) else { continue };
                spans.push((Self::extent(holder), start, u64::from(self.grant.slot_size.0) * run.len() as u64));
            }
        }
        spans
    }
}
