//! [`NamespaceTotals`]: a running sum for each namespace, which a table keeps so that a status needs no scan.

use quarry_wire::ids::NamespaceId;
use std::collections::BTreeMap;

/// A namespace whose sum is zero has no entry, so a deleted one leaves nothing behind.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct NamespaceTotals {
    each: BTreeMap<NamespaceId, u64>,
    sum: u64,
}

impl NamespaceTotals {
    pub(super) fn add(&mut self, namespace: NamespaceId, amount: u64) {
        if amount > 0 {
            *self.each.entry(namespace).or_default() += amount;
            self.sum += amount;
        }
    }

    pub(super) fn subtract(&mut self, namespace: NamespaceId, amount: u64) {
        if amount == 0 {
            return;
        }
        let total = self.each.get_mut(&namespace).expect("the amount was added before");
        *total -= amount;
        self.sum -= amount;
        if *total == 0 {
            self.each.remove(&namespace);
        }
    }

    /// The sum over all namespaces.
    pub(super) const fn sum(&self) -> u64 {
        self.sum
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (NamespaceId, u64)> {
        self.each.iter().map(|(namespace, total)| (*namespace, *total))
    }
}

impl FromIterator<(NamespaceId, u64)> for NamespaceTotals {
    fn from_iter<I: IntoIterator<Item = (NamespaceId, u64)>>(amounts: I) -> Self {
        let mut totals = Self::default();
        for (namespace, amount) in amounts {
            totals.add(namespace, amount);
        }
        totals
    }
}
