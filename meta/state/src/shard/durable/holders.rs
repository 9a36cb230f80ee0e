//! The shard's record of each node's journal.
//!
//! A node starts a new *round* with each incarnation and each inventory, and every copy carries the round in which the
//! node last vouched for it. A copy is *confirmed* if that round belongs to the current incarnation. A restart thus
//! puts all of a node's copies in doubt without touching them.

use super::{
    DurableCommand,
    catalog::{ListedCopy, key_of},
    view::JournalView,
};
use crate::{directory::Standing, ordered::Map, shard::Shard};
use quarry_wire::{
    ids::{Incarnation, NodeId, Ordinal, RegionId, RegionIndex},
    page::PageName,
};
use serde::{Deserialize, Serialize};

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Holder {
    pub(super) round: u32,
    /// The first round of the current incarnation. Invariant: at most `round`.
    first_round: u32,
    pub(super) inventory: Inventory,
    /// The incarnation in which the last inventory ended.
    pub(super) recovered_in: Incarnation,
    /// The shard's next grant when the node first finished an inventory in that grant's generation (see `orphans`).
    pub(super) own_grants_from: Ordinal,
    /// The incarnation and sequence number of the last applied report.
    pub(super) last_report: (Incarnation, u64),
    evacuating: bool,
    /// Whether the journal has failed or readers reject the node's signatures, as the leader last saw it.
    pub(super) faulty: bool,
    /// Pages that the node must forget. An order stays until the node acknowledges it, and no value lists its page.
    pub(super) orders: Map<PageName, ()>,
}

/// The progress of a node's inventory in its current incarnation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) enum Inventory {
    #[default]
    Due,
    Running,
    Done,
}

impl JournalView<'_> {
    /// Implements [`Shard::journal_incarnation`].
    pub(super) fn journal_incarnation(&self, node: NodeId) -> Option<Incarnation> {
        let first = self.memory.regions.get(&RegionId { node, index: RegionIndex(0) })?;
        first.up.then_some(first.incarnation)
    }

    /// Implements [`Shard::is_recovered`].
    pub(super) fn is_recovered(&self, node: NodeId) -> bool {
        self.durable.holders.get(&node).is_some_and(|it| Some(it.recovered_in) == self.journal_incarnation(node))
    }

    /// Implements [`Shard::is_evacuating`].
    pub(super) fn is_evacuating(&self, node: NodeId) -> bool {
        self.durable.holders.get(&node).is_some_and(|holder| holder.evacuating || holder.faulty)
    }

    pub(super) fn is_confirmed(&self, node: NodeId, round: u32) -> bool {
        self.journal_incarnation(node).is_some()
            && self.durable.holders.get(&node).is_some_and(|holder| round >= holder.first_round)
    }

    /// Whether a copy counts towards its value's wanted number.
    pub(super) fn is_counted(&self, node: NodeId, round: u32) -> bool {
        self.is_confirmed(node, round) && !self.is_evacuating(node)
    }
}

impl Shard {
    pub(super) fn holder_mut(&mut self, node: NodeId) -> &mut Holder {
        self.durable.holders.entry(node).or_default()
    }

    pub(super) fn round_of(&self, node: NodeId) -> u32 {
        self.durable.holders.get(&node).map_or(0, |holder| holder.round)
    }

    /// The incarnation of the node's first region, which stands for its journal; `None` if the region is down.
    #[must_use]
    pub fn journal_incarnation(&self, node: NodeId) -> Option<Incarnation> {
        self.journal_view().journal_incarnation(node)
    }

    /// Whether `node` is up and has finished an inventory in its current incarnation.
    #[must_use]
    pub fn is_recovered(&self, node: NodeId) -> bool {
        self.journal_view().is_recovered(node)
    }

    /// Whether `node` must begin an inventory.
    #[must_use]
    pub fn is_inventory_due(&self, node: NodeId) -> bool {
        self.durable.enabled && self.durable.holders.get(&node).is_none_or(|it| it.inventory == Inventory::Due)
    }

    /// Whether repair is replacing the copies on `node`.
    #[must_use]
    pub fn is_evacuating(&self, node: NodeId) -> bool {
        self.journal_view().is_evacuating(node)
    }

    /// Whether a copy on `node` may come to replace another one, by a move or as the reason for a surplus. Only an
    /// evacuation ends that for good, because a fault can pass.
    #[must_use]
    pub fn may_rely_on(&self, node: NodeId) -> bool {
        self.durable.holders.get(&node).is_some_and(|holder| !holder.evacuating)
    }

    /// The command that records whether a holder is faulty, unless the state already agrees.
    #[must_use]
    pub fn plan_faulty(&self, node: NodeId, faulty: bool) -> Option<DurableCommand> {
        (self.durable.holders.get(&node)?.faulty != faulty).then_some(DurableCommand::SetFaulty { node, faulty })
    }

    pub(super) fn set_faulty(&mut self, node: NodeId, faulty: bool) {
        if let Some(holder) = self.durable.holders.get_mut(&node) {
            holder.faulty = faulty;
        }
    }

    /// The pages that `node` must forget. There are none while the shard has lost history.
    pub fn orders(&self, node: NodeId) -> impl Iterator<Item = &PageName> {
        let holder = if self.has_lost_history() { None } else { self.durable.holders.get(&node) };
        holder.into_iter().flat_map(|holder| holder.orders.keys())
    }

    /// The number of pages that nodes must still forget.
    pub(in crate::shard) fn order_count(&self) -> u64 {
        self.durable.holders.values().map(|holder| holder.orders.len() as u64).sum()
    }

    pub(super) fn is_ordered(&self, node: NodeId, name: &PageName) -> bool {
        self.durable.holders.get(&node).is_some_and(|holder| holder.orders.contains_key(name))
    }

    /// A copy that `node` has confirmed in its current round.
    pub(super) fn confirmed_copy(&mut self, node: NodeId, name: &PageName) -> ListedCopy {
        ListedCopy { node, grant: name.grant, slot: name.slot, round: self.holder_mut(node).round }
    }

    /// Lists a page of the current version, in place of any other page of that value on `node`.
    pub(super) fn list_page(&mut self, node: NodeId, name: &PageName) {
        let key = key_of(name);
        let value = self.value_of(name).expect("the caller checked that the version is current");
        if let Some(other) = value.copy_on(node).filter(|copy| !copy.is(node, name)) {
            self.order_forget(node, value.page(&key, other).name);
        }
        let copy = self.confirmed_copy(node, name);
        self.durable.catalog.set_copy(&key, node, Some(copy));
    }

    /// Removes a page from its value or orphan. Touches no slot, so a commit can call it midway.
    pub(super) fn unlist_page(&mut self, node: NodeId, name: &PageName) {
        if self.value_of(name).is_some_and(|value| value.copies.iter().any(|copy| copy.is(node, name))) {
            self.durable.catalog.set_copy(&key_of(name), node, None);
        }
        self.unlist_orphan(node, name);
    }

    pub(super) fn order_forget(&mut self, node: NodeId, name: PageName) {
        self.unlist_page(node, &name);
        self.holder_mut(node).orders.insert(name, ());
    }

    /// Removes the copies and orphans that `node` last vouched for before `round`.
    pub(super) fn unlist_before(&mut self, node: NodeId, round: u32) {
        self.durable.catalog.unlist_before(node, round);
        self.unlist_orphans_before(node, round);
    }

    /// Puts the node's copies in doubt after one of its regions changed its incarnation.
    pub(in crate::shard) fn doubt_journal(&mut self, node: NodeId) {
        if let Some(holder) = self.durable.holders.get_mut(&node) {
            holder.round += 1;
            holder.first_round = holder.round;
            holder.inventory = Inventory::Due;
            holder.recovered_in = Incarnation::default();
        }
    }

    pub(super) fn evacuate(&mut self, node: NodeId) {
        if let Some(holder) = self.durable.holders.get_mut(&node) {
            holder.evacuating = self.memory.drained.contains(&node);
        }
    }

    pub(in crate::shard) fn follow_journal_standing(&mut self, node: NodeId, standing: Standing) {
        match (standing, self.durable.holders.get_mut(&node)) {
            (Standing::Serving, Some(holder)) => holder.evacuating = false,
            (Standing::Decommissioned, Some(_)) => self.abandon_journal(node),
            (Standing::Draining | Standing::Stopping, _) | (_, None) => {}
        }
    }

    /// Drops the copies and orders of a node that can never register again.
    pub(in crate::shard) fn abandon_journal(&mut self, node: NodeId) {
        self.unlist_before(node, u32::MAX);
        self.durable.holders.remove(&node);
        self.history.retire(node);
    }
}
