//! Read-only queries, which a leader serves once its read index is applied. Issuing a lease needs no log entry.

use super::{
    BatchRef, Shard, ValueKey, ValueRef,
    writes::grants::{Row, Slab, Slot},
};
use crate::{
    directory::{Namespace, RegionState},
    map::MemoryUse,
};
use quarry_wire::{
    attestation::{Attestation, AttestationBatch, Descriptor, Placement},
    frame::FrameKind,
    grant::Grant,
    ids::{ExtentIndex, GrantId, Incarnation, LendNumber, NamespaceId, NodeId, Ordinal, RegionId, SlotIndex},
    key::Key,
    merkle::{self, Hash},
    page::Content,
    signed::Signed,
    units::{LogTime, Offset, SlotSize},
    version::Version,
};
use std::ops::Bound;

/// The current version of a key and where its copies are.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Resolved {
    /// Namespace of the key.
    pub namespace: NamespaceId,
    /// The key.
    pub key: Key,
    /// The current version.
    pub version: Version,
    /// The frame kind.
    pub kind: FrameKind,
    /// Bytes of payload.
    pub payload_bytes: u64,
    /// CRC-32C of the payload.
    pub payload_crc: u32,
    /// The copies in memory, in the order of the grant's holders. A value on disk or in journals may have none.
    pub copies: Vec<ResolvedCopy>,
}

/// The location of one copy and of its attestation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ResolvedCopy {
    /// The grant under which it was written.
    pub grant: GrantId,
    /// The lending of its extent.
    pub lend: LendNumber,
    /// The containing extent.
    pub extent: ExtentIndex,
    /// Slot index within the slab.
    pub slot: SlotIndex,
    /// The containing region.
    pub region: RegionId,
    /// The region's incarnation.
    pub incarnation: Incarnation,
    /// Where slot 0 of its slab begins in the region.
    pub base: Offset,
    /// Bytes per slot of its slab.
    pub slot_size: SlotSize,
    /// Where the frame begins in the region.
    pub offset: Offset,
    /// The batch that attests the copy; see [`Shard::batch`].
    pub batch: BatchRef,
    /// Leaf index within the batch.
    pub leaf: u32,
}

/// One entry of a key listing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Listed<'a> {
    /// The key.
    pub key: &'a Key,
    /// The current version.
    pub version: Version,
    /// Bytes of payload.
    pub payload_bytes: u64,
    /// CRC-32C of the payload.
    pub payload_crc: u32,
    /// Number of copies.
    pub copies: usize,
}

impl Resolved {
    /// Rebuilds the holder's attestation for `copy`.
    #[must_use]
    pub fn attestation(&self, copy: &ResolvedCopy) -> Attestation {
        Attestation {
            namespace: self.namespace,
            key: self.key.clone(),
            kind: self.kind,
            version: self.version,
            payload_bytes: self.payload_bytes,
            payload_crc: self.payload_crc,
            grant: copy.grant,
            lend: copy.lend,
            slot: copy.slot,
            region: copy.region,
            incarnation: copy.incarnation,
            placement: Placement::Resident(copy.offset),
        }
    }
}

/// A batch with its signature.
#[derive(Clone, Debug)]
pub struct SignedBatch<'a> {
    /// The leaves, in order.
    pub leaves: &'a [Hash],
    signed: Signed<AttestationBatch>,
}

impl SignedBatch<'_> {
    /// The statement and its signature.
    #[must_use]
    pub const fn signed(&self) -> &Signed<AttestationBatch> {
        &self.signed
    }
    /// The Merkle proof for `leaf`; `None` if it is out of range.
    #[must_use]
    pub fn path(&self, leaf: u32) -> Option<Vec<Hash>> {
        let leaf = leaf as usize;
        if leaf < self.leaves.len() { Some(merkle::path(self.leaves, leaf)) } else { None }
    }
}

impl Shard {
    /// The current version of `key`, if it has a value.
    #[must_use]
    pub fn version(&self, namespace: NamespaceId, key: &Key) -> Option<Version> {
        let key = ValueKey::new(namespace, key.clone());
        let Some(value) = self.values.get(&key) else {
            return self.outside_memory(&key).map(|(version, _)| version);
        };
        self.slabs.get(&value.grant())?.records.get(&value.slot).map(|record| record.version)
    }

    /// The current version of `key` and where its copies are.
    #[must_use]
    pub fn resolve(&self, namespace: NamespaceId, key: &Key) -> Option<Resolved> {
        let key = ValueKey::new(namespace, key.clone());
        if let Some(resident) = self.values.get(&key) {
            return self.resolved(*resident);
        }
        let (version, Content { kind, payload_bytes, payload_crc }) = self.outside_memory(&key)?;
        Some(Resolved { namespace, key: key.key, version, kind, payload_bytes, payload_crc, copies: Vec::new() })
    }

    /// Whether a node has the value of `key` in memory.
    #[must_use]
    pub fn is_resident(&self, namespace: NamespaceId, key: &Key) -> bool {
        self.values.get(&ValueKey::new(namespace, key.clone())).is_some()
    }

    /// The value of `key` in the journals or in the disk tier.
    fn outside_memory(&self, key: &ValueKey) -> Option<(Version, Content)> {
        let journaled = self.durable.catalog.get(key).map(|value| (value.version, value.content));
        journaled.or_else(|| self.on_disk(key).map(|entry| (entry.version, entry.content)))
    }

    /// The value in the given slot, with the locations of its copies.
    pub(super) fn resolved(&self, value: ValueRef) -> Option<Resolved> {
        let slot = value.slot;
        let Slab { grant, slots, records, .. } = &**self.slabs.get(&value.grant())?;
        let record = records.get(&slot)?;
        let copies =
            grant.holders.iter().zip(slots).filter_map(|(holder, slots)| match slots.get(slot.0 as usize)? {
                Slot::Committed { batch, leaf } | Slot::Pinned { batch, leaf } => Some(ResolvedCopy {
                    grant: grant.id,
                    lend: holder.lend,
                    extent: holder.extent,
                    slot,
                    region: holder.region,
                    incarnation: holder.incarnation,
                    base: holder.base,
                    slot_size: grant.slot_size,
                    offset: grant.offset(holder, slot)?,
                    batch: *batch,
                    leaf: *leaf,
                }),
                Slot::Granted | Slot::Gone => None,
            });
        Some(Resolved {
            namespace: grant.namespace,
            key: record.key.clone(),
            version: record.version,
            kind: record.kind,
            payload_bytes: record.payload_bytes,
            payload_crc: record.payload_crc,
            copies: copies.collect(),
        })
    }

    /// The batch with this ID.
    #[must_use]
    pub fn batch(&self, batch: BatchRef) -> Option<SignedBatch<'_>> {
        let held = self.batches.get(&batch)?;
        let leaves = u32::try_from(held.leaves.len()).ok()?;
        let statement = AttestationBatch { node: held.node, leaves, root: held.root };
        let signed = Signed { statement, generation: held.generation, serial: held.serial, signature: held.signature };
        Some(SignedBatch { leaves: &held.leaves, signed })
    }

    /// The descriptor of `copy`, including its Merkle proof.
    #[must_use]
    pub fn descriptor(&self, resolved: &Resolved, copy: &ResolvedCopy) -> Option<Descriptor> {
        let path = self.batch(copy.batch)?.path(copy.leaf)?;
        Some(Descriptor { attestation: resolved.attestation(copy), leaf: copy.leaf, path })
    }

    /// Whether `key` has a value.
    #[must_use]
    pub fn has(&self, namespace: NamespaceId, key: &Key) -> bool {
        let key = ValueKey::new(namespace, key.clone());
        self.values.contains_key(&key) || self.outside_memory(&key).is_some()
    }

    /// Lazily lists the keys of `namespace` that start with `prefix` and follow `after`, in order. This includes the
    /// values whose disk is unusable now, so that a caller who deletes by a listing misses none.
    pub fn list(&self, namespace: NamespaceId, prefix: &[u8], after: Option<&Key>) -> impl Iterator<Item = Listed<'_>> {
        // A prefix longer than any key matches nothing. An empty prefix starts at the lowest key.
        let least = if prefix.is_empty() { Key::new([0]) } else { Key::new(prefix) }.ok();
        let lower = match (least, after) {
            (Some(least), Some(after)) if *after >= least => {
                Some(Bound::Excluded(ValueKey::new(namespace, after.clone())))
            }
            (Some(least), _) => Some(Bound::Included(ValueKey::new(namespace, least))),
            (None, _) => None,
        };
        let matches = move |of: NamespaceId, key: &Key| of == namespace && key.as_bytes().starts_with(prefix);
        let (durable, cache) = if self.is_durable(namespace) { (lower, None) } else { (None, lower) };
        let durable = durable
            .into_iter()
            .flat_map(|lower| self.durable.catalog.values().range((lower, Bound::Unbounded)))
            .take_while(move |(found, _)| matches(found.namespace, &found.key))
            .map(|(ValueKey { key, .. }, value)| self.listed_durable(key, value));
        let on_disk = (cache.clone().into_iter())
            .flat_map(|lower| self.tier.entries.range((lower, Bound::Unbounded)))
            .take_while(move |(found, _)| matches(found.namespace, &found.key))
            .map(|(ValueKey { key, .. }, entry)| {
                let Content { payload_bytes, payload_crc, .. } = entry.content;
                Listed { key, version: entry.version, payload_bytes, payload_crc, copies: 0 }
            });
        let in_memory = cache
            .into_iter()
            .flat_map(|lower| self.values.iter_from(lower))
            .take_while(move |(of, key, _)| matches(*of, key))
            .filter_map(|(_, key, value)| {
                let slab = self.slabs.get(&value.grant())?;
                let record = slab.records.get(&value.slot)?;
                let resident = |slots: &&Row| matches!(slots.get(value.slot.0 as usize), Some(Slot::Committed { .. }));
                Some(Listed {
                    key,
                    version: record.version,
                    payload_bytes: record.payload_bytes,
                    payload_crc: record.payload_crc,
                    copies: slab.slots.iter().filter(resident).count(),
                })
            });
        merged(in_memory, on_disk).chain(durable)
    }

    /// How many keys have a value in memory or in journals. Scans the values in memory if the shard has durable ones.
    #[must_use]
    pub fn values(&self) -> usize {
        match self.durable.catalog.values().len() {
            0 => self.values.len(),
            durable => durable + self.values.iter().filter(|(namespace, ..)| !self.is_durable(*namespace)).count(),
        }
    }

    /// The namespace with this ID, as of the shard's feed position, unless it is deleted.
    #[must_use]
    pub fn namespace(&self, id: NamespaceId) -> Option<&Namespace> {
        if self.is_deleted(id) { None } else { self.namespaces.get(&id) }
    }

    /// The region with this ID, as of the shard's feed position.
    #[must_use]
    pub fn region(&self, region: RegionId) -> Option<&RegionState> {
        self.memory.regions.get(&region)
    }

    /// Whether `node` is excluded from new grants.
    #[must_use]
    pub fn is_drained(&self, node: NodeId) -> bool {
        self.memory.is_drained(node)
    }

    /// The live data nodes that an operator has drained.
    pub fn drained(&self) -> impl Iterator<Item = NodeId> {
        self.memory.drained()
    }

    /// Counts the current values with a copy on `node`, and those with their only copy there.
    #[must_use]
    pub fn copies_on(&self, node: NodeId) -> (u64, u64) {
        let durable = self.pages_on(node);
        let mut copies = durable.pages;
        let mut last = durable.last;
        for slab in self.slab_view().slabs_on([node]).filter(|slab| !self.is_durable(slab.grant.namespace)) {
            let Some(own) = slab.grant.holders.iter().position(|holder| holder.region.node == node) else { continue };
            let is_copy = |holder: usize, slot: usize| matches!(slab.slots[holder][slot], Slot::Committed { .. });
            for slot in (0..slab.slots[own].len()).filter(|slot| is_copy(own, *slot)) {
                let others = (0..slab.slots.len()).any(|holder| holder != own && is_copy(holder, slot));
                copies += 1;
                last += u64::from(!others);
            }
        }
        (copies, last)
    }

    /// When the slab was granted, if that counts as a use of it.
    #[must_use]
    pub fn first_use(&self, slab: Ordinal) -> LogTime {
        self.slabs.get(&slab).map_or(LogTime(0), |slab| slab.first_use())
    }

    /// The number of slabs, including those that hold only outcomes.
    #[must_use]
    pub const fn slab_count(&self) -> usize {
        self.slabs.len()
    }

    /// Whether the grant was made, and its slab has been removed since.
    #[must_use]
    pub fn has_removed(&self, grant: Ordinal) -> bool {
        grant.number <= self.sequence_last && !self.has_slab(grant)
    }

    /// Whether the grant's slab exists, even if it holds only outcomes.
    #[must_use]
    pub fn has_slab(&self, grant: Ordinal) -> bool {
        self.slabs.contains_key(&grant)
    }

    /// The grant of a slab, even if its outcomes are forgotten.
    #[must_use]
    pub fn grant_of(&self, slab: GrantId) -> Option<&Grant> {
        self.slabs.get(&slab.sequence).map(|slab| &slab.grant)
    }

    /// The slabs that have slots on `node`.
    pub fn slabs_of(&self, node: NodeId) -> impl Iterator<Item = Ordinal> {
        self.occupancy.slabs_on(node)
    }

    /// Calls `visit(region, start, bytes, use)` for every range of the held extents. Scans all slots.
    pub(crate) fn each_use(&self, visit: &mut impl FnMut(RegionId, u64, u64, MemoryUse)) {
        for (extent, held) in &self.memory.extents {
            held.free.iter().for_each(|(start, bytes)| visit(extent.region, start, bytes, MemoryUse::Free));
            held.quarantined
                .iter()
                .for_each(|(start, range)| visit(extent.region, *start, range.bytes, MemoryUse::Quarantined));
        }
        for slab in self.slabs.values() {
            let bytes = u64::from(slab.grant.slot_size.0);
            for (holder, slots) in slab.grant.holders.iter().zip(&slab.slots) {
                for (start, slot) in (0u64..).map(|slot| holder.base.0 + slot * bytes).zip(slots) {
                    match slot {
                        Slot::Granted => visit(holder.region, start, bytes, MemoryUse::Granted),
                        Slot::Committed { .. } => visit(holder.region, start, bytes, MemoryUse::Committed),
                        Slot::Pinned { .. } => visit(holder.region, start, bytes, MemoryUse::Pinned),
                        Slot::Gone => {}
                    }
                }
            }
        }
    }
}

/// Merges two ordered listings. A key that is in both is taken from the first.
fn merged<'a>(
    first: impl Iterator<Item = Listed<'a>>,
    second: impl Iterator<Item = Listed<'a>>,
) -> impl Iterator<Item = Listed<'a>> {
    let mut first = first.peekable();
    let mut second = second.peekable();
    std::iter::from_fn(move || {
        let Some(key) = first.peek().map(|listed| listed.key) else { return second.next() };
        second.next_if(|listed| listed.key == key);
        second.next_if(|listed| listed.key < key).or_else(|| first.next())
    })
}
