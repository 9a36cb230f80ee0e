//! Decides how many bytes of pages the writers of one line may have in flight. No I/O; `write_queue` has the lines.
//!
//! A node's *allowance* is a small floor plus what the node stores in [`QUEUE_MS`]. A granted page is then stored
//! within seconds under any load, far below the timers that would discard it. Each shard measures only its own pages,
//! so the shards' allowances add up without coordination. The namespaces that write at the same time divide the floor.
//!
//! | term | meaning |
//! | --- | --- |
//! | *unsettled* slot | in flight: granted, and neither committed nor sealed |
//! | [`Allotment`] | slots reserved for a request while its grant is planned, before their holders are known |
//! | *room* | the allowance of a request's nodes, less their unsettled slots and all allotments |
//! | *scarce* | other writers wait, or the allotment takes more than half of the room |
//! | *probe* | a request that passes without room, after a pause without progress |
//! | *overtaken* slab | still unsettled, although a much later slab has stored a page |
//! | to *write off* | to stop counting a slab that is overtaken or expired |
//!
//! A dead writer's slots never settle, and would block the line. A probe then overtakes them, and they are written off.

use quarry_sharing::Rate;
use quarry_wire::{
    ids::{GrantId, NodeId, SlotIndex, WriterId},
    limits::GRANT_TTL_MAX,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

const QUEUE_MS: u64 = 1000;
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
/// A slab is overtaken once it has this age, and [`OVERTAKEN_FACTOR`] times the age at which another slab, scaled to its
/// slot size, has stored a page.
const OVERTAKEN_AGE_MIN: Duration = Duration::from_secs(3);
const OVERTAKEN_FACTOR: u32 = 4;
/// The rates have faded this long after the last page.
const IDLE_AFTER: Duration = Duration::from_secs(10);

/// A request for a slab of pages.
#[derive(Clone, Debug)]
pub(crate) struct SlabRequest {
    pub(crate) slot_bytes: u64,
    pub(crate) copies: u64,
    pub(crate) slots: u32,
    /// The part of `slots` that pages are waiting for.
    pub(crate) needed: u32,
    /// The nodes that may hold the slab.
    pub(crate) nodes: BTreeMap<NodeId, NodeBounds>,
}

impl SlabRequest {
    pub(crate) fn is_small(&self) -> bool {
        u64::from(self.needed) * self.slot_bytes <= SMALL_SLAB_BYTES
    }

    /// The bytes of `slots` on all holders.
    pub(crate) fn bytes(&self, slots: u32) -> u64 {
        u64::from(slots).saturating_mul(self.slot_bytes * self.copies)
    }

    /// The number of whole slots that fit into `bytes` on all holders.
    fn slots_in(&self, bytes: u64) -> u32 {
        u32::try_from(bytes / self.bytes(1).max(1)).unwrap_or(u32::MAX)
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

    /// The allowance on a node that stores `bytes_per_second`, for one of the `namespaces` that write to it.
    fn allowance(self, bytes_per_second: u64, namespaces: usize) -> u64 {
        let namespaces = namespaces.max(1) as u64;
        let earned = bytes_per_second * QUEUE_MS / 1000;
        (self.floor / namespaces + earned).min(self.ceiling / namespaces)
    }
}

/// Who else wants to write when a request is first in its line.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Company {
    /// The requests that wait in the same line.
    pub(crate) others: usize,
    /// The namespaces that write in this shard.
    pub(crate) namespaces: usize,
    /// Whether the request's namespace has its share of the connections already.
    pub(crate) is_held: bool,
    /// Whether the request may take one slot even without room.
    pub(crate) is_newcomer: bool,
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

/// The allowance of a request's nodes, in bytes on all holders.
struct Budget {
    allowed: u64,
    /// Unsettled or allotted.
    used: u64,
    /// The nodes that have used up their own allowance.
    busy: BTreeSet<NodeId>,
}

impl Budget {
    /// The bytes that the request may add. It must wait if there are none.
    fn room(&self, company: Company) -> u64 {
        let unused = self.allowed.saturating_sub(self.used);
        if company.is_held {
            0
        } else if company.is_newcomer {
            // One byte is enough to pass, and every allotment has at least one slot.
            unused.max(1)
        } else {
            unused
        }
    }

    /// Sizes the allotment of a request that may pass.
    fn into_allotment(self, request: &SlabRequest, company: Company) -> Allotment {
        let room = self.room(company);
        let others_wait = company.others > 0;

        // Waiting writers share the allowance, because the link of one may be slower than the nodes.
        let fair_share = self.allowed / (company.others as u64 + 1);
        let for_waiting_pages = request.needed.min(request.slots_in(room.min(fair_share)));
        // Slots for later pages may stay unused, so they take only half of the room, and only if no writer waits.
        let with_later_pages = if others_wait { 0 } else { request.slots_in(room / 2) };
        // A small slab would not have waited at all.
        let slots_min = request.slots_in(SMALL_SLAB_BYTES * request.copies).max(1);

        let slots = for_waiting_pages.max(with_later_pages).max(slots_min).min(request.slots);
        Allotment { slots, is_scarce: others_wait || request.bytes(slots) > room / 2, busy: self.busy }
    }
}

/// A slab of pages.
#[derive(Clone, Debug)]
pub(crate) struct GrantedSlab {
    pub(crate) writer: WriterId,
    pub(crate) holders: Vec<NodeId>,
    pub(crate) slot_bytes: u64,
    pub(crate) slots: u32,
}

/// The pages that one commit has stored.
pub(crate) struct Stored {
    /// Of one copy.
    pub(crate) bytes: u64,
    pub(crate) holders: Vec<NodeId>,
    /// The time since their slab was granted.
    pub(crate) age: Duration,
}

impl Stored {
    pub(crate) const fn is_small(&self) -> bool {
        self.bytes <= SMALL_SLAB_BYTES
    }
}

/// The unsettled pages of one line.
#[derive(Default)]
pub(crate) struct Allowance {
    /// Grant numbers rise, so the oldest slab is the first.
    slabs: BTreeMap<GrantId, OpenSlab>,
    nodes: BTreeMap<NodeId, NodeLoad>,
    /// The allotments whose holders are not known yet, and their bytes.
    allotments: usize,
    allotted_bytes: u64,
    /// The time from the grant of a recent slab to its first commit.
    latency: Duration,
    probe_pause: Duration,
    probe_at: Option<Instant>,
    stored_at: Option<Instant>,
}

struct OpenSlab {
    granted_at: Instant,
    granted: GrantedSlab,
    /// A commit may be published several times.
    settled: BTreeSet<SlotIndex>,
}

impl OpenSlab {
    fn unsettled_slots(&self) -> usize {
        self.granted.slots as usize - self.settled.len()
    }

    fn unsettled_bytes(&self) -> u64 {
        self.unsettled_slots() as u64 * self.granted.slot_bytes
    }
}

#[derive(Default)]
struct NodeLoad {
    unsettled_bytes: u64,
    stored: Rate<QUEUE_MS>,
}

impl Allowance {
    /// Allots slots to a request. The caller must [release](Self::release) them.
    ///
    /// # Errors
    /// The time of the next probe, if the request must wait.
    pub(crate) fn allot(
        &mut self,
        now: Instant,
        request: &SlabRequest,
        company: Company,
    ) -> Result<Allotment, Instant> {
        let budget = self.budget(now, request, company.namespaces);
        // Without nodes the request passes, so that the planner names the cause.
        let always_passes = request.is_small() || request.nodes.is_empty();
        if !always_passes {
            self.admit(now, budget.room(company))?;
        }
        let allotment = budget.into_allotment(request, company);
        self.allotments += 1;
        self.allotted_bytes += request.bytes(allotment.slots);
        Ok(allotment)
    }

    /// Adds up the request's nodes. Waiting for a certain node would be wrong, because zones decide the holders too.
    fn budget(&mut self, now: Instant, request: &SlabRequest, namespaces: usize) -> Budget {
        let mut budget = Budget { allowed: 0, used: self.allotted_bytes, busy: BTreeSet::new() };
        for (node, bounds) in &request.nodes {
            let load = self.nodes.entry(*node).or_default();
            let allowance = bounds.allowance(load.stored.per_second(now), namespaces);
            budget.allowed += allowance;
            budget.used += load.unsettled_bytes;
            if load.unsettled_bytes >= allowance {
                budget.busy.insert(*node);
            }
        }
        budget
    }

    /// Lets a request pass if it has room, or else as a probe. Each probe doubles the pause before the next one.
    ///
    /// # Errors
    /// The time of the next probe, if the request must wait.
    fn admit(&mut self, now: Instant, room: u64) -> Result<(), Instant> {
        let pause = match self.probe_at {
            Some(at) if room == 0 && now < at => return Err(at),
            Some(_) if room == 0 => (2 * self.probe_pause).min(GRANT_TTL_MAX),
            _ => self.first_probe_pause(),
        };
        self.schedule_probe(now, pause);
        Ok(())
    }

    /// Ends an allotment of `bytes`, whether it has led to a grant or not.
    pub(crate) fn release(&mut self, bytes: u64) {
        self.allotments -= 1;
        self.allotted_bytes -= bytes;
    }

    pub(crate) fn record_grant(&mut self, now: Instant, id: GrantId, granted: GrantedSlab) {
        // A repeated request returns the same grant.
        self.remove(id);
        let slab = OpenSlab { granted_at: now, granted, settled: BTreeSet::new() };
        for node in &slab.granted.holders {
            self.nodes.entry(*node).or_default().unsettled_bytes += slab.unsettled_bytes();
        }
        self.slabs.insert(id, slab);
    }

    /// Settles slots that have an outcome, each with whether its page was stored. Returns what was stored, if anything.
    pub(crate) fn settle(&mut self, now: Instant, id: GrantId, slots: &[(SlotIndex, bool)]) -> Option<Stored> {
        let slab = self.slabs.get_mut(&id)?;
        let is_first = slab.settled.is_empty();
        let GrantedSlab { holders, slot_bytes, .. } = slab.granted.clone();
        let mut settled_bytes = 0;
        let mut stored_bytes = 0;
        for &(slot, is_stored) in slots {
            if slot.0 < slab.granted.slots && slab.settled.insert(slot) {
                settled_bytes += slot_bytes;
                stored_bytes += if is_stored { slot_bytes } else { 0 };
            }
        }

        let age = now - slab.granted_at;
        for node in &holders {
            let load = self.nodes.entry(*node).or_default();
            load.unsettled_bytes -= settled_bytes;
            load.stored.add_transfer(stored_bytes, age, now);
        }
        if slab.unsettled_bytes() == 0 {
            self.slabs.remove(&id);
        }
        if stored_bytes == 0 {
            return None;
        }

        let stored = Stored { bytes: stored_bytes, holders, age };
        self.stored_at = Some(now);
        self.write_off_overtaken(now, age, slot_bytes);
        if is_first && !stored.is_small() {
            self.latency = age;
            self.schedule_probe(now, self.first_probe_pause());
        }
        Some(stored)
    }

    /// Stops counting a slab.
    pub(crate) fn remove(&mut self, id: GrantId) {
        let Some(slab) = self.slabs.remove(&id) else { return };
        for node in &slab.granted.holders {
            self.nodes.entry(*node).or_default().unsettled_bytes -= slab.unsettled_bytes();
        }
    }

    /// Removes the slabs whose grants have expired. Returns whether a new allowance would now behave the same.
    pub(crate) fn expire(&mut self, now: Instant) -> bool {
        self.write_off(now, GRANT_TTL_MAX, |_| true);
        self.slabs.is_empty() && self.allotments == 0 && self.stored_at.is_none_or(|at| now - at >= IDLE_AFTER)
    }

    pub(crate) fn counts(&self, id: GrantId) -> bool {
        self.slabs.contains_key(&id)
    }

    pub(crate) fn slabs(&self) -> impl Iterator<Item = GrantId> {
        self.slabs.keys().copied()
    }

    pub(crate) const fn allotments(&self) -> usize {
        self.allotments
    }

    /// The pairs of a writer and a node that have pages in flight. An allotment counts with its `copies`.
    pub(crate) fn connections(&self, copies: u64) -> usize {
        let slabs = self.slabs.values().map(|slab| &slab.granted);
        let pairs: BTreeSet<_> = slabs.flat_map(|it| it.holders.iter().map(|node| (it.writer, *node))).collect();
        pairs.len() + self.allotments * usize::try_from(copies).expect("a page has few copies")
    }

    /// The oldest unsettled slab, and when it was granted.
    pub(crate) fn oldest(&self) -> Option<(&GrantedSlab, Instant)> {
        self.slabs.values().next().map(|slab| (&slab.granted, slab.granted_at))
    }

    /// The unsettled slots of the writers for which `counts` holds.
    pub(crate) fn unsettled_slots(&self, counts: impl Fn(WriterId) -> bool) -> usize {
        self.slabs.values().filter(|slab| counts(slab.granted.writer)).map(OpenSlab::unsettled_slots).sum()
    }

    /// Removes the slabs that a page of `slot_bytes`, stored at `age`, has overtaken. The time of a small page is mostly
    /// latency, and says nothing about larger ones.
    fn write_off_overtaken(&mut self, now: Instant, age: Duration, slot_bytes: u64) {
        let age = age * OVERTAKEN_FACTOR;
        self.write_off(now, OVERTAKEN_AGE_MIN.max(age), |slab| {
            let scale = slab.granted.slot_bytes as f64 / slot_bytes as f64;
            if scale <= 1.0 {
                return true;
            }
            // The slab has larger slots, so it gets more time in proportion.
            let is_small_page = slot_bytes <= SMALL_SLAB_BYTES;
            !is_small_page && now - slab.granted_at >= age.mul_f64(scale)
        });
    }

    /// Removes the slabs of at least this age for which `is_lost` holds.
    fn write_off(&mut self, now: Instant, age: Duration, is_lost: impl Fn(&OpenSlab) -> bool) {
        let old = self.slabs.iter().take_while(|(_, slab)| now - slab.granted_at >= age);
        let ids: Vec<GrantId> = old.filter(|(_, slab)| is_lost(slab)).map(|(id, _)| *id).collect();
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
