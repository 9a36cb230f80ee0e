//! Adds up the ledgers of a shard's tables, and checks them against the records.

use super::{Account, Budget, Ledger, SlabCounts, Usage, sizes};
use crate::{Invariant, Violation, shard::Shard};
use quarry_wire::{ids::NamespaceId, units::SlotSize};
use std::collections::BTreeSet;

impl Shard {
    fn ledgers(&self) -> impl Iterator<Item = &Ledger> {
        let of_values = [&self.slab_ledger, &self.charges.ledger, &self.durable.catalog.ledger, &self.tier.ledger];
        of_values.into_iter().chain(self.objects.ledgers())
    }

    /// The metadata of the whole shard. Orders to forget pages count only here, because no namespace can end them.
    #[must_use]
    pub fn metadata(&self) -> Usage {
        self.ledgers().map(Ledger::total).sum::<Usage>() + Usage::durable(self.order_count() * sizes::ORDER)
    }

    /// The metadata of one namespace.
    #[must_use]
    pub fn metadata_of(&self, namespace: NamespaceId) -> Usage {
        self.ledgers().map(|ledger| ledger.of(namespace)).sum()
    }

    fn metadata_by_namespace(&self) -> impl Iterator<Item = (NamespaceId, Usage)> {
        let namespaces: BTreeSet<NamespaceId> = self.ledgers().flat_map(Ledger::namespaces).collect();
        namespaces.into_iter().map(|namespace| (namespace, self.metadata_of(namespace)))
    }

    /// The bytes of metadata of each namespace that has any.
    pub fn metadata_bytes(&self) -> impl Iterator<Item = (NamespaceId, u64)> {
        self.metadata_by_namespace().map(|(namespace, usage)| (namespace, usage.bytes()))
    }

    /// The account of each namespace that has metadata.
    pub fn accounts(&self, budget: Budget) -> impl Iterator<Item = (NamespaceId, Account)> {
        let total = self.metadata();
        self.metadata_by_namespace().map(move |(namespace, own)| (namespace, Account { budget, own, total }))
    }

    /// The bytes of metadata that a grant takes for each slot; `None` for an unknown namespace.
    #[must_use]
    pub fn metadata_per_slot(&self, namespace: NamespaceId, slot_size: SlotSize) -> Option<u64> {
        let policy = self.namespace(namespace)?.policy;
        Some(
            sizes::reserved_slot(policy.slab_class(), slot_size, policy.copies)
                + sizes::SLOT * u64::from(policy.copies),
        )
    }

    /// *Metadata is bounded*: the ledgers match the records. The catalog and the objects check theirs with their indexes.
    pub(in crate::shard) fn check_metadata(&self) -> Result<(), Violation> {
        let check =
            |holds, what: &str| Violation::unless(holds, Invariant::IndexAgrees, || format!("the metadata of {what}"));
        check(self.slabs.values().all(|slab| slab.counts == SlabCounts::of(slab)), "a slab")?;
        check(self.slab_ledger == self.slab_ledger_of_state(), "the slabs")?;
        check(self.tier.ledger == self.tier.count_metadata(), "the disk tier")?;
        check(self.charges == self.charges.recounted(), "pins and requests")?;
        check(self.charges.pins().all(|pin| self.pins.by_id.contains_key(pin)), "a pin that has ended")
    }
}
