//! The shard's side of the offer dialogue.

use super::{
    Name,
    holder::Phase,
    scenario::{Mutant, Scenario},
    shard::Shard,
};
use crate::set::Set;

/// A real report is a sequence of these statements.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum Report {
    Begin,
    Offer(Name),
    Forgotten(Name),
    Dropped(Name),
    End,
}

impl Shard {
    /// Applies a report whose incarnation and sequence number are current. Returns false if it is undecided.
    pub(super) fn apply_report(&mut self, scenario: &Scenario, node: usize, report: Report) -> bool {
        let holder = &mut self.holders[node];
        match report {
            Report::Begin => holder.in_round = Set::EMPTY,
            Report::Offer(name) => return self.apply_offer(scenario, node, name),
            Report::Forgotten(name) | Report::Dropped(name) => {
                holder.unlist(Set::of(name));
                if report == Report::Forgotten(name) {
                    holder.orders -= Set::of(name);
                }
                if !scenario.has(Mutant::WithdrawnPageStaysAwaited) {
                    holder.awaited -= Set::of(name);
                }
            }
            Report::End => {
                if !scenario.has(Mutant::InventoryUnlistsNothing) {
                    holder.unlist(holder.listed() - holder.in_round);
                }
                holder.phase = Phase::Recovered;
                self.forget_removed_if_all_recovered();
            }
        }
        true
    }

    fn apply_offer(&mut self, scenario: &Scenario, node: usize, name: Name) -> bool {
        let (version, holder) = (self.names.content(name).version, self.holders[node]);
        if holder.orders.contains(name) && !scenario.has(Mutant::ListsOrderedPage) {
            return true;
        }
        if scenario.has(Mutant::OfferCreatesValue) {
            self.current.get_or_insert(version);
        }
        if self.is_live(version) {
            self.move_page(scenario, node, name);
            self.offer_copy(scenario, node, name);
        } else if holder.awaited.contains(name) && !scenario.has(Mutant::ForgetsAwaitedPage) {
            return false;
        } else if self.is_orphan(name) && !scenario.has(Mutant::RestoreForgetsUnknown) {
            self.holders[node].list_orphan(name);
        } else {
            self.holders[node].order(Set::of(name));
        }
        true
    }

    /// Lists the page of a move in place of its source's copy, if the value keeps all its copies.
    fn move_page(&mut self, scenario: &Scenario, node: usize, name: Name) {
        let Some(source) = self.move_sources[name].map(usize::from) else { return };
        let (counted, aliases) = (self.counted(name), self.names.aliases(name));
        if (counted.iter().count() >= scenario.wanted || scenario.has(Mutant::PageMoveIgnoresLostCopy))
            && (!self.holders[node].evacuating || scenario.has(Mutant::PageMoveIgnoresEvacuation))
            && counted.contains(source)
            && !self.holders[node].copies.intersects(aliases)
        {
            self.holders[node].list_copy(name);
            let old = self.holders[source].copies & aliases;
            self.holders[source].order(old);
        }
    }

    /// Lists a page of a live version, unless enough other nodes have it or this node has it under another name.
    fn offer_copy(&mut self, scenario: &Scenario, node: usize, name: Name) {
        let counted = match scenario.mutant {
            Some(Mutant::SurplusCountsDoubted) => self.holding(name, |holder| holder.copies),
            Some(Mutant::SurplusCountsEvacuating) => self.holding(name, |holder| holder.confirmed),
            _ => self.counted(name),
        };
        let holder = &mut self.holders[node];
        let duplicate = (holder.copies & self.names.aliases(name)) - Set::of(name);
        if (counted - Set::of(node)).iter().count() >= scenario.wanted || holder.in_round.intersects(duplicate) {
            holder.order(Set::of(name));
            holder.awaited -= Set::of(name);
        } else {
            holder.order(duplicate);
            holder.list_copy(name);
        }
    }

    fn is_orphan(&self, name: Name) -> bool {
        self.orphan(name).is_some() || (self.foreign - self.removed).contains(name)
    }
}
