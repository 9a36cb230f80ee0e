//! Victim selection: how much memory stays free, given the rate of grants.
//!
//! Only memory that is free within the evictor's reaction counts as headroom. Cold slabs supply it at once, so a few
//! percent suffice and the watermarks follow the rate. Slabs under a lease are evicted only if the cold ones would run
//! out before those leases and their quarantine end. `victims.rs` handles quotas and failed allocations.
//!
//! Headroom counts in whole slots (`clearing.rs`): of the typical size for the rate, and two of the largest size.
//!
//! A round considers only a window of the oldest slabs of each node (`ages.rs`). If that leaves a node short, it starts
//! again with a deeper window.

use super::{
    ages::{Ages, Depth, Scope, Window},
    candidates::{Candidate, NEW_FOR, SlabUse},
    clearing::Clearing,
    demand::demand,
    victims::{EvictionPlanner, HEADROOM_SLOTS, part, victims_among},
};
use crate::shard::{Need, Shard, Victim, Watermarks, memory::space::AFTER_QUARANTINE};
use quarry_wire::{
    ids::{ExtentId, NamespaceId, NodeId, Ordinal},
    units::{LogTime, millis},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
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
/// The windows of a round have at least this many slabs together, which corrects the queues of a small cluster at once.
const WINDOW_SLABS_MIN: usize = 256;
/// A window that was too short grows by this factor.
const DEEPENING: u64 = 4;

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
    /// The free bytes that whole slots can use, for each of the round's targets.
    usable: [u64; 2],
    /// The bytes of the cold slabs that are not candidates.
    unlisted: u64,
}

/// Room to keep on each node.
#[derive(Clone, Copy)]
struct Target {
    /// Its position in [`Supply::usable`].
    index: usize,
    slot: u64,
    /// The least room, unless the configured watermark is lower.
    bytes: u64,
    /// Whether the room also follows the rate of grants.
    is_paced: bool,
}

/// What all attempts of a round have in common.
struct Round<'a> {
    need: Need<'a>,
    near_quota: Vec<NamespaceId>,
    targets: Vec<Target>,
    /// See [`Ages::is_settled`].
    is_settled: bool,
}

/// One attempt at selection.
#[derive(Clone)]
struct Plan<'a> {
    planner: &'a EvictionPlanner<'a>,
    /// The configured watermarks.
    most: Watermarks,
    /// The end of [`REACTION`].
    soon: LogTime,
    /// Writers cannot get slabs in these extents.
    draining: &'a BTreeSet<ExtentId>,
    /// The nodes that may lack memory.
    nodes: BTreeMap<NodeId, Supply>,
    /// Whether a writer has found no slot.
    is_short: bool,
    chosen: BTreeSet<Ordinal>,
    /// The nodes that lacked room after the last slab that was offered to them.
    lacking: BTreeSet<NodeId>,
}

impl<'a> Plan<'a> {
    fn choose(&mut self, victim: &Candidate<'_>) {
        self.chosen.insert(victim.id);
        for (node, bytes) in victim.on_nodes() {
            let Some(supply) = self.nodes.get_mut(&node) else { continue };
            if victim.wait <= REACTION {
                supply.soon += bytes;
            } else {
                supply.later += bytes;
            }
        }
    }

    /// The low and the high watermark of `target` on a node, in bytes.
    fn watermarks(&self, target: Target, supply: &Supply) -> [u64; 2] {
        let paced = watermarks_of(supply.lent, self.most, supply.pace);
        [(paced.low, self.most.low), (paced.high, self.most.high)].map(|(paced, most)| {
            let for_rate = if target.is_paced { part(supply.lent, paced) + supply.pace.unmet_bytes } else { 0 };
            for_rate.max(target.bytes).min(part(supply.lent, most))
        })
    }

    fn clearing(&self, target: Target, time: LogTime) -> Clearing<'a> {
        let usable = self.nodes.iter().map(|(node, supply)| (*node, supply.usable[target.index])).collect();
        Clearing::new(self.planner.memory, target.slot, time, self.draining, usable)
    }

    /// The first window of a node. It has the bytes that the node lacks, and the node needs young slabs too if its cold
    /// ones would not outlast their leases.
    fn depth(&self, supply: &Supply, targets: &[Target]) -> Depth {
        let lacks = |target: &Target| {
            let [low, high] = self.watermarks(*target, supply);
            let usable = supply.usable[target.index];
            if usable < low { high.saturating_sub(usable) } else { 0 }
        };
        let low = targets.iter().map(|target| self.watermarks(*target, supply)[0]).max().unwrap_or(0);
        let reserve = low.saturating_add(supply.pace.bytes_in(NEW_FOR)).min(part(supply.lent, self.most.high));
        Depth { bytes: targets.iter().map(lacks).max().unwrap_or(0), slabs: 0, reserve }
    }

    /// Chooses among `candidates`. Returns the victims, and the scopes that needed more candidates.
    fn run(mut self, round: &Round<'_>, candidates: &'a [Candidate<'a>]) -> (Vec<Victim>, BTreeSet<Scope>) {
        let (required, mut unserved) = self.planner.victims_for_shortages(&round.need, &round.near_quota, candidates);
        candidates.iter().filter(|it| required.contains(&it.id)).for_each(|victim| self.choose(victim));
        for target in &round.targets {
            self.evict_cold(*target, candidates);
            // Until the leases of earlier leaders have ended, no slab is cold, however deep it lies.
            let lacking = mem::take(&mut self.lacking);
            if round.is_settled {
                unserved.extend(lacking.into_iter().map(Scope::Node));
            }
            self.evict_leased(*target, candidates);
            unserved.extend(mem::take(&mut self.lacking).into_iter().map(Scope::Node));
        }
        (victims_among(candidates, &self.chosen), unserved)
    }

    /// Offers `slab` on those of its nodes that are below their `watermark`.
    fn offer(
        &mut self,
        clearing: &mut Clearing<'a>,
        slab: &'a Candidate<'a>,
        watermark: impl Fn(&Self, NodeId, &Supply) -> u64,
    ) {
        let lacks = |plan: &Self, clearing: &Clearing<'_>, node: NodeId| {
            let supply = plan.nodes.get(&node).filter(|supply| plan.may_evict(supply));
            supply.is_some_and(|supply| clearing.usable(node) < watermark(plan, node, supply))
        };
        let served = || slab.on_nodes().map(|(node, _)| node).filter(|node| slab.serves(Scope::Node(*node)));
        let lacking: BTreeSet<NodeId> = served().filter(|node| lacks(self, clearing, *node)).collect();
        if !lacking.is_empty() && !self.chosen.contains(&slab.id) {
            clearing.offer(slab, &lacking).into_iter().for_each(|victim| self.choose(victim));
        }
        for node in served() {
            if lacking.contains(&node) && lacks(self, clearing, node) {
                self.lacking.insert(node);
            } else {
                self.lacking.remove(&node);
            }
        }
    }

    /// Whether a node may lose more slabs. It may not if its free bytes reach the high watermark, or if at least half
    /// of it is free or in quarantine, as after many deletes. While a writer finds no slot, the free bytes are only
    /// fragments, and do not count.
    fn may_evict(&self, supply: &Supply) -> bool {
        let soon = if self.is_short { 0 } else { supply.soon };
        soon < part(supply.lent, self.most.high) && soon + supply.later < part(supply.lent, self.most.high.max(500))
    }

    /// Raises the nodes below their low watermark to their high one, with cold slabs.
    fn evict_cold(&mut self, target: Target, candidates: &'a [Candidate<'a>]) {
        let mut clearing = self.clearing(target, self.soon);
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
        let mut clearing = self.clearing(target, AFTER_QUARANTINE);
        let (victims, others): (Vec<_>, Vec<_>) = candidates.iter().partition(|it| self.chosen.contains(&it.id));
        victims.into_iter().for_each(|victim| clearing.clear(victim));
        let mut cold: BTreeMap<NodeId, u64> = self.nodes.iter().map(|(node, it)| (*node, it.unlisted)).collect();
        for slab in others.into_iter().filter(|it| !it.is_new) {
            let is_cold = slab.wait <= REACTION;
            self.offer(&mut clearing, slab, |plan, node, supply| {
                let [low, _] = plan.watermarks(target, supply);
                let during_wait = if target.is_paced && !is_cold { supply.pace.bytes_in(slab.wait) } else { 0 };
                let needed = low.saturating_add(during_wait).min(part(supply.lent, plan.most.high));
                // The cold slabs that remain can cover the grants during this slab's wait, but not the watermark.
                needed.saturating_sub(cold.get(&node).copied().unwrap_or(0)).max(low)
            });
            if is_cold && !self.chosen.contains(&slab.id) {
                slab.on_nodes()
                    .filter(|(node, _)| slab.serves(Scope::Node(*node)))
                    .for_each(|(node, bytes)| *cold.entry(node).or_default() += bytes);
            }
        }
    }
}

impl Shard {
    /// The watermarks in effect. The default watermarks are upper bounds and follow the rate of grants.
    /// Other watermarks are an operator's choice and stay as they are.
    #[must_use]
    pub fn watermarks_at(&self, configured: Watermarks, pace: Pace) -> Watermarks {
        watermarks_of(self.memory.lent_bytes(), configured, pace)
    }

    /// The slabs to evict by [`crate::shard::Version9Command::Evict`], in order. Memory in `draining` extents is of no use to
    /// writers.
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
        ages: &mut Ages,
        uses: impl Fn(Ordinal) -> SlabUse,
    ) -> Vec<Victim> {
        EvictionPlanner::new(self).cold_victims(need, pace, rates, draining, ages, uses)
    }
}

/// The watermarks for `memory` bytes under the load `pace`.
fn watermarks_of(memory: u64, configured: Watermarks, pace: Pace) -> Watermarks {
    if configured != Watermarks::default() {
        return configured;
    }
    let low = pace.share_in(LEAD, memory).clamp(configured.low / FALL_DIVISOR, configured.low);
    Watermarks { low, high: low * configured.high / configured.low }
}

impl EvictionPlanner<'_> {
    /// Implements [`Shard::cold_victims`].
    fn cold_victims(
        &self,
        need: Need<'_>,
        pace: Pace,
        rates: &BTreeMap<NodeId, u64>,
        draining: &BTreeSet<ExtentId>,
        ages: &mut Ages,
        uses: impl Fn(Ordinal) -> SlabUse,
    ) -> Vec<Victim> {
        let demand = demand(&self.view, need.wanted);
        let least = |slot: u64| slot * HEADROOM_SLOTS_MIN;
        let bytes = demand.slab.clamp(least(demand.typical), demand.typical * HEADROOM_SLOTS);
        let largest = Target { index: 0, slot: demand.largest, bytes: least(demand.largest), is_paced: false };
        let typical = Target { index: 1, slot: demand.typical, bytes, is_paced: true };
        let mut plan = self.plan_round(&need, pace, rates, draining);
        // Only the nodes that stay below the configured low watermark, in slots of the largest size, may need victims.
        plan.nodes.retain(|node, supply| {
            let low = part(supply.lent, plan.most.low);
            let usable = self.memory.slot_bytes_now(*node, largest.slot, draining, low);
            supply.usable = [usable; 2];
            usable < low && usable + self.memory.slot_bytes_gained(*node, largest.slot, draining, plan.soon) < low
        });
        let near_quota = self.near_quota(&need);
        if plan.nodes.is_empty() && need.shortages.is_empty() && near_quota.is_empty() {
            return Vec::new();
        }
        let mut targets = vec![typical];
        if largest.slot > typical.slot {
            targets.insert(0, largest);
            for (node, supply) in &mut plan.nodes {
                supply.usable[typical.index] = self.memory.slot_bytes_now(*node, typical.slot, draining, u64::MAX);
            }
        }
        let round = Round { need, near_quota, targets, is_settled: ages.is_settled(&self.view, pace.now) };
        ages.follow(&self.view, need.at_quota);
        let mut depths = self.first_depths(&round, &plan);
        ages.fill(&self.view, depths.keys().copied(), pace.now, &uses);
        let mut windows: BTreeMap<Scope, Window> = BTreeMap::new();
        loop {
            for (scope, depth) in &depths {
                windows.insert(*scope, ages.window(&self.view, *scope, *depth, pace.now, &uses));
            }
            if round.is_settled {
                for (node, supply) in &mut plan.nodes {
                    supply.unlisted = windows[&Scope::Node(*node)].rest.map_or(0, |rest| rest.bytes);
                }
            }
            let candidates = self.view.candidates_by_wait(&windows, pace.now, REACTION, &uses);
            let (victims, unserved) = plan.clone().run(&round, &candidates);
            let deeper = |scope: Scope| {
                let rest = windows.get(&scope)?.rest?;
                Some((scope, Depth { bytes: (rest.after * DEEPENING).max(1), ..Depth::default() }))
            };
            depths = unserved.into_iter().filter_map(deeper).collect();
            if depths.is_empty() {
                return victims;
            }
        }
    }

    /// The scopes of a round, with their first windows.
    fn first_depths(&self, round: &Round<'_>, plan: &Plan<'_>) -> BTreeMap<Scope, Depth> {
        let Round { need, near_quota, targets, .. } = round;
        let mut depths = BTreeMap::new();
        if !need.shortages.is_empty() {
            depths.extend(self.memory.open_nodes().map(|(node, _)| (Scope::Node(node), Depth::default())));
        }
        depths.extend(plan.nodes.iter().map(|(node, supply)| (Scope::Node(*node), plan.depth(supply, targets))));
        let over_quota =
            need.shortages.iter().filter(|it| self.policies.lacks_quota(**it).is_some()).map(|it| it.namespace);
        depths.extend(over_quota.chain(near_quota.iter().copied()).map(|it| (Scope::Namespace(it), Depth::default())));
        let slabs = WINDOW_SLABS_MIN.div_ceil(depths.len().max(1));
        depths.values_mut().for_each(|depth| depth.slabs = slabs);
        depths
    }

    /// A plan without victims, for the live nodes that keep headroom.
    fn plan_round<'a>(
        &'a self,
        need: &Need<'_>,
        pace: Pace,
        rates: &BTreeMap<NodeId, u64>,
        draining: &'a BTreeSet<ExtentId>,
    ) -> Plan<'a> {
        let soon = pace.now.after(REACTION);
        let mut nodes: BTreeMap<NodeId, Supply> = BTreeMap::new();
        for (node, space) in self.memory.index.nodes().filter(|(node, _)| self.needs_headroom(*node, need)) {
            let mut supply = Supply { lent: space.totals.lent, soon: space.totals.free, ..Supply::default() };
            for held in self.memory.indexed_among(node, draining) {
                supply.lent -= held.bytes;
                supply.soon -= held.free.total();
            }
            for range in self.memory.quarantined_on(node, draining).flat_map(|held| held.quarantined.values()) {
                if range.until <= soon {
                    supply.soon += range.bytes;
                } else {
                    supply.later += range.bytes;
                }
            }
            nodes.insert(node, supply);
        }
        let lent = u128::from(self.memory.lent_bytes().max(1));
        for (node, supply) in &mut nodes {
            let share = |of: u64| u64::try_from(u128::from(of) * u128::from(supply.lent) / lent).unwrap_or(u64::MAX);
            let bytes_per_second = share(pace.bytes_per_second).max(rates.get(node).copied().unwrap_or(0));
            supply.pace = Pace { now: pace.now, bytes_per_second, unmet_bytes: share(pace.unmet_bytes) };
        }
        let is_short = need.shortages.iter().any(|shortage| self.policies.lacks_quota(*shortage).is_none());
        let chosen = BTreeSet::new();
        let lacking = BTreeSet::new();
        Plan { planner: self, most: self.watermarks_now(need), soon, draining, nodes, is_short, chosen, lacking }
    }
}
