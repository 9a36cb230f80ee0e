//! The durable values of a shard. Every change passes through this module, which keeps the totals in step.

use super::unuploaded::{PutId, Unuploaded};
use crate::{
    ordered::{Map, Set},
    shard::{
        ValueKey,
        metadata::{Ledger, sizes},
        namespace_totals::NamespaceTotals,
    },
};
use quarry_wire::{
    frame,
    ids::{Generation, GrantId, NamespaceId, NodeId, SlotIndex},
    key::Key,
    limits::KEY_BYTES_MAX,
    object::PageKey,
    page::{Content, Page, PageName, RECORD_OVERHEAD_BYTES},
    units::{LogTime, SlotSize},
    version::Version,
};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    ops::{Bound, RangeInclusive},
};

pub(super) fn key_of(name: &PageName) -> ValueKey {
    ValueKey::new(name.namespace, name.key.clone())
}

/// The most journal space that one copy of a value takes.
pub(super) fn record_bytes(key: &ValueKey, value: &Value) -> u64 {
    value.content.payload_bytes + key.key.as_bytes().len() as u64 + (RECORD_OVERHEAD_BYTES - KEY_BYTES_MAX as u64)
}

/// The keys that the pages of `put` can have.
fn page_keys(PutId { namespace, anchor, version }: PutId) -> RangeInclusive<ValueKey> {
    let key = |number| ValueKey::new(namespace, PageKey { anchor, version, number }.to_key());
    key(0)..=key(u32::MAX)
}

/// The current version of a durable key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(in crate::shard) struct Value {
    pub(in crate::shard) version: Version,
    pub(in crate::shard) content: Content,
    /// The generation in which the value was written.
    pub(super) generation: Generation,
    /// The number of copies that repair maintains.
    pub(in crate::shard) wanted: u8,
    pub(super) hold_end: Option<LogTime>,
    /// At most one per node, ordered by node. A dead node's copy stays listed, because the node may return with it.
    pub(super) copies: Vec<ListedCopy>,
}

/// A page of a value in one node's journal.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct ListedCopy {
    pub(super) node: NodeId,
    pub(super) grant: GrantId,
    pub(super) slot: SlotIndex,
    /// The holder's round in which it last attested or offered the page (see `holders`).
    pub(super) round: u32,
}

impl ListedCopy {
    pub(super) fn is(&self, node: NodeId, name: &PageName) -> bool {
        (self.node, self.grant, self.slot) == (node, name.grant, name.slot)
    }
}

impl Value {
    pub(in crate::shard) const fn is_lost(&self) -> bool {
        self.copies.is_empty()
    }

    pub(super) fn copy_on(&self, node: NodeId) -> Option<&ListedCopy> {
        self.copies.iter().find(|copy| copy.node == node)
    }

    pub(super) fn page(&self, ValueKey { namespace, key }: &ValueKey, copy: &ListedCopy) -> Page {
        let ListedCopy { grant, slot, .. } = *copy;
        let name = PageName { namespace: *namespace, key: key.clone(), version: self.version, number: 0, grant, slot };
        Page { name, content: self.content }
    }

    /// The smallest slot that holds the value.
    pub(super) fn slot_size(&self, key: &Key) -> SlotSize {
        frame::slot_size(key.as_bytes().len(), self.content.payload_bytes).unwrap_or(SlotSize(u32::MAX))
    }

    pub(super) fn spread(&self) -> Spread {
        Spread { wanted: self.wanted, copies: self.copies.iter().map(|copy| (copy.node, copy.round)).collect() }
    }

    pub(in crate::shard) fn quota_bytes(&self, key: &Key) -> u64 {
        u64::from(self.slot_size(key).0) * u64::from(self.wanted)
    }
}

/// The holders of a value and their rounds. Values with the same spread have the same availability, so counting them
/// by spread gives a shard's health without a scan.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Spread {
    pub(super) wanted: u8,
    pub(super) copies: Vec<(NodeId, u32)>,
}

/// The values by key. Snapshots omit the totals.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(from = "Map<ValueKey, Value>", into = "Map<ValueKey, Value>")]
pub(in crate::shard) struct Catalog {
    values: Map<ValueKey, Value>,
    spreads: Map<Spread, u64>,
    /// Bytes per namespace, counting every wanted copy.
    stored: BTreeMap<NamespaceId, u64>,
    listed: ListedBytes,
    hold_ends: Set<(LogTime, ValueKey)>,
    /// The values without a copy.
    lost: Set<ValueKey>,
    pub(in crate::shard) unuploaded: Unuploaded,
    pub(in crate::shard) ledger: Ledger,
}

impl Catalog {
    pub(in crate::shard) const fn values(&self) -> &Map<ValueKey, Value> {
        &self.values
    }

    pub(in crate::shard) fn get(&self, key: &ValueKey) -> Option<&Value> {
        self.values.get(key)
    }

    /// The number of values with each spread.
    pub(super) fn spreads(&self) -> impl Iterator<Item = (&Spread, u64)> {
        self.spreads.iter().map(|(spread, count)| (spread, *count))
    }

    pub(in crate::shard) fn stored_bytes(&self, namespace: NamespaceId) -> u64 {
        self.stored.get(&namespace).copied().unwrap_or(0)
    }

    pub(super) fn bytes_on(&self, node: NodeId) -> u64 {
        self.listed.by_node.get(&node).copied().unwrap_or(0)
    }

    pub(in crate::shard) const fn journal_bytes(&self) -> &NamespaceTotals {
        &self.listed.by_namespace
    }

    pub(in crate::shard) fn next_hold_end(&self) -> Option<&(LogTime, ValueKey)> {
        self.hold_ends.first()
    }

    /// The pages of an object, in order.
    pub(in crate::shard) fn pages_of(&self, put: PutId) -> impl Iterator<Item = (&ValueKey, &Value)> {
        self.values.range(page_keys(put))
    }

    /// Like [`Self::pages_of`], for the pages with these numbers.
    pub(in crate::shard) fn pages_in(
        &self,
        PutId { namespace, anchor, version }: PutId,
        numbers: std::ops::Range<u32>,
    ) -> impl Iterator<Item = (&ValueKey, &Value)> {
        let key = |number| ValueKey::new(namespace, PageKey { anchor, version, number }.to_key());
        self.values.range(key(numbers.start)..key(numbers.end))
    }

    /// The first key of `namespace` above `after` whose value has no copy.
    pub(in crate::shard) fn next_lost(&self, namespace: NamespaceId, after: Key) -> Option<&Key> {
        let next = self.lost.range((Bound::Excluded(ValueKey::new(namespace, after)), Bound::Unbounded)).next()?;
        (next.namespace == namespace).then_some(&next.key)
    }

    /// Sets whether the present and future pages of an object await an upload.
    pub(in crate::shard) fn set_unuploaded(&mut self, put: PutId, counted: bool) {
        self.unuploaded.set(put, counted, self.values.range(page_keys(put)));
    }

    pub(super) fn insert(&mut self, key: ValueKey, mut value: Value) {
        tidy(&mut value.copies);
        self.count(&key, &value);
        assert!(self.values.insert(key, value).is_none(), "the previous value's pages are released first");
    }

    pub(super) fn remove(&mut self, key: &ValueKey) -> Option<Value> {
        let value = self.values.remove(key)?;
        self.uncount_spread(&value.spread());
        self.ledger.subtract(key.namespace, sizes::durable_value(key.key.as_bytes().len(), value.wanted));
        self.unuploaded.count_if_page(key, &value, false);
        self.listed.subtract(key, &value);
        if value.is_lost() {
            self.lost.remove(key);
        }
        let stored = self.stored.get_mut(&key.namespace).expect("the value was counted");
        *stored -= value.quota_bytes(&key.key);
        if *stored == 0 {
            self.stored.remove(&key.namespace);
        }
        if let Some(end) = value.hold_end {
            self.hold_ends.remove(&(end, key.clone()));
        }
        Some(value)
    }

    /// Replaces or removes the copy that an existing value has on `node`.
    pub(super) fn set_copy(&mut self, key: &ValueKey, node: NodeId, copy: Option<ListedCopy>) {
        let value = self.values.get_mut(key).expect("the caller looked up the value");
        let before = value.spread();
        self.unuploaded.count_if_page(key, value, false);
        self.listed.subtract(key, value);
        value.copies.retain(|listed| listed.node != node);
        value.copies.extend(copy);
        tidy(&mut value.copies);
        self.listed.add(key, value);
        self.unuploaded.count_if_page(key, value, true);
        if value.is_lost() {
            self.lost.insert(key.clone());
        } else if before.copies.is_empty() {
            self.lost.remove(key);
        }
        *self.spreads.or_default(value.spread()) += 1;
        self.uncount_spread(&before);
    }

    /// Removes the copies on `node` from before `round`. Scans all values if there are any such copies.
    pub(super) fn unlist_before(&mut self, node: NodeId, round: u32) {
        if !self
            .spreads
            .keys()
            .flat_map(|spread| &spread.copies)
            .any(|&(holder, vouched_in)| holder == node && vouched_in < round)
        {
            return;
        }
        let stale = self.values.iter().filter(|(_, value)| value.copy_on(node).is_some_and(|copy| copy.round < round));
        let keys: Vec<ValueKey> = stale.map(|(key, _)| key.clone()).collect();
        for key in keys {
            self.set_copy(&key, node, None);
        }
    }

    fn count(&mut self, key: &ValueKey, value: &Value) {
        self.ledger.add(key.namespace, sizes::durable_value(key.key.as_bytes().len(), value.wanted));
        *self.spreads.or_default(value.spread()) += 1;
        *self.stored.entry(key.namespace).or_default() += value.quota_bytes(&key.key);
        self.listed.add(key, value);
        self.hold_ends.extend(value.hold_end.map(|end| (end, key.clone())));
        if value.is_lost() {
            self.lost.insert(key.clone());
        }
        self.unuploaded.count_if_page(key, value, true);
    }

    fn uncount_spread(&mut self, spread: &Spread) {
        let count = self.spreads.get_mut(spread).expect("the value was counted");
        *count -= 1;
        if *count == 0 {
            self.spreads.remove(spread);
        }
    }
}

/// The [`record_bytes`] of the listed copies.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct ListedBytes {
    by_node: BTreeMap<NodeId, u64>,
    by_namespace: NamespaceTotals,
}

impl ListedBytes {
    fn add(&mut self, key: &ValueKey, value: &Value) {
        for copy in &value.copies {
            self.by_namespace.add(key.namespace, record_bytes(key, value));
            *self.by_node.entry(copy.node).or_default() += record_bytes(key, value);
        }
    }

    fn subtract(&mut self, key: &ValueKey, value: &Value) {
        for copy in &value.copies {
            self.by_namespace.subtract(key.namespace, record_bytes(key, value));
            let total = self.by_node.get_mut(&copy.node).expect("the copy was counted");
            *total -= record_bytes(key, value);
            if *total == 0 {
                self.by_node.remove(&copy.node);
            }
        }
    }
}

fn tidy(copies: &mut Vec<ListedCopy>) {
    copies.sort_by_key(|copy| copy.node);
    copies.shrink_to_fit();
}

impl From<Map<ValueKey, Value>> for Catalog {
    fn from(values: Map<ValueKey, Value>) -> Self {
        let mut totals = Self::default();
        for (key, value) in &values {
            totals.count(key, value);
        }
        Self { values, ..totals }
    }
}

impl From<Catalog> for Map<ValueKey, Value> {
    fn from(catalog: Catalog) -> Self {
        catalog.values
    }
}
