//! Victim selection from state version 9 on: how much memory stays free, given the rate of grants.
//!
//! Only memory that is free within the evictor's reaction counts as headroom. Cold slabs supply it at once, so a few
//! percent suffice and the watermarks follow the rate. Slabs under a lease are evicted only if the cold ones would run
//! out before those leases and their quarantine end. `victims.rs` handles quotas and fragmentation.

use super::{
    candidates::{Candidate, SlabUse},
    victims::{HEADROOM_SLOTS, part, victims_among},
};
use crate::shard::{Need, Shard, Victim, Watermarks};
use quarry_wire::{
    ids::{ExtentId, NodeId, Ordinal},
    limits::EXTENT_BYTES,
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
const LEAD: Duration = Duration::from_millis(150);
/// The watermarks fall to 1/N of their defaults when writes are slow.
const FALL_DIVISOR: u16 = 8;
/// A slab takes the cluster's grants of this time. Slabs are evicted whole, so smaller ones keep more hot values, and
/// this bounds what their grants cost.
const SLAB_TIME: Duration = Duration::from_millis(30);
/// A slab may always take this many bytes, or 1/N of the shard's memory. In a larger cache, slabs have longer to go
/// cold.
const SLAB_BYTES_MIN: u64 = 4 << 20;
const SLAB_DIVISOR: u64 = 512;

/// The leader's view of the load on a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Pace {
    /// The leader's running log clock.
    pub now: LogTime,
    /// The recent rate of grants, all copies counted.
    pub bytes_per_second: u64,
}

impl Pace {
    fn bytes_in(self, span: Duration) -> u64 {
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
    /// The rate of grants on this node.
    pace: Pace,
    /// Bytes that are free within [`REACTION`].
    soon: u64,
    /// The part of `soon` that is in whole slots.
    usable: u64,
    /// Bytes that stay in quarantine for longer.
    later: u64,
    /// Bytes of the cold slabs that later rounds can evict.
    cold: u64,
}

/// The memory that each node lacks, and the slabs chosen to supply it.
struct Plan {
    nodes: BTreeMap<NodeId, Supply>,
    chosen: BTreeSet<Ordinal>,
}

impl Plan {
    fn credit(&mut self, candidate: &Candidate<'_>) {
        for (node, bytes) in candidate.on_nodes() {
            let Some(supply) = self.nodes.get_mut(&node) else { continue };
            if candidate.wait <= REACTION {
                supply.soon += bytes;
                supply.usable += bytes;
            } else {
                supply.later += bytes;
            }
        }
    }

    /// Chooses `candidate` if one of its nodes `lacks` memory.
    fn choose_if(&mut self, candidate: &Candidate<'_>, lacks: impl Fn(NodeId, &Supply) -> bool) {
        let helps = |(node, _)| self.nodes.get(&node).is_some_and(|supply| lacks(node, supply));
        if candidate.on_nodes().any(helps) && self.chosen.insert(candidate.id) {
            self.credit(candidate);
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

    /// The size beyond which a `cache` slab gets only the slots that its writer needs now. It is a power of
    /// two, so that slabs of different rates divide an extent without slivers.
    #[must_use]
    pub fn slab_bytes_at(&self, pace: Pace) -> u64 {
        let of_cluster = pace.bytes_in(SLAB_TIME).saturating_mul(self.settings.shards.into());
        of_cluster.max(self.lent_bytes() / SLAB_DIVISOR).clamp(SLAB_BYTES_MIN, EXTENT_BYTES).next_power_of_two()
    }

    fn lent_bytes(&self) -> u64 {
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
        let most = self.watermarks_now(&need);
        let newest = self.slabs.before(&self.next_grant().sequence).map(|(_, slab)| slab.grant.slot_size);
        let slot = newest.max(need.wanted).map_or(1, |size| u64::from(size.0));
        let mut nodes = self.supplies(pace.now.after(REACTION), slot, draining);
        nodes.retain(|node, supply| self.needs_headroom(*node, &need) && supply.usable < part(supply.lent, most.low));
        let near_quota = self.near_quota(&need);
        if nodes.is_empty() && need.shortages.is_empty() && near_quota.is_empty() {
            return Vec::new();
        }
        let lent = u128::from(self.lent_bytes().max(1));
        for (node, supply) in &mut nodes {
            let share = u128::from(pace.bytes_per_second) * u128::from(supply.lent) / lent;
            let own = rates.get(node).copied().unwrap_or(0);
            supply.pace = Pace { bytes_per_second: u64::try_from(share).unwrap_or(u64::MAX).max(own), ..pace };
        }
        let candidates = self.candidates_by_wait(pace.now, REACTION, uses);
        let mut plan = Plan { nodes, chosen: self.victims_for_shortages(&need, &near_quota, &candidates) };
        for candidate in &candidates {
            if plan.chosen.contains(&candidate.id) {
                plan.credit(candidate);
            }
        }
        let paced = |supply: &Supply| self.watermarks_of(supply.lent, most, supply.pace);
        // Large slots need more than a few percent.
        let watermark = |supply: &Supply, paced: u16, most: u16| {
            part(supply.lent, paced).max(part(supply.lent, most).min(slot * HEADROOM_SLOTS))
        };
        // Fragments and deleted values do not justify emptying the cache.
        let may_evict = |supply: &Supply| {
            supply.soon < part(supply.lent, most.high)
                && supply.soon + supply.later < part(supply.lent, most.high.max(500))
        };
        let is_short =
            |(_, supply): &(&NodeId, &Supply)| supply.usable < watermark(supply, paced(supply).low, most.low);
        let short: BTreeSet<NodeId> = plan.nodes.iter().filter(is_short).map(|(node, _)| *node).collect();
        let (cold, leased): (Vec<_>, Vec<_>) =
            candidates.iter().filter(|it| !it.is_new).partition(|it| it.wait <= REACTION);
        for candidate in cold {
            plan.choose_if(candidate, |node, supply| {
                short.contains(&node)
                    && supply.usable < watermark(supply, paced(supply).high, most.high)
                    && may_evict(supply)
            });
            if !plan.chosen.contains(&candidate.id) {
                for (node, bytes) in candidate.on_nodes() {
                    plan.nodes.entry(node).and_modify(|supply| supply.cold += bytes);
                }
            }
        }
        for candidate in leased {
            plan.choose_if(candidate, |_, supply| {
                let during_wait = supply.pace.share_in(candidate.wait, supply.lent);
                let needed = paced(supply).low.saturating_add(during_wait).min(most.high);
                let needed = part(supply.lent, needed).max(watermark(supply, paced(supply).low, most.low));
                supply.usable + supply.later + supply.cold < needed && may_evict(supply)
            });
        }
        victims_among(&candidates, &plan.chosen)
    }

    /// The memory on each live node that is free by `soon`, or later.
    fn supplies(&self, soon: LogTime, slot: u64, draining: &BTreeSet<ExtentId>) -> BTreeMap<NodeId, Supply> {
        let mut nodes: BTreeMap<NodeId, Supply> = BTreeMap::new();
        for (extent, held) in self.extents.iter().filter(|(it, _)| self.is_up(**it) && !draining.contains(it)) {
            let supply = nodes.entry(extent.region.node).or_default();
            let free = held.free_by(soon);
            supply.lent += held.bytes;
            supply.soon += free.total();
            supply.usable += free.iter().map(|(_, bytes)| bytes / slot * slot).sum::<u64>();
            supply.later += held.bytes - held.live_bytes() - free.total();
        }
        nodes
    }
}
