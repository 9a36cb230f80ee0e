//! Queries about the availability of durable values.
//!
//! The counts need no scan, because the catalog counts its values by [`Spread`]: their wanted copies and holders.

use super::catalog::{ListedCopy, Spread, Value};
use crate::shard::{Listed, Shard, ValueKey};
use quarry_wire::{
    ids::{NamespaceId, NodeId},
    key::Key,
    page::{Content, PageName},
    units::LogTime,
    version::Version,
};
use std::collections::BTreeSet;

/// Whether a durable value can be read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Availability {
    /// A responsive node has it in memory or has confirmed its page.
    Present,
    /// Every holder is silent, dead or still recovering.
    Waiting,
    /// No node holds it. The key keeps its version until it is deleted or replaced.
    Lost,
}

/// A durable value and its copies.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Located {
    /// Whether the value can be read.
    pub availability: Availability,
    /// The current version.
    pub version: Version,
    /// Its payload.
    pub content: Content,
    /// The number of copies that repair maintains.
    pub wanted: u8,
    /// When the shard removes the value.
    pub hold_end: Option<LogTime>,
    /// The copies in journals.
    pub journaled: Vec<JournaledCopy>,
    /// The nodes that have a copy in memory.
    pub resident: Vec<NodeId>,
}

/// A copy in a journal.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct JournaledCopy {
    /// The holder.
    pub node: NodeId,
    /// The page's name in that journal.
    pub name: PageName,
    /// Whether the holder responds and has confirmed the page in its current incarnation.
    pub available: bool,
}

/// Counts of a shard's durable values, by their journaled copies.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Census {
    /// All values.
    pub values: u64,
    /// Values that have confirmed copies, but fewer than wanted on holders without a fault.
    pub under_replicated: u64,
    /// Values that have only unconfirmed copies.
    pub waiting: u64,
    /// Values without a copy.
    pub lost: u64,
    /// Orphaned versions.
    pub orphans: u64,
    /// Pages that nodes have yet to forget.
    pub orders: u64,
    /// Values removed at the end of their hold.
    pub expired: u64,
    /// Holders that are up and have not finished an inventory.
    pub recovering: BTreeSet<NodeId>,
    /// Holders that are down.
    pub down: BTreeSet<NodeId>,
    /// Nodes that know history which the shard has lost.
    pub witnesses: BTreeSet<NodeId>,
}

/// The effect of losing one node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct HeldPages {
    /// Values with a page on the node.
    pub pages: u64,
    /// Those with fewer confirmed copies than wanted on the nodes that stay.
    pub needed: u64,
    /// Those with none.
    pub last: u64,
}

impl Shard {
    /// The durable value of `key`. Copies on the `silent` nodes are unavailable.
    #[must_use]
    pub fn locate(&self, namespace: NamespaceId, key: &Key, silent: &BTreeSet<NodeId>) -> Option<Located> {
        let key = ValueKey::new(namespace, key.clone());
        let value = self.durable.catalog.get(&key)?;
        let describe = |copy: &ListedCopy| JournaledCopy {
            node: copy.node,
            name: value.page(&key, copy).name,
            available: self.journal_view().is_confirmed(copy.node, copy.round) && !silent.contains(&copy.node),
        };
        let journaled: Vec<JournaledCopy> = value.copies.iter().map(describe).collect();
        let resident: Vec<NodeId> = self.resolve(namespace, &key.key)?.copies.iter().map(|it| it.region.node).collect();
        let availability = if journaled.iter().any(|it| it.available) || resident.iter().any(|it| !silent.contains(it))
        {
            Availability::Present
        } else if journaled.is_empty() && resident.is_empty() {
            Availability::Lost
        } else {
            Availability::Waiting
        };
        let Value { version, content, wanted, hold_end, .. } = *value;
        Some(Located { availability, version, content, wanted, hold_end, journaled, resident })
    }

    /// Counts the durable values without scanning them.
    #[must_use]
    pub fn census(&self) -> Census {
        let durable = &self.durable;
        let unrecovered = durable.holders.keys().filter(|node| !self.is_recovered(**node));
        let (recovering, down) = unrecovered.partition(|node| self.journal_incarnation(**node).is_some());
        let mut census = Census {
            values: durable.catalog.values().len() as u64,
            orphans: durable.orphans.len() as u64,
            orders: self.order_count(),
            expired: durable.expired,
            recovering,
            down,
            witnesses: self.witnesses().clone(),
            ..Census::default()
        };
        for (Spread { wanted, copies }, count) in durable.catalog.spreads() {
            let confirmed = copies.iter().filter(|(node, round)| self.journal_view().is_confirmed(*node, *round));
            let sound = confirmed.clone().filter(|(node, _)| !durable.holders[node].faulty).count();
            match confirmed.count() {
                0 if copies.is_empty() => census.lost += count,
                0 => census.waiting += count,
                _ if sound < usize::from(*wanted) => census.under_replicated += count,
                _ => {}
            }
        }
        census
    }

    /// Counts the durable values with a page on `node`.
    #[must_use]
    pub fn pages_on(&self, node: NodeId) -> HeldPages {
        let mut held = HeldPages::default();
        for (Spread { wanted, copies }, count) in self.durable.catalog.spreads() {
            if copies.iter().any(|(holder, _)| *holder == node) {
                let others = copies
                    .iter()
                    .filter(|(it, round)| *it != node && self.journal_view().is_counted(*it, *round))
                    .count();
                held.pages += count;
                held.needed += if others < usize::from(*wanted) { count } else { 0 };
                held.last += if others == 0 { count } else { 0 };
            }
        }
        held
    }

    /// The pages that an empty journal of `node` lacks: those of [`Shard::pages_on`], and orphans.
    #[must_use]
    pub fn pages_expected_on(&self, node: NodeId) -> HeldPages {
        let mut held = self.pages_on(node);
        for orphan in self.orphans(None).filter(|orphan| orphan.nodes.contains(&node)) {
            held.pages += 1;
            held.last += u64::from(orphan.nodes.len() == 1);
        }
        held
    }

    pub(in crate::shard) fn listed_durable<'a>(&self, key: &'a Key, value: &Value) -> Listed<'a> {
        let Content { payload_bytes, payload_crc, .. } = value.content;
        Listed { key, version: value.version, payload_bytes, payload_crc, copies: self.confirmed_copies(value) }
    }

    pub(in crate::shard) fn confirmed_copies(&self, value: &Value) -> usize {
        value.copies.iter().filter(|copy| self.journal_view().is_confirmed(copy.node, copy.round)).count()
    }
}
