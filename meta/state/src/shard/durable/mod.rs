//! Durable values: the current version of each key, and the journals that hold it.
//!
//! The catalog decides whether a durable value exists. Its copies in memory are only a cache, which the rest of the
//! shard manages like any other slots. Losing them never removes the value.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `catalog` | the values with their journaled copies, and totals |
//! | `unuploaded` | the bytes of pages that await an upload |
//! | `holders` | which copies each node has confirmed |
//! | `writes` | grants and commits |
//! | `reports` | deciding which offered pages a node keeps |
//! | `orphans` | pages that a restored shard does not know |
//! | `history` | noticing that the state was rolled back |
//! | `names` | the namespace that an orphan was written to |
//! | `loads` | copying pages back into memory |
//! | `repair` | planning new copies |
//! | `balance` | moving copies between journals |
//! | `read` | availability of values |
//! | `reshard` | distributing values over another number of shards |
//!
//! Keeps *Durable means durable*: the shard orders a node to forget a listed page only if its version is no longer
//! current, or if enough other nodes have confirmed it.

mod balance;
mod catalog;
mod check;
mod command;
mod history;
mod holders;
mod loads;
mod names;
mod orphans;
mod read;
mod repair;
mod reports;
mod reshard;
mod unuploaded;
mod writes;

pub use balance::{BalanceLimits, JournalUse, MovedPages};
pub(super) use catalog::{Value, ValueKey};
pub use command::{
    DurableCommand, DurableOutcome, InventoryStep, OrphanDecision, OrphanRefusal, Report, StaleReport, Terms, Verdict,
    VersionId,
};
pub(super) use history::History;
pub use history::{BRANCHES_MAX, HistoryCommand, Position, Testimony};
pub(super) use loads::size_class;
pub use loads::{LoadLimits, PlannedLoad};
pub use names::{NAMES_MAX, WrittenTo};
pub use orphans::Orphan;
pub use read::{Availability, Census, HeldPages, JournaledCopy, Located};
pub use repair::{PlannedRepair, RepairLimits};
pub(super) use unuploaded::PutId;

use super::{Shard, ShardOutcome};
use crate::{cow_arc::CowArc, ordered::Map};
use catalog::Catalog;
use holders::Holder;
use orphans::OrphanPage;
use quarry_wire::{
    grant::Class,
    ids::{NamespaceId, NodeId, Ordinal},
    page::PageName,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use writes::OpenWrite;

/// The part of a shard's state that version 7 adds.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Durable {
    /// Set by the first [`DurableCommand`]. Until then, all other fields are empty and snapshots omit them.
    pub(super) enabled: bool,
    pub(super) catalog: Catalog,
    holders: BTreeMap<NodeId, Holder>,
    /// The open write grants.
    pub(super) writes: Map<Ordinal, CowArc<OpenWrite>>,
    orphans: Map<VersionId, Vec<OrphanPage>>,
    /// Versions of earlier generations that were removed before every node finished an inventory in this one. Their
    /// remaining pages are forgotten instead of becoming orphans.
    removed: Map<VersionId, ()>,
    /// The number of values removed at the end of their hold.
    expired: u64,
}

impl Shard {
    pub(super) fn apply_durable(&mut self, command: DurableCommand) -> ShardOutcome {
        self.durable.enabled = true;
        let outcome = match command {
            DurableCommand::Grant { meta, asked, holders, terms } => {
                return ShardOutcome::Grant(self.grant_slab(meta, &asked, &holders, terms));
            }
            DurableCommand::GrantLoad { meta, asked, holder } => {
                return ShardOutcome::Grant(self.grant_load(meta, asked, holder));
            }
            DurableCommand::Enable => DurableOutcome::Done,
            DurableCommand::GrantRepair => DurableOutcome::GrantRepair(self.grant_repair()),
            DurableCommand::Report(report) => DurableOutcome::Report(self.apply_report(&report)),
            DurableCommand::Evacuate { node } => {
                self.evacuate(node);
                DurableOutcome::Done
            }
            DurableCommand::SetFaulty { node, faulty } => {
                self.set_faulty(node, faulty);
                DurableOutcome::Done
            }
            DurableCommand::DecideOrphans { decision, versions } => {
                let mut outcomes = Vec::with_capacity(versions.len());
                for id in &versions {
                    outcomes.push(self.decide_orphan(id, decision));
                }
                self.forget_names_if_decided();
                DurableOutcome::DecideOrphans(outcomes)
            }
            DurableCommand::Object(command) => DurableOutcome::Object(self.apply_object(*command)),
        };
        ShardOutcome::Durable(outcome)
    }

    /// Whether the shard has applied a [`DurableCommand`], which builds of state version 6 cannot read.
    #[must_use]
    pub const fn is_durable_enabled(&self) -> bool {
        self.durable.enabled
    }

    /// Whether the catalog decides which values of `namespace` exist.
    #[must_use]
    pub fn is_durable(&self, namespace: NamespaceId) -> bool {
        self.durable.enabled && self.namespaces.get(&namespace).is_some_and(|it| it.policy.class == Class::Durable)
    }

    /// Removes the current value of a key of either class, if it has one, and releases its slots and pages.
    pub(super) fn remove_value(&mut self, key: &ValueKey) {
        if let Some(resident) = self.values.remove(key) {
            self.retire(resident);
        }
        self.tier.remove(key);
        let Some(value) = self.durable.catalog.remove(key) else { return };
        self.history.record_change();
        for copy in &value.copies {
            self.order_forget(copy.node, value.page(key, copy).name);
        }
        if value.generation < self.generation {
            self.remember_removed(VersionId { namespace: key.0, key: key.1.clone(), version: value.version });
        }
    }

    /// Removes the values whose hold has ended.
    pub(super) fn expire_holds(&mut self) {
        while let Some((_, key)) = self.durable.catalog.next_hold_end().filter(|(end, _)| *end <= self.now).cloned() {
            self.remove_value(&key);
            self.durable.expired += 1;
        }
    }

    /// The current value of the page's key, if it has the page's version.
    fn value_of(&self, name: &PageName) -> Option<&Value> {
        self.durable.catalog.get(&catalog::key_of(name)).filter(|it| it.version == name.version && name.number == 0)
    }
}
