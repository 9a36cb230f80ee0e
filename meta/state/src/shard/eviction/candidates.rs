//! The slabs that can be evicted, and their order.
//!
//! Before state version 9, every victim waits for the lease horizon, and the order is least recently used first.
//!
//! From then on, slabs whose memory would be free sooner go first. Clients cache descriptors for a lease, so by its
//! last resolve a hot slab would look older than an unread one. The newest slabs of a namespace go last: they have no
//! lease only because their readers have not come yet.
//!
//! A move is no use: its slab has the age that the leader carries over from its sources. A new leader knows no earlier
//! uses, and orders those slabs by the versions of their values.

use crate::{
    cow_arc::CowArc,
    shard::{
        Shard,
        writes::grants::{Phase, Row, Slab},
    },
};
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
const NEW_FOR: Duration = LEASE_MAX.saturating_add(QUARANTINE);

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
    /// How long its memory would stay in quarantine. Zero before state version 9, where it ranks nothing.
    pub(in crate::shard) wait: Duration,
    /// Whether it is among the newest of its namespace.
    pub(in crate::shard) is_new: bool,
    pub(in crate::shard) slab: &'a Slab,
    /// Bytes of copies per holder.
    bytes: Vec<u64>,
}

impl Candidate<'_> {
    pub(in crate::shard) fn total(&self) -> u64 {
        self.bytes.iter().sum()
    }

    /// The bytes that it occupies on each node that has a copy.
    pub(in crate::shard) fn on_nodes(&self) -> impl Iterator<Item = (NodeId, u64)> {
        let nodes = self.slab.grant.holders.iter().map(|holder| holder.region.node);
        nodes.zip(self.bytes.iter().copied()).filter(|(_, bytes)| *bytes > 0)
    }
}

impl Shard {
    /// All evictable slabs, least recently used first.
    pub(in crate::shard) fn candidates_by_use(&self, leased: impl Fn(Ordinal) -> LogTime) -> Vec<Candidate<'_>> {
        let mut candidates = self.evictable_slabs();
        for candidate in &mut candidates {
            candidate.last_used = candidate.last_used.max(leased(candidate.id));
        }
        candidates.sort_by_key(|candidate| (candidate.last_used, candidate.slab.written(), candidate.id));
        candidates
    }

    /// All evictable slabs, in the order of state version 9. Those that are free within `soon` rank by age alone.
    pub(in crate::shard) fn candidates_by_wait(
        &self,
        now: LogTime,
        soon: Duration,
        uses: impl Fn(Ordinal) -> SlabUse,
    ) -> Vec<Candidate<'_>> {
        let mut candidates = self.evictable_slabs();
        let mut new_bytes: BTreeMap<NamespaceId, u64> =
            self.used.iter().map(|(namespace, bytes)| (*namespace, bytes / NEW_DIVISOR)).collect();
        for candidate in candidates.iter_mut().rev() {
            let written = match candidate.slab.phase {
                Phase::Closed { at } => at,
                Phase::Open | Phase::Sealed | Phase::Expired { .. } | Phase::Forgotten => candidate.last_used,
            };
            if candidate.slab.grant.purpose != Purpose::Move {
                let left = new_bytes.entry(candidate.slab.grant.namespace).or_default();
                candidate.is_new = candidate.total() <= *left && now < written.after(NEW_FOR);
                *left = left.saturating_sub(candidate.total());
            }
            let SlabUse { last_used, leased_until } = uses(candidate.id);
            candidate.last_used = candidate.last_used.max(last_used);
            candidate.wait = self.free_at(candidate.id, leased_until).since(now);
        }
        candidates.sort_by_key(|it| (it.is_new, it.wait.max(soon), it.last_used, it.slab.written(), it.id));
        candidates
    }

    /// When the slab was granted, if that counts as a use of it.
    #[must_use]
    pub fn first_use(&self, slab: Ordinal) -> LogTime {
        self.slabs.get(&slab).map_or(LogTime(0), |slab| slab.first_use())
    }

    /// The evictable slabs in the order of their grants, each as if it was never read.
    fn evictable_slabs(&self) -> Vec<Candidate<'_>> {
        let is_evictable = |(id, slab): &(&Ordinal, &CowArc<Slab>)| {
            self.has_evictable_class(slab) && !slab.phase.is_live() && !self.has_pinned_values(**id)
        };
        (self.slabs.iter().filter(is_evictable))
            .map(|(id, slab)| {
                let granted = slab.first_use();
                let copies = |slots: &Row| slots.iter().filter(|slot| slot.is_copy()).count() as u64;
                let bytes = slab.slots.iter().map(|slots| copies(slots) * u64::from(slab.grant.slot_size.0)).collect();
                Candidate { id: *id, last_used: granted, wait: Duration::ZERO, is_new: false, slab, bytes }
            })
            .filter(|candidate| candidate.total() > 0)
            .collect()
    }
}

impl Slab {
    pub(in crate::shard) fn first_use(&self) -> LogTime {
        if self.grant.purpose == Purpose::Move {
            return LogTime(0);
        }
        LogTime(self.expires_at.0.saturating_sub(millis(self.grant.ttl)))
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
