//! Applies each [`DurableCommand`] for [`Shard::apply`], and removes the values that are deleted or whose hold has ended.

use super::{DurableCommand, DurableOutcome, Value, VersionId, catalog};
use crate::shard::{Shard, ShardOutcome, ValueKey};
use quarry_wire::{grant::Class, ids::NamespaceId, page::PageName};

impl Shard {
    pub(in crate::shard) fn apply_durable(&mut self, command: DurableCommand) -> ShardOutcome {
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

    /// Whether the shard has applied a [`DurableCommand`]. Until then it has no catalog, and expects no inventories.
    #[must_use]
    pub const fn is_durable_enabled(&self) -> bool {
        self.durable.enabled
    }

    /// Whether the catalog decides which values of `namespace` exist.
    #[must_use]
    pub fn is_durable(&self, namespace: NamespaceId) -> bool {
        self.durable.enabled
            && self.namespaces.get(&namespace).is_some_and(|it| it.policy.slab_class() == Class::Durable)
    }

    /// Removes the current value of a key of either class, if it has one, and releases its slots and pages.
    pub(in crate::shard) fn remove_value(&mut self, key: &ValueKey) {
        if let Some(resident) = self.values.remove(key) {
            self.retire(resident);
        }
        self.tier.remove(key);
        let Some(value) = self.durable.catalog.remove(key) else { return };
        self.history.record_change();
        for copy in &value.copies {
            self.order_forget(copy.node, value.page(key, copy).name);
        }
        // A node may still offer an unlisted page of this version from before the restore. It must not become an
        // orphan.
        if value.generation < self.generation {
            self.remember_removed(VersionId { namespace: key.namespace, key: key.key.clone(), version: value.version });
        }
    }

    /// Removes a value in a new generation, but not its pages. The inventories list those as orphans.
    pub(in crate::shard) fn disown_value(&mut self, key: &ValueKey) {
        if self.durable.catalog.remove(key).is_some() {
            self.history.record_change();
        }
    }

    /// Removes the values whose hold has ended.
    pub(in crate::shard) fn expire_holds(&mut self) {
        while let Some((_, key)) = self.durable.catalog.next_hold_end().filter(|(end, _)| *end <= self.now).cloned() {
            self.remove_value(&key);
            self.durable.expired += 1;
        }
    }

    /// The current value of the page's key, if it has the page's version. Each value is one page, with the number 0.
    pub(super) fn value_of(&self, name: &PageName) -> Option<&Value> {
        self.durable.catalog.get(&catalog::key_of(name)).filter(|it| it.version == name.version && name.number == 0)
    }
}
