//! Detects a *rollback*: the shard's state was replaced by an older copy of itself.
//!
//! Each leader begins a *branch* with a random ID, and skips a random range of grant numbers. A rolled-back shard
//! therefore repeats neither, and the data nodes, which were not rolled back, hold the evidence.
//!
//! | term | meaning |
//! | --- | --- |
//! | [`Position`] | a count of changes, and the branch that made the last one; each data node stores one |
//! | *stray* page | a page under a grant that this history has not issued, and of which the shard has no record |
//! | [`Testimony`] | the evidence in one report: the node's position, and at most one stray page |
//! | to *judge* | to compare a testimony with the history, and record the result through the log |
//! | *witness* | a node whose testimony has proved a rollback |
//!
//! A restore or a second bootstrap also loses history, but on purpose, so it makes no witness.
//!
//! Keeps *Lost history is noticed*: with a witness, the shard lets no node forget a page. Only a new generation or the
//! retirement of the witness ends that.

use super::{holders::Inventory, names::FormerNames};
use crate::ids::regions_of;
use crate::{
    Feature, Invariant, Violation,
    ordered::Map,
    shard::{Shard, ShardOutcome},
};
use quarry_wire::{
    ids::{Generation, GrantId, NamespaceId, NodeId},
    page::PageName,
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The number of branches that a shard remembers.
pub const BRANCHES_MAX: usize = 1024;
/// The skip exceeds the grants that a lost branch can have issued after the older copy was taken.
const SKIP_MIN: u64 = 1 << 32;
/// The random part of the skip. It leaves grant numbers for more than 10^8 branches.
const SKIP_SPREAD: u64 = 1 << 36;

/// A command about the history. The leader proposes one only if [`Shard::keeps_history`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum HistoryCommand {
    /// Begins a branch, unless it is the newest. It precedes all other commands of a term.
    Begin {
        /// Random, and constant during the term.
        id: u64,
    },
    /// Judges what a data node knows of the shard's history. Idempotent.
    Judge(Box<Testimony>),
}

/// A point in a shard's history.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Position {
    /// The ID of the shard's first branch, which tells clusters apart.
    pub root: u64,
    /// The ID of the branch that made the last change.
    pub branch: u64,
    /// The number of changes to durable values and objects.
    pub changes: u64,
    /// The shard's generation.
    pub generation: Generation,
}

/// What a data node knows of a shard's history.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Testimony {
    /// The node, authenticated by the leader.
    pub node: NodeId,
    /// The last position that it has received.
    pub position: Position,
    /// The names that came with that position (see [`Shard::namespace_names`]).
    pub names: BTreeMap<NamespaceId, String>,
    /// One of its pages for which [`Shard::is_stray`] holds.
    pub stray: Option<PageName>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Branch {
    id: u64,
    /// The changes of all earlier branches.
    changes_before: u64,
    /// The last skipped grant number.
    skipped_to: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct History {
    root: Option<u64>,
    /// The newest branches, by their first skipped grant number.
    branches: Map<u64, Branch>,
    changes: u64,
    /// The branch of the last change.
    changed_in: u64,
    /// The sum of all skips.
    skipped: u64,
    /// The last generation in which journals held pages of another history with that generation, as they do after a
    /// second bootstrap or a repeated restore. In it, pages are no evidence of a rollback.
    repeated: Generation,
    /// The last position that was judged in this generation, by node.
    pub(super) judged: BTreeMap<NodeId, Position>,
    pub(super) witnesses: BTreeSet<NodeId>,
    pub(super) former_names: FormerNames,
}

impl History {
    fn newest(&self) -> Option<&Branch> {
        self.branches.at_or_before(&u64::MAX).map(|(_, branch)| branch)
    }

    /// The oldest remembered branch and its first skipped number, if earlier ones were dropped.
    fn truncated_at(&self) -> Option<(&u64, &Branch)> {
        self.branches.first_key_value().filter(|(_, oldest)| Some(oldest.id) != self.root)
    }

    fn is_skipped(&self, number: u64) -> bool {
        self.branches.at_or_before(&number).is_some_and(|(_, branch)| number <= branch.skipped_to)
    }

    /// The ID of the branch that made the change with this count, if it is remembered.
    fn branch_of_change(&self, count: u64) -> Option<u64> {
        self.branches.values().take_while(|branch| branch.changes_before < count).last().map(|branch| branch.id)
    }

    /// Whether this history has passed through `position`: the same branch made the change with that count.
    fn contains(&self, Position { root, branch, changes, .. }: Position) -> bool {
        if Some(root) != self.root {
            return false;
        }
        let is_start = changes == 0;
        let is_current = changes == self.changes && branch == self.changed_in;
        let is_past = || changes < self.changes && self.branch_of_change(changes) == Some(branch);
        is_start || is_current || is_past()
    }

    /// Whether `position` is older than the remembered branches, so that [`Self::contains`] cannot confirm it.
    fn has_forgotten(&self, position: Position) -> bool {
        self.truncated_at().is_some_and(|(_, oldest)| position.changes <= oldest.changes_before)
    }

    /// Whether `position` is the last one that was judged for `node`.
    fn has_judged(&self, node: NodeId, position: Position) -> bool {
        self.judged.get(&node) == Some(&position)
    }

    /// Counts a change that a rollback must not undo unnoticed.
    pub(in crate::shard) fn record_change(&mut self) {
        if let Some(&Branch { id, .. }) = self.newest() {
            self.changes += 1;
            self.changed_in = id;
        }
    }

    /// Accepts the loss: a restored shard keeps every page that it does not know as an orphan.
    pub(in crate::shard) fn begin_generation(&mut self) {
        self.judged.clear();
        self.witnesses.clear();
    }

    pub(super) fn retire(&mut self, node: NodeId) {
        self.judged.remove(&node);
        self.witnesses.remove(&node);
    }
}

impl Shard {
    pub(in crate::shard) fn apply_history(&mut self, command: HistoryCommand) -> ShardOutcome {
        match command {
            _ if !self.keeps_history() => {}
            HistoryCommand::Begin { id } => self.begin_branch(id),
            HistoryCommand::Judge(testimony) => self.judge_testimony(&testimony),
        }
        ShardOutcome::History
    }

    /// Whether the shard has durable values enabled and state version 9.
    #[must_use]
    pub const fn keeps_history(&self) -> bool {
        self.durable.enabled && self.supports(Feature::History)
    }

    /// The command that begins the branch `id`, unless the shard has applied it or keeps no history.
    #[must_use]
    pub fn plan_branch(&self, id: u64) -> Option<HistoryCommand> {
        let is_due = self.keeps_history() && self.history.newest().is_none_or(|newest| newest.id != id);
        is_due.then_some(HistoryCommand::Begin { id })
    }

    fn begin_branch(&mut self, id: u64) {
        if self.plan_branch(id).is_none() {
            return;
        }
        let skip = SKIP_MIN + id % SKIP_SPREAD;
        let Some(skipped_to) = self.sequence_last.checked_add(skip) else { return };
        let history = &mut self.history;
        if history.root.is_none() {
            history.root = Some(id);
            // Orphans that precede the first branch come from another history.
            if !self.durable.orphans.is_empty() {
                history.repeated = self.generation;
            }
        }
        history.branches.insert(self.sequence_last + 1, Branch { id, changes_before: history.changes, skipped_to });
        if history.branches.len() > BRANCHES_MAX {
            history.branches.pop_first();
        }
        history.skipped += skip;
        self.sequence_last = skipped_to;
    }

    /// The number of grants so far. Planners draw from it, so that placement does not depend on the skips.
    pub(in crate::shard) const fn grants_issued(&self) -> u64 {
        self.sequence_last - self.history.skipped
    }

    /// Whether the shard has skipped this grant number, or no longer remembers.
    pub(super) fn may_have_skipped(&self, number: u64) -> bool {
        self.history.is_skipped(number) || self.history.truncated_at().is_some_and(|(first, _)| number < *first)
    }

    /// Whether `grant` names this shard and generation, although this history has not issued it.
    fn is_unissued(&self, GrantId { shard, sequence }: GrantId) -> bool {
        (shard, sequence.generation) == (self.id, self.generation)
            && (sequence.number > self.sequence_last || self.history.is_skipped(sequence.number))
    }

    /// Whether a page that `node` offers can only come from history that the shard has lost.
    #[must_use]
    pub fn is_stray(&self, node: NodeId, name: &PageName) -> bool {
        self.is_unissued(name.grant) && self.pages_are_evidence(node) && !self.has_record_of(node, name)
    }

    /// Whether only a rollback explains an unknown page on `node`. Before its first inventory, or in a repeated
    /// generation, the page may be left from a restore or a second bootstrap.
    fn pages_are_evidence(&self, node: NodeId) -> bool {
        self.history.repeated != self.generation && self.has_inventory_of(node)
    }

    /// Whether the shard lists this page of `node`: as an orphan, in an order, or as a copy of a value.
    fn has_record_of(&self, node: NodeId, name: &PageName) -> bool {
        self.is_listed_orphan(node, name)
            || self.is_ordered(node, name)
            || self.value_of(name).is_some_and(|value| value.copies.iter().any(|copy| copy.is(node, name)))
    }

    /// Records that an offered page has another history's grant, if no testimony has blamed a rollback for it.
    pub(super) fn note_offered_grant(&mut self, grant: GrantId) {
        if self.history.root.is_some() && !self.has_lost_history() && self.is_unissued(grant) {
            self.history.repeated = self.generation;
        }
    }

    /// Whether the leader must log `testimony` before it answers the node's report.
    #[must_use]
    pub fn must_judge(&self, testimony: &Testimony) -> bool {
        let &Testimony { node, position, .. } = testimony;
        if !self.keeps_history() || self.is_retired(node) || self.history.witnesses.contains(&node) {
            return false;
        }
        if self.shows_loss(testimony) {
            return true;
        }
        // The shard needs the namespace names of a harmless testimony too, if orphans may follow it.
        !self.history.has_judged(node, position) && self.may_offer_orphans(node, position)
    }

    /// Whether `node`, which has stored `position`, may hold pages that the shard will list as orphans.
    fn may_offer_orphans(&self, node: NodeId, position: Position) -> bool {
        !self.history.contains(position) || !self.has_inventory_of(node) || self.has_lost_history()
    }

    fn judge_testimony(&mut self, testimony: &Testimony) {
        if !self.must_judge(testimony) {
            return;
        }
        if self.shows_loss(testimony) {
            self.history.witnesses.insert(testimony.node);
        }
        self.history.judged.insert(testimony.node, testimony.position);
        self.history.former_names.merge(&testimony.names);
    }

    /// Whether the testimony proves a rollback, which makes its node a witness.
    fn shows_loss(&self, &Testimony { node, position, ref stray, .. }: &Testimony) -> bool {
        let history = &self.history;
        // The administrator has chosen to lose history by a second bootstrap or a restore.
        if Some(position.root) != history.root || self.may_have_unseen_orphans(node) {
            return false;
        }
        if history.contains(position) {
            return stray.as_ref().is_some_and(|name| self.is_stray(node, name));
        }
        // An unknown position is proof, unless it has a harmless explanation. A node repeats a position that was judged
        // harmless until it receives a new one.
        let predates_generation = position.generation < self.generation;
        let is_explained = history.has_forgotten(position) || predates_generation || history.has_judged(node, position);
        !is_explained
    }

    /// Whether `node` was removed. The shard keeps the regions of such a node with length zero.
    fn is_retired(&self, node: NodeId) -> bool {
        self.memory.regions.range(regions_of(node)).any(|(_, it)| it.bytes == 0)
    }

    /// The current position; `None` before the first branch.
    #[must_use]
    pub fn position(&self) -> Option<Position> {
        let History { root, changed_in, changes, .. } = self.history;
        Some(Position { root: root?, branch: changed_in, changes, generation: self.generation })
    }

    /// The position that replaces `held` on `node`. A node keeps its old one, which is evidence, until the shard has
    /// judged it and has seen all the node's pages.
    #[must_use]
    pub fn next_position(&self, node: NodeId, held: Option<Position>) -> Option<Position> {
        let is_harmless = |held| self.history.contains(held) || self.history.has_judged(node, held);
        let has_reported = self.durable.holders.get(&node).is_some_and(|it| it.inventory == Inventory::Done);
        let may_replace = has_reported && !self.has_lost_history() && held.is_none_or(is_harmless);
        self.position().filter(|current| may_replace && held != Some(*current))
    }

    /// Whether a report would replace `held` or make `node` a witness. A lagging replica errs towards true.
    #[must_use]
    pub fn awaits_position(&self, node: NodeId, held: Position) -> bool {
        if self.has_lost_history() {
            return self.must_judge(&Testimony { node, position: held, names: BTreeMap::new(), stray: None });
        }
        self.position().is_some_and(|current| current != held)
    }

    /// The nodes that know history which the shard has lost.
    #[must_use]
    pub const fn witnesses(&self) -> &BTreeSet<NodeId> {
        &self.history.witnesses
    }

    pub(super) fn has_lost_history(&self) -> bool {
        !self.history.witnesses.is_empty()
    }

    /// Whether the leader must refuse durable values and objects, and send origins nothing. One node alone cannot cause
    /// that, unless it is the only one.
    #[must_use]
    pub fn is_halted(&self) -> bool {
        let mut witnesses = self.history.witnesses.iter();
        let Some(first) = witnesses.next() else { return false };
        let has_second_witness = witnesses.next().is_some();
        let is_only_node = || self.memory.regions.values().all(|it| it.bytes == 0 || it.region.node == *first);
        has_second_witness || is_only_node()
    }

    /// *Lost history is noticed*: no grant has a skipped number.
    pub(super) fn check_history(&self) -> Result<(), Violation> {
        let reused = self.slabs.keys().find(|id| self.history.is_skipped(id.number));
        let is_valid = reused.is_none() && self.history.skipped <= self.sequence_last;
        Violation::unless(is_valid, Invariant::DurableMeansDurable, || format!("grant {reused:?} was skipped"))
    }
}
