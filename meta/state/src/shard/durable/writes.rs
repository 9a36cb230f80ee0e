//! Commits of durable values. Under a durable write grant, an attestation also states that the page is synced.
//!
//! A bulk grant's values are only journaled, so its slots never become copies in memory. A slot is *settled* at a
//! holder once it awaits no attestation from it. The slots stay granted until a holder's whole slab is settled, and are
//! then freed without quarantine. Freeing them one by one would let the next grant fence a writer that is still busy.

use super::{Terms, catalog::Value, view::JournalView};
use crate::{
    cow_arc::CowArc,
    shard::{
        CommitEntry, Shard, ValueKey,
        writes::grants::{Slot, SlotRelease},
    },
};
use quarry_wire::{
    grant::Grant,
    ids::{NodeId, Ordinal, SlotIndex},
    page::{Content, PageName},
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// An open or sealed write grant of a durable namespace.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(in crate::shard) struct OpenWrite {
    terms: Terms,
    /// For each holder of a bulk grant, the slots that await no attestation any more.
    pub(super) settled: Vec<BTreeSet<SlotIndex>>,
}

impl CommitEntry {
    pub(in crate::shard) const fn content(&self) -> Content {
        Content { kind: self.kind, payload_bytes: self.payload_bytes, payload_crc: self.payload_crc }
    }

    fn page_name(&self, grant: &Grant) -> PageName {
        let Self { ref key, version, slot, .. } = *self;
        PageName { namespace: grant.namespace, key: key.clone(), version, number: 0, grant: grant.id, slot }
    }
}

impl JournalView<'_> {
    /// Implements [`Shard::awaits_attestation`].
    fn awaits_attestation(&self, id: Ordinal, holder: usize, slot: SlotIndex) -> bool {
        self.slabs[&id].slot(holder, slot) == Some(Slot::Granted)
            && self.durable.writes.get(&id).is_none_or(|write| !write.settled[holder].contains(&slot))
    }

    /// The position of `node` among the holders of the page's grant, if the grant awaits its attestation of the page.
    pub(super) fn awaited_holder(&self, node: NodeId, name: &PageName) -> Option<usize> {
        let id = name.grant.sequence;
        if name.grant.shard != self.id || !self.durable.writes.contains_key(&id) {
            return None;
        }
        let holder = self.slabs[&id].grant.holders.iter().position(|holder| holder.region.node == node)?;
        self.awaits_attestation(id, holder, name.slot).then_some(holder)
    }
}

impl Shard {
    pub(in crate::shard) fn open_write(&mut self, grant: &Grant, terms: Terms) {
        let settled = vec![BTreeSet::new(); grant.holders.len()];
        self.durable.writes.insert(grant.id.sequence, CowArc::new(OpenWrite { terms, settled }));
    }

    /// The number of write grants that can still commit a page to `node`.
    #[must_use]
    pub fn open_writes_on(&self, node: NodeId) -> u64 {
        let awaits_node = |id: &&Ordinal| {
            let slab = &self.slabs[*id];
            let mut rows = slab.grant.holders.iter().zip(&slab.slots);
            rows.any(|(holder, slots)| holder.region.node == node && slots.contains(&Slot::Granted))
        };
        self.durable.writes.keys().filter(awaits_node).count() as u64
    }

    /// The terms of an open durable write grant.
    pub(in crate::shard) fn write_terms(&self, id: Ordinal) -> Option<Terms> {
        self.durable.writes.get(&id).map(|write| write.terms)
    }

    pub(in crate::shard) fn is_bulk(&self, id: Ordinal) -> bool {
        self.durable.writes.get(&id).is_some_and(|write| write.terms.bulk)
    }

    /// Whether an attestation of this slot by this holder still counts.
    pub(in crate::shard) fn awaits_attestation(&self, id: Ordinal, holder: usize, slot: SlotIndex) -> bool {
        self.journal_view().awaits_attestation(id, holder, slot)
    }

    /// Makes an applied entry the current value of its key, if its grant is a durable write.
    pub(in crate::shard) fn commit_pages(
        &mut self,
        id: Ordinal,
        entry: &CommitEntry,
        holders: impl Iterator<Item = usize> + Clone,
    ) {
        let Some(terms) = self.write_terms(id) else { return };
        let name = entry.page_name(&self.slabs[&id].grant);
        let key = ValueKey::new(name.namespace, entry.key.clone());
        self.remove_value(&key);
        // A put that is retried across a restore has left its first pages as orphans. If the restore repeated a
        // generation, an orphan can have the same name as a new page. Unlist it first, or discarding the orphans would
        // order the holder to forget the new page.
        for holder in holders.clone() {
            self.unlist_orphan(self.node_of(id, holder), &name);
        }
        self.discard_orphan(&(&name).into());
        let copies = holders.clone().map(|holder| self.confirmed_copy(self.node_of(id, holder), &name)).collect();
        let value = Value {
            version: entry.version,
            content: entry.content(),
            generation: self.generation,
            wanted: terms.applied_to(self.namespaces[&name.namespace].policy).copies,
            hold_end: terms.hold.map(|hold| self.now.after(hold)),
            copies,
        };
        self.durable.catalog.insert(key, value);
        self.history.record_change();
        self.settle_bulk_slot(id, entry.slot, holders);
    }

    /// Lists late copies of an entry, if its grant is a durable write and its version is still current.
    pub(in crate::shard) fn join_pages(
        &mut self,
        id: Ordinal,
        entry: &CommitEntry,
        holders: impl Iterator<Item = usize> + Clone,
    ) {
        if !self.durable.writes.contains_key(&id) {
            return;
        }
        let name = entry.page_name(&self.slabs[&id].grant);
        for holder in holders.clone() {
            let node = self.node_of(id, holder);
            if self.value_of(&name).is_some_and(|it| it.content == entry.content() && it.copy_on(node).is_none()) {
                self.list_page(node, &name);
            }
        }
        self.settle_bulk_slot(id, entry.slot, holders);
    }

    /// Makes the page's grant ignore any later attestation of it by `node`.
    pub(super) fn stop_awaiting(&mut self, node: NodeId, name: &PageName) {
        let Some(holder) = self.journal_view().awaited_holder(node, name) else { return };
        let id = name.grant.sequence;
        if self.is_bulk(id) {
            self.settle_bulk_slot(id, name.slot, [holder]);
        } else {
            let until = self.quarantine_until(&self.slabs[&id]);
            self.release_slot(id, holder, name.slot, SlotRelease::Quarantine(until));
        }
        self.close_if_done(id);
    }

    pub(in crate::shard) fn settle_bulk_slot(
        &mut self,
        id: Ordinal,
        slot: SlotIndex,
        holders: impl IntoIterator<Item = usize>,
    ) {
        let Some(write) = self.durable.writes.get_mut(&id).filter(|write| write.terms.bulk) else { return };
        for holder in holders {
            write.settled[holder].insert(slot);
        }
    }

    /// Frees a bulk slab at each holder that has settled every slot below the fill level.
    pub(in crate::shard) fn free_settled_slabs(&mut self, id: Ordinal) {
        let Some(write) = self.durable.writes.get(&id).filter(|write| write.terms.bulk) else { return };
        let fill = self.slabs[&id].fill.0;
        let is_settled = |slots: &BTreeSet<SlotIndex>| {
            slots.len() >= fill as usize && slots.range(..SlotIndex(fill)).count() == fill as usize
        };
        let holders: Vec<usize> = (0..write.settled.len()).filter(|it| is_settled(&write.settled[*it])).collect();
        for holder in holders {
            self.release_granted(id, holder, SlotRelease::Free);
        }
    }

    /// Whether the holder has an order to forget the entry's page, in which case its attestation does not count. An
    /// awaited page has such an order only if its name was offered before the grant existed, for example after a
    /// repeated restore.
    pub(in crate::shard) fn has_forget_order(&self, id: Ordinal, holder: usize, entry: &CommitEntry) -> bool {
        self.durable.writes.contains_key(&id)
            && self.is_ordered(self.node_of(id, holder), &entry.page_name(&self.slabs[&id].grant))
    }

    fn node_of(&self, id: Ordinal, holder: usize) -> NodeId {
        self.slabs[&id].grant.holders[holder].region.node
    }
}
