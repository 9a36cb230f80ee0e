//! Plans spills: which frames of a slab one of its holders should write to its disk.
//!
//! The leader's backlog (`backlog.rs`) calls this to queue a slab, and again to fill a job. Planning changes no state.
//!
//! A value needs one copy on disk, at any of its holders. The ring overwrites that copy in time, so a value that is
//! still in memory may be written again. [`Writing`] tells the two cases apart, because the backlog bounds the wear of
//! a drive: each byte of a first write earns the credit for one byte of a rewrite.

use super::{Place, Tier};
use crate::{
    cow_arc::CowArc,
    directory::Namespace,
    ordered::Map,
    shard::{
        Shard, ValueKey,
        memory::holdings::Memory,
        policies::Policies,
        writes::{
            grants::{Slab, Slot},
            records::Record,
        },
    },
};
use quarry_wire::{
    frame::{FrameHeader, header_bytes},
    grant::{Class, Purpose},
    ids::{GrantId, NamespaceId, NodeId, Ordinal, RegionIndex, SlotIndex},
    units::{LogTime, Offset},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
};

/// A disk that takes writes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SpillTarget {
    /// A value in memory may be written again if its copy lies before this position, where it will soon be overwritten.
    pub stale_before: u64,
    /// The largest frame that the disk takes.
    pub frame_bytes_max: u64,
    /// The names of the namespaces that must not go to this disk.
    pub memory_only: BTreeSet<String>,
    /// Whether the node is shutting down, and waits for its values to be saved to this disk.
    pub is_stopping: bool,
    /// The namespaces that have used up their share of the write limit.
    pub exhausted: BTreeSet<NamespaceId>,
}

impl SpillTarget {
    pub(super) fn takes(&self, namespace: &Namespace) -> bool {
        !self.memory_only.contains(&namespace.name) && !self.exhausted.contains(&namespace.id)
    }
}

/// Why a value is written to a disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Writing {
    /// The value is new, or its copy was on a disk that is gone or whose node is draining. This write earns credit.
    First,
    /// The ring has overwritten the value's copy, or soon will. This write spends credit.
    Again,
}

/// The disks that take writes, by node.
pub type SpillTargets = BTreeMap<NodeId, SpillTarget>;

/// A slab that has values without a fresh copy on disk, or may still get some.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Unspilled {
    /// The slab.
    pub grant: GrantId,
    /// The holder that should write it.
    pub node: NodeId,
    /// Its bytes at that holder.
    pub bytes: u64,
    /// Whether it skips the backlog's delay, because eviction may reach it early. That holds under a quota, and for the
    /// slab of a move, which is as old as the slabs that its values came from.
    pub is_urgent: bool,
}

/// A frame in the memory of the node that is to write it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SpilledFrame {
    /// Its slot.
    pub slot: SlotIndex,
    /// Its region.
    pub region: RegionIndex,
    /// Its offset there.
    pub offset: Offset,
    /// What it must contain.
    pub header: FrameHeader,
    /// Why it is written.
    pub writing: Writing,
}

impl SpilledFrame {
    /// The length of its header and payload.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.header.bytes() as u64 + self.header.payload_bytes
    }
}

/// A holder that could spill a slab. The planner chooses the greatest, comparing the fields in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RankedHolder {
    is_stopping: bool,
    /// This rank shifts from slab to slab, which spreads the writes over the holders.
    rotation: u64,
    node: NodeId,
}

impl Shard {
    /// The planner of this shard's writes to disk.
    #[must_use]
    pub const fn spill_planner(&self) -> SpillPlanner<'_> {
        SpillPlanner { slabs: &self.slabs, tier: &self.tier, memory: &self.memory, policies: self, log_time: self.now }
    }
}

/// The parts of a shard that decide a spill.
#[derive(Clone, Copy)]
pub struct SpillPlanner<'a> {
    pub(super) slabs: &'a Map<Ordinal, CowArc<Slab>>,
    pub(super) tier: &'a Tier,
    pub(super) memory: &'a Memory,
    policies: &'a dyn Policies,
    /// The log time of the shard's last entry.
    pub(super) log_time: LogTime,
}

impl<'a> SpillPlanner<'a> {
    /// The slabs that follow `after` in the order of their grants, each with its number of slots.
    pub fn slabs_after(self, after: Option<Ordinal>) -> impl Iterator<Item = (Ordinal, u32)> {
        let range = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        self.slabs.range(range).map(|(id, slab)| (*id, slab.grant.slots.0))
    }

    /// Chooses the holder that should write the slab `id`. It prefers a stopping node, whose memory is about to go.
    ///
    /// Returns `None` if the slab needs no write of the kind `writing`, or no holder's disk accepts it.
    #[must_use]
    pub fn unspilled(self, id: Ordinal, targets: &SpillTargets, writing: Writing) -> Option<Unspilled> {
        let slab = self.slabs.get(&id).filter(|slab| slab.grant.class == Class::Cache)?;
        let grant = &slab.grant;
        let namespace = self.policies.namespace(grant.namespace).filter(|it| !it.policy.is_memory())?;
        // An open grant is queued before its values arrive. A load is not, because its values come from a disk.
        let may_get_values = writing == Writing::First && slab.phase.is_live() && grant.purpose != Purpose::Load;
        let holders = grant.holders.iter().enumerate().filter_map(|(index, holder)| {
            let node = holder.region.node;
            let target = targets.get(&node)?;
            if !target.takes(namespace) || !self.memory.is_present(holder) {
                return None;
            }
            if !may_get_values && self.wanted_slots(slab, index, targets, writing).next().is_none() {
                return None;
            }
            let rotation = (id.number + index as u64) % grant.holders.len() as u64;
            Some(RankedHolder { is_stopping: target.is_stopping, rotation, node })
        });
        let node = holders.max()?.node;
        Some(Unspilled {
            grant: grant.id,
            node,
            bytes: grant.slab_bytes(),
            is_urgent: namespace.policy.quota_bytes.is_some() || grant.purpose == Purpose::Move,
        })
    }

    /// The frames of a slab that `node` should write, in the order of their slots.
    pub fn frames_to_spill(
        self,
        grant: GrantId,
        node: NodeId,
        targets: &'a SpillTargets,
        writing: Writing,
    ) -> impl Iterator<Item = SpilledFrame> {
        let slab_and_holder_index =
            self.slabs.get(&grant.sequence).filter(|slab| slab.grant.id == grant).and_then(|slab| {
                Some((slab, slab.grant.holders.iter().position(|holder| holder.region.node == node)?))
            });
        slab_and_holder_index.into_iter().flat_map(move |(slab, index)| {
            let namespace = slab.grant.namespace;
            let holder = &slab.grant.holders[index];
            self.wanted_slots(slab, index, targets, writing).filter_map(move |(slot, record)| {
                let Record { ref key, version, kind, payload_bytes, payload_crc, .. } = *record;
                let header = FrameHeader { namespace, key: key.clone(), version, kind, payload_bytes, payload_crc };
                Some(SpilledFrame {
                    slot,
                    region: holder.region.index,
                    offset: slab.grant.offset(holder, slot)?,
                    header,
                    writing,
                })
            })
        })
    }

    /// The slots of the holder with this index whose frames fit its disk, and need a write for the reason `writing`.
    fn wanted_slots(
        self,
        slab: &'a Slab,
        holder: usize,
        targets: &'a SpillTargets,
        writing: Writing,
    ) -> impl Iterator<Item = (SlotIndex, &'a Record)> {
        let target = targets.get(&slab.grant.holders[holder].region.node);
        slab.records.iter().filter(move |(slot, record)| {
            let frame_bytes = record.payload_bytes + header_bytes(record.key.as_bytes().len()) as u64;
            matches!(slab.slot(holder, *slot), Some(Slot::Committed { .. }))
                && target.is_some_and(|target| frame_bytes <= target.frame_bytes_max)
                && self.writing_of(slab, record, targets) == Some(writing)
        })
    }

    /// Why the value in `record` should be written to disk, or `None` if it needs no write.
    fn writing_of(self, slab: &Slab, record: &Record, targets: &SpillTargets) -> Option<Writing> {
        let entry = self.tier.entries.get(&ValueKey::new(slab.grant.namespace, record.key.clone()));
        let Some(Place { node, position }) = entry.and_then(|entry| entry.place) else {
            // The value has no copy on disk. The shard remembers only per slab that a ring has overwritten a copy, so
            // all such values of a marked slab count as rewrites.
            return Some(if slab.is_overwritten { Writing::Again } else { Writing::First });
        };
        // A draining node gets no slab to load into, so a moved value needs a copy on another disk.
        if slab.grant.purpose == Purpose::Move && self.memory.is_drained(node) {
            return Some(Writing::First);
        }
        // A copy on a disk that takes no writes now still counts. Otherwise each restart of its node would make the
        // other holders write everything.
        let is_stale = targets.get(&node).is_some_and(|target| position < target.stale_before);
        if is_stale { Some(Writing::Again) } else { None }
    }
}
