//! The offer dialogue: a node offers its pages, and the shard decides which of them it keeps.
//!
//! An offer can add a copy to the current version but never creates a value, so neither a returning node nor a late
//! repair brings back a deleted one.

use super::{InventoryStep, Report, StaleReport, Verdict, holders::Inventory};
use crate::shard::Shard;
use quarry_wire::{
    ids::{Incarnation, NodeId},
    page::Page,
};

/// The effect of an offer on the state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Ruling {
    Unchanged(Verdict),
    /// The catalog lists the page as a copy of its value.
    List,
    ListOrphan,
    /// The node gets an order to forget the page.
    Order,
}

impl Shard {
    /// The result of a report that would not change the state, so that the leader can answer it without a log entry.
    /// The caller must have confirmed its leadership.
    #[must_use]
    pub fn answer_unlogged(&self, report: &Report) -> Option<Result<Vec<Verdict>, StaleReport>> {
        if !self.is_current(report) {
            return Some(Err(StaleReport));
        }
        if report.inventory.is_some() || !report.forgotten.is_empty() || !report.dropped.is_empty() {
            return None;
        }
        let verdict = |page| match self.rule(report.node, page) {
            Ruling::Unchanged(verdict) => Some(self.withhold(verdict)),
            Ruling::List | Ruling::ListOrphan | Ruling::Order => None,
        };
        report.offered.iter().map(verdict).collect::<Option<_>>().map(Ok)
    }

    pub(super) fn apply_report(&mut self, report: &Report) -> Result<Vec<Verdict>, StaleReport> {
        if !self.is_current(report) {
            return Err(StaleReport);
        }
        let node = report.node;
        let holder = self.holder_mut(node);
        holder.last_report = (report.incarnation, report.sequence);
        if report.inventory == Some(InventoryStep::Begin) {
            holder.round += 1;
            holder.inventory = Inventory::Running;
        }
        for name in &report.forgotten {
            holder.orders.remove(name);
        }
        // A forgotten page can be listed if its order came from the generation before a restore.
        for name in report.forgotten.iter().chain(&report.dropped) {
            self.unlist_page(node, name);
            self.stop_awaiting(node, name);
        }
        let verdicts = report.offered.iter().map(|page| {
            self.note_offered_grant(page.name.grant);
            let verdict = self.apply_offer(node, page);
            self.withhold(verdict)
        });
        let verdicts = verdicts.collect();
        let holder = self.holder_mut(node);
        if report.inventory == Some(InventoryStep::End) && holder.inventory == Inventory::Running {
            holder.inventory = Inventory::Done;
            holder.recovered_in = report.incarnation;
            self.unlist_before(node, self.round_of(node));
            self.begin_own_grants(node);
            self.forget_removed_if_all_recovered();
        }
        Ok(verdicts)
    }

    fn is_current(&self, report: &Report) -> bool {
        self.is_next_report(report.node, report.incarnation, report.sequence)
    }

    /// Whether a report comes from the node's current incarnation, and follows the last one that was applied.
    pub(super) fn is_next_report(&self, node: NodeId, incarnation: Incarnation, sequence: u64) -> bool {
        self.journal_incarnation(node) == Some(incarnation)
            && self.durable.holders.get(&node).is_none_or(|holder| holder.last_report < (incarnation, sequence))
    }

    /// Delays a forget while the shard has lost history.
    fn withhold(&self, verdict: Verdict) -> Verdict {
        if verdict == Verdict::Forget && self.has_lost_history() { Verdict::Undecided } else { verdict }
    }

    fn apply_offer(&mut self, node: NodeId, page: &Page) -> Verdict {
        match self.rule(node, page) {
            Ruling::Unchanged(verdict) => verdict,
            Ruling::List => {
                self.list_page(node, &page.name);
                self.stop_awaiting(node, &page.name);
                Verdict::Keep
            }
            Ruling::ListOrphan => {
                self.list_orphan(node, page);
                Verdict::Keep
            }
            Ruling::Order => {
                self.order_forget(node, page.name.clone());
                self.stop_awaiting(node, &page.name);
                Verdict::Forget
            }
        }
    }

    /// Decides about one page that `node` offers, without changing the state.
    fn rule(&self, node: NodeId, Page { name, content }: &Page) -> Ruling {
        if name.key.shard(name.namespace, self.settings.shards) != self.id {
            // The node uses the shard count from before a restore. Another shard may list this page.
            return Ruling::Unchanged(Verdict::Undecided);
        }
        if name.number != 0 {
            // The catalog lists only page 0 of a key. Each page of an object has a key of its own.
            return Ruling::Unchanged(Verdict::Undecided);
        }
        if self.is_ordered(node, name) {
            return Ruling::Unchanged(Verdict::Forget);
        }
        if let Some(value) = self.value_of(name).filter(|value| value.content == *content) {
            let others =
                value.copies.iter().filter(|it| it.node != node && self.journal_view().is_counted(it.node, it.round));
            if others.count() >= usize::from(value.wanted) && !self.has_lost_history() {
                return Ruling::Order;
            }
            // A node keeps one page per value: the first that it has vouched for in its current round.
            return match value.copy_on(node).filter(|own| own.round == self.round_of(node)) {
                Some(own) if own.is(node, name) => Ruling::Unchanged(Verdict::Keep),
                Some(_) => Ruling::Order,
                None => Ruling::List,
            };
        }
        // An open grant may have reused the ID of an orphan's grant.
        if self.predates_bootstrap(node, name) {
            return Ruling::ListOrphan;
        }
        // The page's grant is still open, so its commit may yet arrive.
        if self.journal_view().awaited_holder(node, name).is_some() && !self.is_listed_orphan(node, name) {
            return Ruling::Unchanged(Verdict::Undecided);
        }
        if self.is_orphan(node, name) { Ruling::ListOrphan } else { Ruling::Order }
    }
}
