//! Decides how many bytes of pages a shard lets its writers have in flight. No I/O; `page_queue` does the waiting.
//!
//! A slot is *unsettled* from its grant until its commit or its slab's seal. A node's *allowance* is a small floor plus
//! what the node stores in [`QUEUE_TIME`]. A granted page is then stored within a few seconds under any load, far
//! below the timers that would discard it. Each shard measures only its own pages, so the shards' allowances add up
//! without coordination.
//!
//! A dead writer's slots never settle. After a pause without progress, one page therefore passes as a *probe*. A slab
//! that a much later one has overtaken stops counting.

use super::eviction::Rate;
use quarry_wire::{
    ids::{GrantId, NodeId, SlotIndex},
    limits::GRANT_TTL_MAX,
    units::millis,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

const QUEUE_MS: u64 = 1000;
const QUEUE_TIME: Duration = Duration::from_millis(QUEUE_MS);
/// The floor of a node, which the shards divide: four pages, because each also waits for its other holders.
const FLOOR_BYTES: u64 = 16 << 20;
const SHARD_FLOOR_BYTES_MIN: u64 = 2 << 20;
/// Pages may evict 1/N of a node's memory.
const MEMORY_PARTS: u64 = 10;
/// A slab of this size never waits, so that a marker or a log file does not queue behind a whole checkpoint.
const SMALL_SLAB_BYTES: u64 = 512 << 10;
/// Bounds of the pause before the first probe. The longest leaves a put with the default timeout the time to see it.
const PROBE_PAUSE_MIN: Duration = Duration::from_secs(1);
const PROBE_PAUSE_MAX: Duration = Duration::from_secs(6);
/// A slab is overtaken once it has this age, and [`OVERTAKEN_FACTOR`] times that of a slab that has stored a page.
const OVERTAKEN_AGE_MIN: Duration = Duration::from_secs(3);
const OVERTAKEN_FACTOR: u32 = 4;

/// A request for a slab of pages.
#[derive(Debug)]
pub(crate) struct PageRequest {
    pub(crate) slot_bytes: u64,
    pub(crate) copies: u64,
    pub(crate) slots: u32,
    /// The part of `slots` that pages are waiting for.
    pub(crate) needed: u32,
    /// The nodes that may hold the slab.
    pub(crate) nodes: BTreeMap<NodeId, NodeBounds>,
}

impl PageRequest {
    pub(crate) fn is_small(&self) -> bool {
        u64::from(self.needed) * self.slot_bytes <= SMALL_SLAB_BYTES
    }

    /// The bytes of `slots` on all holders.
    pub(crate) fn bytes(&self, slots: u32) -> u64 {
        u64::from(slots).saturating_mul(self.slot_bytes * self.copies)
    }
}

/// The least and the most that one shard allows on one node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NodeBounds {
    floor: u64,
    ceiling: u64,
}

impl NodeBounds {
    /// For a node with `capacity` bytes of memory, of which the shard can use `free` without evicting.
    pub(crate) fn new(capacity: u64, free: u64, shards: u32) -> Self {
        let shards = u64::from(shards);
        let floor = (FLOOR_BYTES / shards).max(SHARD_FLOOR_BYTES_MIN);
        Self { floor, ceiling: (capacity / MEMORY_PARTS / shards).max(free / 2).max(floor) }
    }
}

/// What a request may take.
#[derive(Debug)]
pub(crate) struct Allotment {
    pub(crate) slots: u32,
    /// Whether the writer must not open slabs ahead of its need.
    pub(crate) is_scarce: bool,
    /// The nodes that have used up their allowance. The slab should go to others.
    pub(crate) busy: BTreeSet<NodeId>,
}

/// The unsettled pages of one shard.
#[derive(Default)]
pub(crate) struct Allowance {
    /// Grant numbers rise, so the oldest slab is the first.
    slabs: BTreeMap<GrantId, OpenSlab>,
    nodes: BTreeMap<NodeId, NodeLoad>,
    /// The bytes of allotments whose holders are not known yet.
    allotted_bytes: u64,
    /// The time from the grant of a recent slab to its first commit.
    latency: Duration,
    probe_pause: Duration,
    probe_at: Option<Instant>,
    stored_at: Option<Instant>,
}

struct OpenSlab {
    granted_at: Instant,
    holders: Vec<NodeId>,
    slot_bytes: u64,
    slots: u32,
    /// A commit may be published several times.
    settled: BTreeSet<SlotIndex>,
}

impl OpenSlab {
    fn unsettled_bytes(&self) -> u64 {
        (u64::from(self.slots) - self.settled.len() as u64) * self.slot_bytes
    }
}

#[derive(Default)]
struct NodeLoad {
    unsettled_bytes: u64,
    stored: Rate<QUEUE_MS>,
}

impl Allowance {
    /// Allots slots to a request, while `others` wait. The caller must [release](Self::release) them.
    ///
    /// # Errors
    /// The time of the next probe, if the request must wait.
    pub(crate) fn allot(&mut self, now: Instant, request: &PageRequest, others: usize) -> Result<Allotment, Instant> {
        self.write_off(now, GRANT_TTL_MAX, u64::MAX);

        // The nodes count together. Waiting for a certain node would be wrong, because zones decide the holders too.
        let mut allowed = 0;
        let mut used = self.allotted_bytes;
        let mut busy = BTreeSet::new();
        for (node, bounds) in &request.nodes {
            let load = self.nodes.entry(*node).or_default();
            let allowance = (bounds.floor + load.stored.per_second(now) * QUEUE_MS / 1000).min(bounds.ceiling);
            allowed += allowance;
            used += load.unsettled_bytes;
            if load.unsettled_bytes >= allowance {
                busy.insert(*node);
            }
        }
        let room = allowed.saturating_sub(used);

        // Without nodes the request passes, so that the planner names the cause.
        if !request.is_small() && !request.nodes.is_empty() {
            match self.probe_at {
                Some(at) if room == 0 && now < at => return Err(at),
                Some(_) if room == 0 => self.schedule_probe(now, (2 * self.probe_pause).min(GRANT_TTL_MAX)),
                _ => self.schedule_probe(now, self.first_probe_pause()),
            }
        }

        // Waiting writers share the allowance, because the link of one may be slower than the nodes. Slots for later
        // pages may stay unused, so they take only half of the room, and only if no writer waits.
        let fitting = |bytes: u64| u32::try_from(bytes / request.bytes(1).max(1)).unwrap_or(u32::MAX);
        let needed = request.needed.min(fitting(room.min(allowed / (others as u64 + 1))));
        let ahead = if others == 0 { fitting(room / 2) } else { 0 };
        let slots = needed.max(ahead).max(fitting(SMALL_SLAB_BYTES * request.copies)).max(1).min(request.slots);
        self.allotted_bytes += request.bytes(slots);
        Ok(Allotment { slots, is_scarce: others > 0 || request.bytes(slots) > room / 2, busy })
    }

    /// Ends an allotment of `bytes`, whether it has led to a grant or not.
    pub(crate) fn release(&mut self, bytes: u64) {
        self.allotted_bytes -= bytes;
    }

    pub(crate) fn record_grant(
        &mut self,
        now: Instant,
        id: GrantId,
        holders: Vec<NodeId>,
        slot_bytes: u64,
        slots: u32,
    ) {
        // A repeated request returns the same grant.
        self.remove(id);
        let slab = OpenSlab { granted_at: now, holders, slot_bytes, slots, settled: BTreeSet::new() };
        for node in &slab.holders {
            self.nodes.entry(*node).or_default().unsettled_bytes += slab.unsettled_bytes();
        }
        self.slabs.insert(id, slab);
    }

    /// Settles slots that have an outcome, each with whether its page was stored. Returns whether the slab counts.
    pub(crate) fn settle(&mut self, now: Instant, id: GrantId, slots: impl Iterator<Item = (SlotIndex, bool)>) -> bool {
        let Some(slab) = self.slabs.get_mut(&id) else { return false };
        let is_first = slab.settled.is_empty();
        let slot_bytes = slab.slot_bytes;
        let mut settled_bytes = 0;
        let mut stored_bytes = 0;
        for (slot, is_stored) in slots {
            if slot.0 < slab.slots && slab.settled.insert(slot) {
                settled_bytes += slot_bytes;
                stored_bytes += if is_stored { slot_bytes } else { 0 };
            }
        }

        // Pages that share a link or a sync end together. Counted in full, each such wave would admit a larger one.
        let age = now - slab.granted_at;
        let credit = stored_bytes * QUEUE_MS / millis(age.max(QUEUE_TIME));
        for node in &slab.holders {
            let load = self.nodes.entry(*node).or_default();
            load.unsettled_bytes -= settled_bytes;
            load.stored.add(credit, now);
        }
        if slab.unsettled_bytes() == 0 {
            self.slabs.remove(&id);
        }

        if stored_bytes > 0 {
            self.stored_at = Some(now);
            self.write_off(now, OVERTAKEN_AGE_MIN.max(age * OVERTAKEN_FACTOR), slot_bytes);
            if is_first && stored_bytes > SMALL_SLAB_BYTES {
                self.latency = age;
                self.schedule_probe(now, self.first_probe_pause());
            }
        }
        true
    }

    /// Stops counting a slab.
    pub(crate) fn remove(&mut self, id: GrantId) {
        let Some(slab) = self.slabs.remove(&id) else { return };
        for node in &slab.holders {
            self.nodes.entry(*node).or_default().unsettled_bytes -= slab.unsettled_bytes();
        }
    }

    /// When a page was last stored.
    pub(crate) const fn stored_at(&self) -> Option<Instant> {
        self.stored_at
    }

    /// The holders of the oldest unsettled slab.
    pub(crate) fn awaited_nodes(&self) -> &[NodeId] {
        self.slabs.values().next().map_or(&[], |slab| &slab.holders)
    }

    /// Removes the slabs of at least this age. Those with larger slots stay, because a small page is always faster.
    fn write_off(&mut self, now: Instant, age: Duration, slot_bytes_max: u64) {
        let old = self.slabs.iter().take_while(|(_, slab)| now - slab.granted_at >= age);
        let ids: Vec<GrantId> = old.filter(|(_, slab)| slab.slot_bytes <= slot_bytes_max).map(|(id, _)| *id).collect();
        for id in ids {
            self.remove(id);
        }
    }

    fn first_probe_pause(&self) -> Duration {
        (2 * self.latency).clamp(PROBE_PAUSE_MIN, PROBE_PAUSE_MAX)
    }

    fn schedule_probe(&mut self, now: Instant, pause: Duration) {
        self.probe_pause = pause;
        self.probe_at = Some(now + pause);
    }
}
