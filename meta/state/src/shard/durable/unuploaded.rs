//! The journal bytes of pages that await an upload. The catalog keeps them in step with its copies.
//!
//! A *put* here is one version of an object. The catalog calls [`Unuploaded::count_if_page`] to subtract a value before
//! it changes its copies, and again to add it afterwards.

use super::catalog::Value;
use crate::{
    ordered::Map,
    shard::{ValueKey, namespace_totals::NamespaceTotals},
};
use quarry_wire::{
    ids::{NamespaceId, NodeId},
    object::{Anchor, PageKey},
    version::Version,
};
use std::collections::BTreeMap;

/// Identifies the pages of one version of an object. Snapshots list sessions in the order of these fields.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(in crate::shard) struct PutId {
    pub(in crate::shard) namespace: NamespaceId,
    pub(in crate::shard) anchor: Anchor,
    pub(in crate::shard) version: Version,
}

impl PutId {
    /// The put that `page` belongs to.
    pub(in crate::shard) const fn of_page(namespace: NamespaceId, page: &PageKey) -> Self {
        Self { namespace, anchor: page.anchor, version: page.version }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(in crate::shard) struct Unuploaded {
    puts: Map<PutId, ()>,
    bytes: BTreeMap<NodeId, u64>,
    pub(in crate::shard) by_namespace: NamespaceTotals,
}

impl Unuploaded {
    pub(in crate::shard) fn puts(&self) -> impl Iterator<Item = &PutId> {
        self.puts.keys()
    }

    pub(in crate::shard) fn bytes_on(&self, node: NodeId) -> u64 {
        self.bytes.get(&node).copied().unwrap_or(0)
    }

    /// Starts or stops counting `put`, whose current pages are `pages`.
    pub(super) fn set<'a>(
        &mut self,
        put: PutId,
        counted: bool,
        pages: impl Iterator<Item = (&'a ValueKey, &'a Value)>,
    ) {
        if self.puts.contains_key(&put) == counted {
            return;
        }
        if counted {
            self.puts.insert(put, ())
        } else {
            self.puts.remove(&put)
        };
        for (key, page) in pages {
            self.count(key, page, counted);
        }
    }

    /// Adds or subtracts the copies of a value, if it is a page of a counted put.
    pub(super) fn count_if_page(&mut self, key: &ValueKey, value: &Value, add: bool) {
        let page = if self.puts.is_empty() { None } else { PageKey::parse(&key.key) };
        if page.is_some_and(|page| self.puts.contains_key(&PutId::of_page(key.namespace, &page))) {
            self.count(key, value, add);
        }
    }

    fn count(&mut self, key: &ValueKey, page: &Value, add: bool) {
        let bytes = u64::from(page.slot_size(&key.key).0);
        let all_copies = bytes * page.copies.len() as u64;
        if add {
            self.by_namespace.add(key.namespace, all_copies);
        } else {
            self.by_namespace.subtract(key.namespace, all_copies);
        }
        for copy in &page.copies {
            let total = self.bytes.entry(copy.node).or_default();
            *total = if add { *total + bytes } else { *total - bytes };
            if *total == 0 {
                self.bytes.remove(&copy.node);
            }
        }
    }
}
