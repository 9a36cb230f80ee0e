//! Moves copies of durable values: apart if they are crowded, and otherwise from full disks to emptier ones.
//!
//! A value is *crowded* if two of its copies share a host or zone, although a serving node could separate them. That
//! happens to the values that are put or repaired while the other hosts are down or full.
//!
//! A data node stores each copy as a *page* in its *journal*, a log on its disk. The shard *lists* a page when it
//! records that the node has that copy. A move, which needs state version 9, has three steps:
//!
//! 1. The shard's leader plans it ([`Shard::plan_page_moves`]), and has the page copied as for the repair of a lost one.
//! 2. The target node writes the page to its journal, and announces it in its next [`Report`].
//! 3. One command ([`MovedPages`]) lists the new page and orders the source node to delete the old one. So the value
//!    never has fewer copies (*Durable means durable*).
//!
//! The shard keeps no record of a planned move. If step 3 never happens, the new page is deleted like any surplus copy.
//!
//! Moves cannot oscillate. The planner counts listed bytes, which change on both nodes in step 3, and every move leaves
//! its source at least as full as its target, unless it separates copies. No move brings those together again.

use super::{
    PlannedRepair, Report,
    catalog::{Spread, Value, key_of, record_bytes},
    view::JournalView,
};
use crate::{
    Feature,
    directory::SharedDomain,
    shard::{Shard, ShardCommand, ValueKey, Version9Command},
};
use quarry_wire::{
    ids::{Incarnation, NodeId},
    limits::COPIES_MAX,
    page::{Page, PageName},
};
use serde::{Deserialize, Serialize};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    iter::once,
};

/// Only a journal that is at least this full gives up copies.
const SOURCE_PERMILLE_MIN: u64 = 500;
/// Its target is emptier by more than this. Random placement and the eviction of objects cause smaller differences.
const GAP_PERMILLE: u64 = 100;

/// The use of one journal by all shards.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct JournalUse {
    /// The bytes of pages that it can hold.
    pub size_bytes: u64,
    /// The sum of [`Shard::listed_bytes`].
    pub listed_bytes: u64,
    /// The bytes that it accepts now.
    pub free_bytes: u64,
    /// A slow journal receives only the copies that no other can separate as well.
    pub is_slow: bool,
}

impl JournalUse {
    fn permille(self) -> u64 {
        self.listed_bytes.saturating_mul(1000) / self.size_bytes.max(1)
    }

    const fn with(self, bytes: u64) -> Self {
        Self { listed_bytes: self.listed_bytes + bytes, free_bytes: self.free_bytes.saturating_sub(bytes), ..self }
    }

    const fn without(self, bytes: u64) -> Self {
        Self { listed_bytes: self.listed_bytes.saturating_sub(bytes), ..self }
    }

    /// Whether this journal should pass `bytes` to `target`.
    fn should_pass(self, bytes: u64, target: Self) -> bool {
        self.permille() >= SOURCE_PERMILLE_MIN
            && self.permille() > target.permille() + GAP_PERMILLE
            && target.free_bytes > bytes
            && !target.is_slow
            && self.without(bytes).permille() >= target.with(bytes).permille()
    }
}

/// The leader's knowledge of the journals, and the size of one plan.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BalanceLimits {
    /// The writable journals of the responsive nodes.
    pub journals: BTreeMap<NodeId, JournalUse>,
    /// The plan ends once it has this many bytes.
    pub bytes_max: u64,
    /// The maximum number of moves.
    pub pages_max: usize,
}

/// The purpose of a plan.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Goal {
    /// Crowded copies move apart.
    Separate,
    /// Full journals pass copies to emptier ones.
    EvenOut,
}

/// The pages of a report that take the place of copies on other nodes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MovedPages {
    /// The target of the moves.
    node: NodeId,
    /// The process of that node that sent the report.
    incarnation: Incarnation,
    /// The number of the report.
    sequence: u64,
    /// By the node that gives up its copy.
    pages: BTreeMap<NodeId, Vec<Page>>,
}

impl MovedPages {
    /// The command to apply before `report`, if that announces the page of a move. `source_of` returns the source
    /// node of a page that the leader is moving.
    pub fn command(report: &Report, source_of: impl Fn(&PageName) -> Option<NodeId>) -> Option<ShardCommand> {
        let mut pages: BTreeMap<NodeId, Vec<Page>> = BTreeMap::new();
        for (source, page) in report.offered.iter().filter_map(|page| Some((source_of(&page.name)?, page))) {
            pages.entry(source).or_default().push(page.clone());
        }
        if pages.is_empty() {
            return None;
        }

        let Report { node, incarnation, sequence, .. } = *report;
        let moved = Self { node, incarnation, sequence, pages };
        Some(ShardCommand::Version9(Version9Command::MovePages(moved)))
    }
}

impl Shard {
    /// The approximate journal space of the copies that this shard lists on `node`.
    #[must_use]
    pub fn listed_bytes(&self, node: NodeId) -> u64 {
        self.durable.catalog.bytes_on(node)
    }

    /// Counts the crowded values without scanning them, whether or not a journal has room for a move.
    #[must_use]
    pub fn crowded_values(&self) -> u64 {
        let view = self.journal_view();
        let nodes = self.durable.holders.keys().copied().filter(|node| view.takes_part(*node));
        view.crowded_spreads(&nodes.collect()).iter().map(|(_, count)| count).sum()
    }

    /// Whether one of these `journals` has room for a move that separates crowded copies. May scan the values.
    #[must_use]
    pub fn can_separate(&self, mut journals: BTreeMap<NodeId, JournalUse>) -> bool {
        let view = self.journal_view();
        journals.retain(|node, _| view.takes_part(*node));
        let crowded = view.crowded_spreads(&journals.keys().copied().collect());
        let crowded: BTreeSet<&Spread> = crowded
            .into_iter()
            .map(|(spread, _)| spread)
            .filter(|spread| view.route(Goal::Separate, spread, 0, &journals).is_some())
            .collect();
        let fits = |(key, value): (&ValueKey, &Value)| {
            let bytes = record_bytes(key, value) * u64::from(self.settings.shards);
            crowded.get(&value.spread()).is_some_and(|it| view.route(Goal::Separate, it, bytes, &journals).is_some())
        };
        !crowded.is_empty() && self.durable.catalog.values().iter().any(fits)
    }

    /// Plans this shard's part of the moves that separate crowded copies, or if there is none, of those that even out
    /// the journals. Scans the values only if some can move.
    #[must_use]
    pub fn plan_page_moves(&self, limits: &BalanceLimits) -> Vec<PlannedRepair> {
        if !self.supports(Feature::PageMoves) {
            return Vec::new();
        }
        self.journal_view().plan_page_moves(limits, u64::from(self.settings.shards))
    }

    /// Carries out the moves that are still safe. The report itself decides about the other pages.
    pub(in crate::shard) fn move_pages(&mut self, moved: &MovedPages) {
        let target = moved.node;
        // A repeated or outdated report may name pages that the target no longer has.
        if !self.is_next_report(target, moved.incarnation, moved.sequence) {
            return;
        }

        for (source, pages) in &moved.pages {
            for Page { name, content } in pages {
                // Since the plan, the value may have been deleted, or its copies may have changed.
                let Some(value) = self.value_of(name).filter(|value| value.content == *content) else { continue };
                let target_must_delete = self.is_ordered(target, name);
                if target_must_delete || !self.journal_view().may_move(&value.spread(), *source, target) {
                    continue;
                }

                let old = value.page(&key_of(name), value.copy_on(*source).expect("the source's copy counts"));
                self.list_page(target, name);
                self.order_forget(*source, old.name);
            }
        }
    }
}

impl JournalView<'_> {
    /// Implements [`Shard::plan_page_moves`].
    fn plan_page_moves(&self, limits: &BalanceLimits, shard_count: u64) -> Vec<PlannedRepair> {
        let mut journals = limits.journals.clone();
        journals.retain(|node, _| self.takes_part(*node));

        // A value's spread is its wanted number of copies and the nodes that have one. Many values share a spread, so
        // the spreads show cheaply whether a scan of the values can find a move.
        let crowded = self.crowded_spreads(&journals.keys().copied().collect()).into_iter().map(|(spread, _)| spread);
        let plan = self.plan_for(Goal::Separate, crowded, journals.clone(), limits, shard_count);
        if !plan.is_empty() || !is_uneven(&journals) {
            return plan;
        }
        let spreads = self.durable.catalog.spreads().map(|(spread, _)| spread);
        self.plan_for(Goal::EvenOut, spreads, journals, limits, shard_count)
    }

    /// A node takes part in moves once it has reported its whole journal, and not while it is drained or faulty.
    fn takes_part(&self, node: NodeId) -> bool {
        self.is_recovered(node) && !self.memory.is_drained(node) && !self.is_evacuating(node)
    }

    /// The spreads whose copies a move between two of `nodes` would separate, each with its number of values.
    fn crowded_spreads(&self, nodes: &BTreeSet<NodeId>) -> Vec<(&Spread, u64)> {
        // If any node can separate a value's copies, so can one of a few hosts of its zone. Trying only those keeps the
        // work small when there are fewer zones than copies, and every spread has to be tried in vain.
        let mut targets: Vec<NodeId> = Vec::new();
        for node in nodes {
            let count = |domain| targets.iter().filter(|it| self.memory.shared_by(*node, once(**it)) == domain).count();
            if count(SharedDomain::Host) == 0 && count(SharedDomain::Zone) < COPIES_MAX {
                targets.push(*node);
            }
        }
        let is_crowded = |spread: &Spread| {
            let sources = spread.copies.iter().map(|(node, _)| *node).filter(|node| nodes.contains(node));
            sources
                .filter(|source| self.shared_after_move(spread, *source, *source) != SharedDomain::Nothing)
                .any(|source| targets.iter().any(|target| self.separates(spread, source, *target)))
        };
        self.durable.catalog.spreads().filter(|(spread, _)| is_crowded(spread)).collect()
    }

    /// Plans the moves for `goal` among the values with these `spreads`.
    fn plan_for<'s>(
        &self,
        goal: Goal,
        spreads: impl Iterator<Item = &'s Spread>,
        mut journals: BTreeMap<NodeId, JournalUse>,
        limits: &BalanceLimits,
        shard_count: u64,
    ) -> Vec<PlannedRepair> {
        let movable: BTreeSet<&Spread> = spreads.filter(|it| self.route(goal, it, 0, &journals).is_some()).collect();
        if movable.is_empty() {
            return Vec::new();
        }

        let mut plan = Vec::new();
        let mut planned_bytes = 0;
        for (key, value) in self.durable.catalog.values() {
            // The other shards see the same journals, and move as much at the same time.
            let bytes = record_bytes(key, value);
            let of_all_shards = bytes * shard_count;
            let route =
                movable.get(&value.spread()).and_then(|spread| self.route(goal, spread, of_all_shards, &journals));
            let Some((source, target)) = route else { continue };

            let page = value.page(key, value.copy_on(source).expect("a route starts at a holder"));
            // The put that wrote the value may still add a copy, so its nodes are not final.
            if journals.keys().any(|node| self.awaited_holder(*node, &page.name).is_some()) {
                continue;
            }

            // Later choices must see this move, or all would pick the same target.
            journals.entry(source).and_modify(|it| *it = it.without(of_all_shards));
            journals.entry(target).and_modify(|it| *it = it.with(of_all_shards));
            plan.push(PlannedRepair { source, page, target });
            planned_bytes += bytes;
            let is_reached = goal == Goal::EvenOut && !is_uneven(&journals);
            if plan.len() >= limits.pages_max || planned_bytes >= limits.bytes_max || is_reached {
                break;
            }
        }
        plan
    }

    /// The fullest node that should give up a copy of `bytes`, and the emptiest node that may take it.
    fn route(
        &self,
        goal: Goal,
        spread: &Spread,
        bytes: u64,
        journals: &BTreeMap<NodeId, JournalUse>,
    ) -> Option<(NodeId, NodeId)> {
        let holders = spread.copies.iter().filter_map(|(node, _)| journals.get_key_value(node));
        let pairs = holders.flat_map(|source| journals.iter().map(move |target| (source, target)));
        pairs
            .filter(|((source, from), (target, to))| match goal {
                Goal::Separate => to.free_bytes > bytes && self.separates(spread, **source, **target),
                Goal::EvenOut => from.should_pass(bytes, **to) && self.may_move(spread, **source, **target),
            })
            .min_by_key(|((source, from), (target, to))| {
                // Another zone is better than another host of this one, from which the copy would move again.
                let shared = (goal == Goal::Separate).then_some(self.shared_after_move(spread, **source, **target));
                (shared, to.is_slow, Reverse(from.permille()), to.permille())
            })
            .map(|((source, _), (target, _))| (*source, *target))
    }

    /// Whether a value stays as safe as it should be if a copy on `target` replaces the one on `source`.
    fn may_move(&self, spread: &Spread, source: NodeId, target: NodeId) -> bool {
        // After a rollback of the meta nodes' folders, the records are no proof that a copy can be deleted.
        if self.has_lost_history {
            return false;
        }

        // A value that lacks copies needs a repair first. Only the copies that the shard can rely on count.
        let counted =
            || spread.copies.iter().filter(|(node, round)| self.is_counted(*node, *round)).map(|(node, _)| *node);
        if counted().count() < usize::from(spread.wanted) || !counted().any(|node| node == source) {
            return false;
        }

        let target_has_copy = spread.copies.iter().any(|(node, _)| *node == target);
        if target_has_copy || self.is_evacuating(target) {
            return false;
        }

        // The move must not put more copies into one failure domain, such as a host or a rack.
        self.shared_after_move(spread, source, target) <= self.shared_after_move(spread, source, source)
    }

    /// Whether the move is safe, and leaves the copy in a failure domain that is farther from the others.
    fn separates(&self, spread: &Spread, source: NodeId, target: NodeId) -> bool {
        self.shared_after_move(spread, source, target) < self.shared_after_move(spread, source, source)
            && self.may_move(spread, source, target)
    }

    /// The narrowest failure domain that the copy of `source` shares with the other counted ones, once it is on `target`.
    fn shared_after_move(&self, spread: &Spread, source: NodeId, target: NodeId) -> SharedDomain {
        let staying = spread.copies.iter().filter(|(node, round)| *node != source && self.is_counted(*node, *round));
        self.memory.shared_by(target, staying.map(|(node, _)| *node))
    }
}

/// Whether any journal should pass pages to another.
fn is_uneven(journals: &BTreeMap<NodeId, JournalUse>) -> bool {
    let fullest = journals.values().max_by_key(|it| it.permille());
    fullest.is_some_and(|source| journals.values().any(|target| source.should_pass(0, *target)))
}
