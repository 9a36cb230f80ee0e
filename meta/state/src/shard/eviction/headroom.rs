//! Victim selection from state version 9 on: how much memory stays free, given the rate of grants.
//!
//! Only memory that is free within the evictor's reaction counts as headroom. Cold slabs supply it at once, so a few
//! percent suffice and the watermarks follow the rate. Slabs under a lease are evicted only if the cold ones would run
//! out before those leases and their quarantine end. `victims.rs` handles quotas and failed allocations.
//!
//! Headroom counts in whole slots (`clearing.rs`): of the typical size for the rate, and two of the largest size.

use super::{
    candidates::{Candidate, SlabUse},
    clearing::Clearing,
    victims::{HEADROOM_SLOTS, part, victims_among},
};
use crate::shard::{
    Need, Shard, Victim, Watermarks,
    memory::space::{Extent, Ranges},
};
use quarry_wire::{
    ids::{ExtentId, NodeId, Ordinal},
    units::{LogTime, millis},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// Memory that is free within this time counts as headroom, and its slabs count as cold.
pub const REACTION: Duration = Duration::from_millis(50);
/// The low watermark covers the grants of this time: a round of the evictor on a busy host, and the slabs that writers
/// request in advance.
const LEAD: Duration = Duration::from_millis(75);
/// The watermarks fall to 1/N of their defaults when writes are slow.
const FALL_DIVISOR: u16 = 30;
/// One slot is being granted while the next is freed.
const HEADROOM_SLOTS_MIN: u64 = 2;

/// The leader's view of the load on a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Pace {
    /// The leader's running log clock.
    pub now: LogTime,
    /// The recent rate of grants, all copies counted.
    pub bytes_per_second: u64,
    /// The bytes that puts have needed and not got since the last round of eviction.
    pub unmet_bytes: u64,
}

impl Pace {
    pub(super) fn bytes_in(self, span: Duration) -> u64 {
        self.bytes_per_second.saturating_mul(millis(span)) / 1000
    }

    /// The grants of `span`, in thousandths of `memory`.
    fn share_in(self, span: Duration, memory: u64) -> u16 {
        u16::try_from(self.bytes_in(span) / (memory / 1000).max(1)).unwrap_or(u16::MAX)
    }
}

/// A shard's free memory on one node, with the victims chosen so far.
#[derive(Clone, Copy, Default)]
struct Supply {
    lent: u64,
    /// The node's part of the load.
    pace: Pace,
    /// Bytes that are free within [`REACTION`].
    soon: u64,
    /// Bytes that stay in quarantine for longer.
    later: u64,
}

/// Room to keep on each node.
#[derive(Clone, Copy)]
struct Target {
    slot: u64,
    /// The least room, unless the configured watermark is lower.
    bytes: u64,
    /// Whether the room also follows the rate of grants.
    is_paced: bool,
}

/// One round of selection.
struct Plan<'a> {
    shard: &'a Shard,
    /// The configured watermarks.
    most: Watermarks,
    /// The end of [`REACTION`].
    soon: LogTime,
    /// The extents in which writers can get slabs.
    extents: Vec<(ExtentId, &'a Extent)>,
    /// The nodes that may lack memory.
    nodes: BTreeMap<NodeId, Supply>,
    /// Whether a writer has found no slot.
    is_short: bool,
    chosen: BTreeSet<Ordinal>,
}

impl<'a> Plan<'a> {
    fn choose(&mut self, victim: &Candidate<'_>) {
        self.chosen.insert(victim.id);
        for (node, bytes) in victim.on_nodes() {
            let Some(supply) = self.nodes.get_mut(&node) else { continue };
            *if victim.wait <= REACTION { &mut supply.soon } else { &mut supply.later } += bytes;
        }
    }

    /// The low and the high watermark of `target` on a node, in bytes.
    fn watermarks(&self, target: Target, supply: &Supply) -> [u64; 2] {
        let paced = self.shard.watermarks_of(supply.lent, self.most, supply.pace);
        [(paced.low, self.most.low), (paced.high, self.most.high)].map(|(paced, most)| {
            let for_rate = if target.is_paced { part(supply.lent, paced) + supply.pace.unmet_bytes } else { 0 };
            for_rate.max(target.bytes).min(part(supply.lent, most))
        })
    }

    fn clearing(&self, target: Target, free: impl Fn(&Extent) -> Ranges) -> Clearing<'a> {
        let extents = self.extents.iter().filter(|(id, _)| self.nodes.contains_key(&id.region.node));
        Clearing::new(target.slot, extents.map(|(id, extent)| (*id, free(extent))))
    }

    /// Offers `slab` on those of its nodes that are below their `watermark`.
    fn offer(
        &mut self,
        clearing: &mut Clearing<'a>,
        slab: &'a Candidate<'a>,
        watermark: impl Fn(&Self, NodeId, &Supply) -> u64,
    ) {
        // Deleted values do not justify emptying the cache, and fragments count as room unless a writer waits.
        let may_evict = |supply: &Supply| {
            let soon = if self.is_short { 0 } else { supply.soon };
            soon < part(supply.lent, self.most.high) && soon + supply.later < part(supply.lent, self.most.high.max(500))
        };
        let lacks = |node: &NodeId| {
            let supply = self.nodes.get(node).filter(|supply| may_evict(supply));
            supply.is_some_and(|supply| clearing.usable(*node) < watermark(self, *node, supply))
        };
        let lacking: BTreeSet<NodeId> = slab.on_nodes().map(|(node, _)| node).filter(lacks).collect();
        if !lacking.is_empty() && !self.chosen.contains(&slab.id) {
            clearing.offer(slab, &lacking).into_iter().for_each(|victim| self.choose(victim));
        }
    }

    /// Raises the nodes below their low watermark to their high one, with cold slabs.
    fn evict_cold(&mut self, target: Target, candidates: &'a [Candidate<'a>]) {
        let mut clearing = self.clearing(target, |extent| extent.free_by(self.soon));
        let cold = || candidates.iter().filter(|it| it.wait <= REACTION);
        cold().filter(|it| self.chosen.contains(&it.id)).for_each(|victim| clearing.clear(victim));
        let high_if_short = |(node, supply): (&NodeId, &Supply)| {
            let [low, high] = self.watermarks(target, supply);
            (clearing.usable(*node) < low).then_some((*node, high))
        };
        let short: BTreeMap<NodeId, u64> = self.nodes.iter().filter_map(high_if_short).collect();
        for slab in cold().filter(|it| !it.is_new && !short.is_empty()) {
            self.offer(&mut clearing, slab, |_, node, _| short.get(&node).copied().unwrap_or(0));
        }
    }

    /// Evicts leased slabs on the nodes whose cold ones are too scattered for a slot, or will run out.
    fn evict_leased(&mut self, target: Target, candidates: &'a [Candidate<'a>]) {
        let mut clearing = self.clearing(target, Extent::free_after_quarantine);
        let (victims, others): (Vec<_>, Vec<_>) = candidates.iter().partition(|it| self.chosen.contains(&it.id));
        victims.into_iter().for_each(|victim| clearing.clear(victim));
        let mut cold: BTreeMap<NodeId, u64> = BTreeMap::new();
        for slab in others.into_iter().filter(|it| !it.is_new) {
            let is_cold = slab.wait <= REACTION;
            self.offer(&mut clearing, slab, |plan, node, supply| {
                let [low, _] = plan.watermarks(target, supply);
                let during_wait = if target.is_paced && !is_cold { supply.pace.bytes_in(slab.wait) } else { 0 };
                let needed = low.saturating_add(during_wait).min(part(supply.lent, plan.most.high));
                needed.saturating_sub(cold.get(&node).copied().unwrap_or(0)).max(low)
            });
            if is_cold && !self.chosen.contains(&slab.id) {
                slab.on_nodes().for_each(|(node, bytes)| *cold.entry(node).or_default() += bytes);
            }
        }
    }
}

impl Shard {
    /// The watermarks in effect. From state version 9 on, the default watermarks are upper bounds and follow the rate
    /// of grants. Other watermarks are an operator's choice and stay as they are.
    #[must_use]
    pub fn watermarks_at(&self, configured: Watermarks, pace: Pace) -> Watermarks {
        self.watermarks_of(self.lent_bytes(), configured, pace)
    }

    fn watermarks_of(&self, memory: u64, configured: Watermarks, pace: Pace) -> Watermarks {
        if !self.has_version_9() || configured != Watermarks::default() {
            return configured;
        }
        let low = pace.share_in(LEAD, memory).clamp(configured.low / FALL_DIVISOR, configured.low);
        Watermarks { low, high: low * configured.high / configured.low }
    }

    /// This shard's even share of the live regions, lent or not.
    pub(in crate::shard) fn share_of_memory(&self) -> u64 {
        let memory: u64 = self.regions.values().filter(|region| region.up).map(|region| region.bytes).sum();
        memory / u64::from(self.settings.shards)
    }

    pub(super) fn lent_bytes(&self) -> u64 {
        self.extents.values().map(|held| held.bytes).sum()
    }

    /// The slabs to evict by [`crate::shard::ColdCommand::Evict`], in order. Memory in `draining` extents is of no use to
    /// writers. Scans all slabs unless every node is above the configured low watermark.
    ///
    /// `rates` has the bytes per second granted on single nodes. A node's watermarks follow its own rate if that exceeds
    /// its share of `pace`.
    #[must_use]
    pub fn cold_victims(
        &self,
        need: Need<'_>,
        pace: Pace,
        rates: &BTreeMap<NodeId, u64>,
        draining: &BTreeSet<ExtentId>,
        uses: impl Fn(Ordinal) -> SlabUse,
    ) -> Vec<Victim> {
        let demand = self.demand(need.wanted);
        let least = |slot: u64| slot * HEADROOM_SLOTS_MIN;
        let bytes = demand.slab.clamp(least(demand.typical), demand.typical * HEADROOM_SLOTS);
        let typical = Target { slot: demand.typical, bytes, is_paced: true };
        let largest = Target { slot: demand.largest, bytes: least(demand.largest), is_paced: false };
        let mut plan = self.plan_round(&need, pace, rates, draining);
        let now = plan.clearing(largest, |extent| extent.free_by(plan.soon));
        plan.nodes.retain(|node, supply| now.usable(*node) < part(supply.lent, plan.most.low));
        let near_quota = self.near_quota(&need);
        if plan.nodes.is_empty() && need.shortages.is_empty() && near_quota.is_empty() {
            return Vec::new();
        }
        let candidates = self.candidates_by_wait(pace.now, REACTION, uses);
        let required = self.victims_for_shortages(&need, &near_quota, &candidates);
        candidates.iter().filter(|it| required.contains(&it.id)).for_each(|victim| plan.choose(victim));
        for target in Some(largest).filter(|it| it.slot > typical.slot).into_iter().chain([typical]) {
            plan.evict_cold(target, &candidates);
            plan.evict_leased(target, &candidates);
        }
        victims_among(&candidates, &plan.chosen)
    }

    /// A plan without victims, for the live nodes that keep headroom.
    fn plan_round(
        &self,
        need: &Need<'_>,
        pace: Pace,
        rates: &BTreeMap<NodeId, u64>,
        draining: &BTreeSet<ExtentId>,
    ) -> Plan<'_> {
        let soon = pace.now.after(REACTION);
        let is_usable =
            |id: &ExtentId| self.is_up(*id) && !draining.contains(id) && self.needs_headroom(id.region.node, need);
        let extents = Vec::from_iter(self.extents.iter().filter(|(id, _)| is_usable(id)).map(|(id, it)| (*id, it)));
        let mut nodes: BTreeMap<NodeId, Supply> = BTreeMap::new();
        for (id, extent) in &extents {
            let supply = nodes.entry(id.region.node).or_default();
            let free = extent.free_by(soon).total();
            supply.lent += extent.bytes;
            supply.soon += free;
            supply.later += extent.bytes - extent.live_bytes() - free;
        }
        let lent = u128::from(self.lent_bytes().max(1));
        for (node, supply) in &mut nodes {
            let share = |of: u64| u64::try_from(u128::from(of) * u128::from(supply.lent) / lent).unwrap_or(u64::MAX);
            let bytes_per_second = share(pace.bytes_per_second).max(rates.get(node).copied().unwrap_or(0));
            supply.pace = Pace { now: pace.now, bytes_per_second, unmet_bytes: share(pace.unmet_bytes) };
        }
        let is_short = need.shortages.iter().any(|shortage| self.lacks_quota(*shortage).is_none());
        Plan { shard: self, most: self.watermarks_now(need), soon, extents, nodes, is_short, chosen: BTreeSet::new() }
    }
}
