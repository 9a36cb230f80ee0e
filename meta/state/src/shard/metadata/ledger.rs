//! [`Ledger`]: the bytes of metadata in one table, by namespace and in total.

use quarry_wire::ids::NamespaceId;
use std::{collections::BTreeMap, iter::Sum, ops::Add};

/// Bytes of metadata, by what frees them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Usage {
    /// Durable values, objects and sessions, which only their owner ends.
    pub durable: u64,
    /// Copies in memory and in the disk tier, which eviction frees, and the room that open grants reserve for them.
    pub cached: u64,
    /// What is kept only to answer retries, until it expires.
    pub outcomes: u64,
    /// Pins, until their release.
    pub pins: u64,
}

impl Usage {
    pub(in crate::shard) fn durable(durable: u64) -> Self {
        Self { durable, ..Self::default() }
    }

    pub(in crate::shard) fn cached(cached: u64) -> Self {
        Self { cached, ..Self::default() }
    }

    pub(in crate::shard) fn outcomes(outcomes: u64) -> Self {
        Self { outcomes, ..Self::default() }
    }

    /// The bytes of all kinds.
    #[must_use]
    pub const fn bytes(self) -> u64 {
        self.durable + self.cached + self.outcomes + self.pins
    }

    /// Wraps, because a damaged snapshot is counted before it is checked.
    const fn replace(&mut self, old: Self, new: Self) {
        self.durable = self.durable.wrapping_add(new.durable).wrapping_sub(old.durable);
        self.cached = self.cached.wrapping_add(new.cached).wrapping_sub(old.cached);
        self.outcomes = self.outcomes.wrapping_add(new.outcomes).wrapping_sub(old.outcomes);
        self.pins = self.pins.wrapping_add(new.pins).wrapping_sub(old.pins);
    }
}

impl Add for Usage {
    type Output = Self;

    fn add(mut self, other: Self) -> Self {
        self.replace(Self::default(), other);
        self
    }
}

impl Sum for Usage {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        parts.fold(Self::default(), Add::add)
    }
}

/// See the [module](self). Snapshots omit it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(in crate::shard) struct Ledger {
    /// A namespace without bytes has no entry.
    namespaces: BTreeMap<NamespaceId, Usage>,
    total: Usage,
}

impl Ledger {
    pub(in crate::shard) fn add(&mut self, namespace: NamespaceId, usage: Usage) {
        self.replace(namespace, Usage::default(), usage);
    }

    pub(in crate::shard) fn subtract(&mut self, namespace: NamespaceId, usage: Usage) {
        self.replace(namespace, usage, Usage::default());
    }

    pub(in crate::shard) fn replace(&mut self, namespace: NamespaceId, old: Usage, new: Usage) {
        if old == new {
            return;
        }
        self.total.replace(old, new);
        let own = self.namespaces.entry(namespace).or_default();
        own.replace(old, new);
        if *own == Usage::default() {
            self.namespaces.remove(&namespace);
        }
    }

    pub(in crate::shard) fn of(&self, namespace: NamespaceId) -> Usage {
        self.namespaces.get(&namespace).copied().unwrap_or_default()
    }

    pub(super) const fn total(&self) -> Usage {
        self.total
    }

    pub(super) fn namespaces(&self) -> impl Iterator<Item = NamespaceId> {
        self.namespaces.keys().copied()
    }
}

impl FromIterator<(NamespaceId, Usage)> for Ledger {
    fn from_iter<I: IntoIterator<Item = (NamespaceId, Usage)>>(records: I) -> Self {
        let mut ledger = Self::default();
        for (namespace, usage) in records {
            ledger.add(namespace, usage);
        }
        ledger
    }
}
