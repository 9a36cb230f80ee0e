//! Repair planning. It is pure and runs outside apply, because only the leader knows how long a node has been away.
//!
//! The target of a repair journals the page under a new name and offers it. The offer decides whether the copy is
//! still needed, so a repair cannot conflict with a delete or a newer version.
//!
//! A value's [`Spread`] is its wanted number of copies and its holders. Many values share one, so the planner examines
//! the spreads before it scans any values.

use super::{
    catalog::{Spread, Value},
    view::JournalView,
};
use crate::shard::{Shard, ValueKey, plan};
use quarry_wire::{
    ids::{GrantId, NodeId},
    page::Page,
};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

/// The leader's knowledge of the nodes, and the size of one plan.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RepairLimits {
    /// Nodes within the holder grace. Their unconfirmed copies are not replaced yet.
    pub in_grace: BTreeSet<NodeId>,
    /// Nodes that are past the grace but still recovering. Values with a single confirmed copy do not wait for them.
    pub in_extended_grace: BTreeSet<NodeId>,
    /// Unresponsive nodes, which are neither sources nor targets.
    pub avoid: BTreeSet<NodeId>,
    /// Free journal bytes of the nodes that accept pages.
    pub room: BTreeMap<NodeId, u64>,
    /// The maximum number of repairs.
    pub pages_max: usize,
}

/// One copy to make.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PlannedRepair {
    /// The node that holds `page`.
    pub source: NodeId,
    /// The page to copy.
    pub page: Page,
    /// The node that receives the copy.
    pub target: NodeId,
}

impl Shard {
    /// Takes the next grant ID, without allocating a slab.
    pub(super) const fn grant_repair(&mut self) -> GrantId {
        let grant = self.next_grant();
        self.sequence_last = grant.sequence.number;
        grant
    }

    /// Plans one new copy for each value that lacks any, those with the fewest copies first. Scans the values only if
    /// a repair is due and has a target.
    #[must_use]
    pub fn plan_repairs(&self, limits: &RepairLimits) -> Vec<PlannedRepair> {
        self.journal_view().plan_repairs(limits, self.grants_issued())
    }

    /// Whether a serving node has room for any of the missing copies. Repair may still have to wait for a grace.
    #[must_use]
    pub fn has_repair_target(&self, limits: &RepairLimits) -> bool {
        self.journal_view().has_repair_target(limits)
    }
}

impl JournalView<'_> {
    /// Implements [`Shard::plan_repairs`].
    fn plan_repairs(&self, limits: &RepairLimits, grants_issued: u64) -> Vec<PlannedRepair> {
        let mut room = limits.room.clone();
        room.retain(|node, _| {
            self.is_recovered(*node) && !self.memory.is_drained(*node) && !limits.avoid.contains(node)
        });
        let mut due: BTreeMap<usize, BTreeSet<&Spread>> = BTreeMap::new();
        for (spread, _) in self.durable.catalog.spreads() {
            let has_target = room.keys().any(|node| spread.copies.iter().all(|(holder, _)| holder != node));
            if has_target && let Some(copies) = self.copies_if_due(spread, limits) {
                due.entry(copies).or_default().insert(spread);
            }
        }
        let values = self.durable.catalog.values();
        due.values()
            .flat_map(|spreads| values.iter().filter(|(_, value)| spreads.contains(&value.spread())))
            .filter_map(|(key, value)| self.plan_repair(key, value, grants_issued, &limits.avoid, &mut room))
            .take(limits.pages_max)
            .collect()
    }

    /// Implements [`Shard::has_repair_target`].
    fn has_repair_target(&self, limits: &RepairLimits) -> bool {
        let mut room = limits.room.clone();
        room.retain(|node, _| {
            self.journal_incarnation(*node).is_some() && !self.memory.is_drained(*node) && !limits.avoid.contains(node)
        });
        let room_for = |spread: &Spread| {
            let others = room.iter().filter(|(node, _)| spread.copies.iter().all(|(holder, _)| holder != *node));
            self.copies_if_due(spread, limits).and_then(|_| others.map(|(_, free)| *free).max())
        };
        let catalog = &self.durable.catalog;
        let due: BTreeMap<&Spread, u64> = catalog.spreads().filter_map(|(it, _)| Some((it, room_for(it)?))).collect();
        let fits = |(key, value): (&ValueKey, &Value)| {
            due.get(&value.spread()).is_some_and(|free| *free >= u64::from(value.slot_size(&key.key).0))
        };
        !due.is_empty() && catalog.values().iter().any(fits)
    }

    /// The number of confirmed copies, if values with this spread need another one now.
    fn copies_if_due(&self, spread: &Spread, limits: &RepairLimits) -> Option<usize> {
        let (confirmed, doubted): (Vec<_>, Vec<_>) =
            spread.copies.iter().copied().partition(|(node, round)| self.is_confirmed(*node, *round));
        let dead = doubted.iter().filter(|(node, _)| self.journal_incarnation(*node).is_none()).count();
        let is_expected_back = |node: &NodeId| match confirmed.len() {
            // A second death ends the grace of both nodes.
            1 => dead < 2 && limits.in_grace.contains(node),
            _ => limits.in_grace.contains(node) || limits.in_extended_grace.contains(node),
        };
        let staying = confirmed.iter().chain(doubted.iter().filter(|(node, _)| is_expected_back(node)));
        let staying = staying.filter(|(node, _)| !self.is_evacuating(*node)).count();
        (!confirmed.is_empty() && staying < usize::from(spread.wanted)).then_some(confirmed.len())
    }

    /// Chooses the source and target of one new copy, and subtracts it from `room`. `None` if it must wait.
    fn plan_repair(
        &self,
        key: &ValueKey,
        value: &Value,
        grants_issued: u64,
        avoid: &BTreeSet<NodeId>,
        room: &mut BTreeMap<NodeId, u64>,
    ) -> Option<PlannedRepair> {
        let bytes = u64::from(value.slot_size(&key.key).0);
        let fits = |node: NodeId, free: u64| free >= bytes && value.copy_on(node).is_none();
        // While the journals are full, every plan visits every value, so this check precedes the hashing.
        if !room.iter().any(|(node, free)| fits(*node, *free)) {
            return None;
        }
        // The grant number varies the choices between plans, so that one faulty node cannot block a repair.
        let draw = grants_issued ^ u64::from(value.content.payload_crc);
        let confirmed = || value.copies.iter().filter(|copy| self.is_confirmed(copy.node, copy.round));
        let source =
            confirmed().filter(|it| !avoid.contains(&it.node)).max_by_key(|it| plan::score(draw, it.node, 1))?;
        let page = value.page(key, source);
        // Wait while a possible target may still attest its own copy under the page's write grant.
        if room.keys().any(|node| self.awaited_holder(*node, &page.name).is_some()) {
            return None;
        }
        let staying = || confirmed().map(|copy| copy.node).filter(|node| !self.is_evacuating(*node));
        let (target, free) =
            (room.iter_mut()).filter(|(node, free)| fits(**node, **free)).min_by_key(|(node, free)| {
                (self.memory.shared_by(**node, staying()), Reverse(plan::score(draw, **node, **free)))
            })?;
        *free -= bytes;
        Some(PlannedRepair { source: source.node, page, target: *target })
    }
}
