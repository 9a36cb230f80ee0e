//! Orphans: pages from before a restore that the restored shard does not know.
//!
//! They may be acknowledged values that were written after the backup, or puts that never committed. The shard cannot
//! tell which, so it keeps them until an administrator decides.
//!
//! A grant's ID does not prove that this shard issued it: restoring one backup twice repeats a generation and its grant
//! IDs. A restored shard therefore forgets an uncommitted page only if it issued the grant after the node's first
//! inventory in this generation. That inventory has listed every older page with such an ID as an orphan.

use super::{
    OrphanDecision, OrphanRefusal, VersionId,
    catalog::{ListedCopy, Value},
};
use crate::shard::{Shard, ValueKey};
use quarry_wire::{
    ids::{GrantId, NodeId},
    page::{Content, Page, PageName},
};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, ops::Bound};

/// One node's page of an orphaned version.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct OrphanPage {
    pub(super) copy: ListedCopy,
    content: Content,
}

impl OrphanPage {
    pub(super) fn name(&self, id: &VersionId) -> PageName {
        let VersionId { namespace, ref key, version } = *id;
        PageName { namespace, key: key.clone(), version, number: 0, grant: self.copy.grant, slot: self.copy.slot }
    }
}

/// An orphaned version and its holders.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Orphan {
    /// The version.
    pub id: VersionId,
    /// Bytes of payload.
    pub payload_bytes: u64,
    /// The nodes that hold it.
    pub nodes: BTreeSet<NodeId>,
    /// Its pages, each with its holder.
    pub pages: Vec<(NodeId, Page)>,
}

impl Shard {
    /// The orphans that follow `after`, in order.
    pub fn orphans(&self, after: Option<VersionId>) -> impl Iterator<Item = Orphan> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.durable.orphans.range((start, Bound::Unbounded)).map(|(id, pages)| Orphan {
            id: id.clone(),
            payload_bytes: pages[0].content.payload_bytes,
            nodes: pages.iter().map(|page| page.copy.node).collect(),
            pages: pages.iter().map(|it| (it.copy.node, Page { name: it.name(id), content: it.content })).collect(),
        })
    }

    /// Whether this version is an orphan.
    #[must_use]
    pub fn has_orphan(&self, id: &VersionId) -> bool {
        self.durable.orphans.contains_key(id)
    }

    /// Whether the shard lacks the history to judge a page of a version that is not current.
    pub(super) fn is_orphan(&self, node: NodeId, name: &PageName) -> bool {
        let id = VersionId::from(name);
        self.has_lost_history()
            || self.durable.orphans.contains_key(&id)
            || !self.is_own_grant(node, name.grant) && !self.durable.removed.contains_key(&id)
    }

    /// Whether the pages that `node` holds under `grant`, except listed orphans, belong to this shard's history.
    fn is_own_grant(&self, node: NodeId, GrantId { shard, sequence }: GrantId) -> bool {
        let is_issued =
            shard == self.id && sequence.generation == self.generation && sequence.number <= self.sequence_last;
        is_issued
            && !self.may_have_skipped(sequence.number)
            && (!self.is_restored()
                || self.has_inventory_of(node) && self.durable.holders[&node].own_grants_from <= sequence)
    }

    /// Whether the page is older than this shard, which was bootstrapped over existing journals. The node's first
    /// inventory offers all such pages. Writer IDs are random, so they tell the shard's own grants from reused IDs.
    pub(super) fn predates_bootstrap(&self, node: NodeId, name: &PageName) -> bool {
        let is_granted = self.grant(name.grant).is_some_and(|it| it.grant.writer == name.version.writer);
        !self.is_restored() && !self.has_inventory_of(node) && !is_granted
    }

    /// Whether `node` may hold values from after the backup that the restored shard has not seen yet.
    #[must_use]
    pub fn may_have_unseen_orphans(&self, node: NodeId) -> bool {
        self.durable.enabled && self.is_restored() && !self.has_inventory_of(node)
    }

    pub(super) fn is_restored(&self) -> bool {
        self.generation != self.settings.generation
    }

    /// Whether `node` has finished an inventory in this generation.
    pub(super) fn has_inventory_of(&self, node: NodeId) -> bool {
        self.durable.holders.get(&node).is_some_and(|holder| holder.own_grants_from.generation == self.generation)
    }

    /// Records the end of an inventory, if it is the node's first in this generation.
    pub(super) fn begin_own_grants(&mut self, node: NodeId) {
        let next = self.next_grant().sequence;
        let holder = self.holder_mut(node);
        if holder.own_grants_from.generation != next.generation {
            holder.own_grants_from = next;
        }
    }

    pub(super) fn is_listed_orphan(&self, node: NodeId, name: &PageName) -> bool {
        let pages = self.durable.orphans.get(&VersionId::from(name));
        pages.is_some_and(|pages| pages.iter().any(|page| page.copy.is(node, name)))
    }

    pub(super) fn list_orphan(&mut self, node: NodeId, page: &Page) {
        if !self.is_listed_orphan(node, &page.name) {
            self.doubt_name(node, page.name.namespace);
        }
        self.unlist_orphan(node, &page.name);
        let copy = self.confirmed_copy(node, &page.name);
        self.durable.orphans.or_default((&page.name).into()).push(OrphanPage { copy, content: page.content });
    }

    pub(super) fn unlist_orphan(&mut self, node: NodeId, name: &PageName) {
        self.unlist_orphan_pages(&name.into(), |copy| copy.is(node, name));
    }

    pub(super) fn unlist_orphans_before(&mut self, node: NodeId, round: u32) {
        let is_stale = |copy: &ListedCopy| copy.node == node && copy.round < round;
        let stale = self.durable.orphans.iter().filter(|(_, pages)| pages.iter().any(|page| is_stale(&page.copy)));
        let versions: Vec<VersionId> = stale.map(|(id, _)| id.clone()).collect();
        for id in versions {
            self.unlist_orphan_pages(&id, is_stale);
        }
    }

    fn unlist_orphan_pages(&mut self, id: &VersionId, is_gone: impl Fn(&ListedCopy) -> bool) {
        let Some(pages) = self.durable.orphans.get_mut(id) else { return };
        pages.retain(|page| !is_gone(&page.copy));
        if pages.is_empty() {
            self.durable.orphans.remove(id);
        }
    }

    pub(super) fn decide_orphan(&mut self, id: &VersionId, decision: OrphanDecision) -> Result<(), OrphanRefusal> {
        match decision {
            OrphanDecision::Adopt => self.adopt(id),
            OrphanDecision::Discard => {
                self.discard_orphan(id);
                Ok(())
            }
        }
    }

    pub(super) fn discard_orphan(&mut self, id: &VersionId) {
        let Some(pages) = self.durable.orphans.remove(id) else { return };
        for page in pages {
            self.order_forget(page.copy.node, page.name(id));
        }
        self.remember_removed(id.clone());
    }

    /// Makes an orphan the current value of its key, and has its holders forget any surplus pages.
    fn adopt(&mut self, id: &VersionId) -> Result<(), OrphanRefusal> {
        if !self.is_durable(id.namespace) || self.is_deleted(id.namespace) {
            return Err(OrphanRefusal::UnknownNamespace { namespace: id.namespace });
        }
        match self.version(id.namespace, &id.key) {
            Some(current) if current == id.version => return Ok(()),
            _ if self.holds_objects(id.namespace) => return Err(OrphanRefusal::ObjectPage),
            Some(current) if current > id.version => return Err(OrphanRefusal::Superseded { current }),
            Some(_) | None => {}
        }
        let mut pages = self.durable.orphans.remove(id).ok_or(OrphanRefusal::Unknown)?;
        // If a node has several pages, the value keeps the one that the node vouched for last.
        pages.sort_by_key(|page| std::cmp::Reverse(page.copy.round));
        let mut value = Value {
            version: id.version,
            content: pages[0].content,
            generation: pages[0].copy.grant.sequence.generation,
            wanted: self.namespaces[&id.namespace].policy.copies,
            hold_end: None,
            copies: Vec::new(),
        };
        for page in pages {
            if page.content == value.content && value.copy_on(page.copy.node).is_none() {
                value.copies.push(page.copy);
            } else {
                self.order_forget(page.copy.node, page.name(id));
            }
        }
        let key = ValueKey::new(id.namespace, id.key.clone());
        self.remove_value(&key);
        self.durable.catalog.insert(key, value);
        self.history.record_change();
        Ok(())
    }

    /// Keeps further pages of this version from becoming orphans, until all nodes have finished their inventories.
    pub(super) fn remember_removed(&mut self, id: VersionId) {
        self.durable.removed.insert(id, ());
        self.forget_removed_if_all_recovered();
    }

    pub(super) fn forget_removed_if_all_recovered(&mut self) {
        if self.are_all_recovered() {
            self.durable.removed.clear();
        }
    }

    pub(super) fn are_all_recovered(&self) -> bool {
        // The regions of a forgotten node have length zero.
        self.memory.regions.values().all(|it| it.bytes == 0 || self.is_recovered(it.region.node))
    }
}
