//! The slabs that wait to be written to disk, and which of them are due. No I/O.
//!
//! Slabs are written in the order of their grants, which keeps the blocks of a prompt together, and long before eviction
//! reaches them. Each first waits a little, so that a value which is soon deleted or replaced wears no drive.

use quarry_meta_state::{
    Shard,
    shard::{
        GrantPhase,
        tier::{SpillTargets, SpilledFrame, Unspilled},
    },
};
use quarry_wire::{
    ids::{GrantId, NodeId, Ordinal, SlotIndex},
    limits::COMMAND_BYTES_MAX,
};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};
use tokio::time::Instant;

/// A slab is due after this time, or once 1/N of its node's memory waits.
const DELAY: Duration = Duration::from_secs(10);
const WAITING_DIVISOR: u64 = 8;
/// The slots that one round examines among the new slabs, and among the older ones.
const NEW_SLOTS_MAX: u32 = 16_384;
const SWEPT_SLOTS_MAX: u32 = 1024;
/// The limits of one job.
const JOB_BYTES_MAX: u64 = 64 << 20;
const JOB_FRAMES_MAX: usize = 2048;
const JOB_SLABS_MAX: usize = 256;
// A frame encodes to at most 12 bytes, and a slab to 24.
const _: () = assert!(JOB_FRAMES_MAX * 12 + JOB_SLABS_MAX * 24 + 256 <= COMMAND_BYTES_MAX);

/// The frames of one job, by slab.
pub(super) type Job = Vec<(GrantId, Vec<SpilledFrame>)>;

/// The backlog of one leader's term.
#[derive(Default)]
pub(super) struct Backlog {
    queues: BTreeMap<NodeId, Queue>,
    queued: BTreeSet<Ordinal>,
    /// The last slab that was examined as new, and the last that the sweep has examined again.
    seen: Option<Ordinal>,
    swept: Option<Ordinal>,
}

#[derive(Default)]
struct Queue {
    slabs: VecDeque<Waiting>,
    bytes: u64,
    is_stopping: bool,
}

struct Waiting {
    slab: Unspilled,
    since: Instant,
    /// Earlier slots were part of a job.
    from: SlotIndex,
}

impl Backlog {
    /// Queues new slabs, and older ones that are `in_use` and whose copies on disk are gone or about to go.
    pub(super) fn follow(
        &mut self,
        state: &Shard,
        targets: &SpillTargets,
        now: Instant,
        in_use: impl Fn(Ordinal) -> bool,
    ) {
        let is_same =
            |(node, queue): (&NodeId, &Queue)| targets.get(node).is_some_and(|it| it.is_stopping || !queue.is_stopping);
        if self.queues.len() != targets.len() || !self.queues.iter().all(is_same) {
            // A slab may now have another holder to write it, or one at last.
            let gone = Vec::from_iter(self.queues.iter().filter(|it| !is_same(*it)).map(|(node, _)| *node));
            gone.into_iter().for_each(|node| self.clear(node));
            targets.keys().for_each(|node| _ = self.queues.entry(*node).or_default());
            self.seen = None;
        }
        for id in leading(state, self.seen, NEW_SLOTS_MAX) {
            self.seen = Some(id);
            self.push(state, targets, id, now);
        }
        let swept = leading(state, self.swept, SWEPT_SLOTS_MAX);
        self.swept = swept.last().copied();
        swept.into_iter().filter(|id| in_use(*id)).for_each(|id| self.push(state, targets, id, now));
    }

    /// Replaces the queue of a stopping node by its slabs in `order`, up to `bytes_max`.
    pub(super) fn stop(
        &mut self,
        state: &Shard,
        targets: &SpillTargets,
        node: NodeId,
        order: &[Ordinal],
        bytes_max: u64,
    ) {
        self.clear(node);
        let queue = self.queues.entry(node).or_default();
        queue.is_stopping = true;
        for slab in order.iter().filter_map(|id| state.unspilled(*id, targets)).filter(|slab| slab.node == node) {
            if queue.bytes >= bytes_max {
                break;
            }
            self.queued.insert(slab.grant.sequence);
            queue.push(slab, Instant::now());
        }
    }

    pub(super) fn is_stopping(&self, node: NodeId) -> bool {
        self.queues.get(&node).is_some_and(|queue| queue.is_stopping)
    }

    pub(super) fn bytes(&self) -> u64 {
        self.queues.values().map(|queue| queue.bytes).sum()
    }

    pub(super) fn is_empty(&self, node: NodeId) -> bool {
        self.queues.get(&node).is_none_or(|queue| queue.slabs.is_empty())
    }

    fn push(&mut self, state: &Shard, targets: &SpillTargets, id: Ordinal, now: Instant) {
        if !self.queued.contains(&id)
            && let Some(slab) = state.unspilled(id, targets)
            && let Some(queue) = self.queues.get_mut(&slab.node).filter(|queue| !queue.is_stopping)
        {
            self.queued.insert(id);
            queue.push(slab, now);
        }
    }

    fn clear(&mut self, node: NodeId) {
        for waiting in self.queues.remove(&node).into_iter().flat_map(|queue| queue.slabs) {
            self.queued.remove(&waiting.slab.grant.sequence);
        }
    }

    /// Takes the due frames for one job of `node`, which has `memory_bytes` in this shard.
    pub(super) fn take(
        &mut self,
        state: &Shard,
        targets: &SpillTargets,
        node: NodeId,
        memory_bytes: u64,
        now: Instant,
    ) -> Job {
        let (mut job, mut frames, mut bytes, mut index) = (Job::new(), 0, 0, 0);
        let Some(queue) = self.queues.get_mut(&node) else { return job };
        let is_pressed = queue.is_stopping || queue.bytes >= memory_bytes / WAITING_DIVISOR;
        for _ in 0..JOB_SLABS_MAX {
            let Some(waiting) = queue.slabs.get_mut(index) else { break };
            let grant = waiting.slab.grant;
            let is_open =
                state.grant(grant).is_some_and(|it| matches!(it.phase, GrantPhase::Open | GrantPhase::Sealed));
            if is_open && !queue.is_stopping || !(is_pressed || waiting.slab.has_quota || now >= waiting.since + DELAY)
            {
                index += 1;
                continue;
            }
            let from = waiting.from;
            let mut wanted = state.frames_to_spill(grant, node, targets).filter(|frame| frame.slot >= from).peekable();
            let mut taken = Vec::new();
            while let Some(frame) = wanted.next_if(|_| frames < JOB_FRAMES_MAX && bytes < JOB_BYTES_MAX) {
                (frames, bytes) = (frames + 1, bytes + frame.header.payload_bytes);
                taken.push(frame);
            }
            job.extend((!taken.is_empty()).then_some((grant, taken)));
            if let Some(next) = wanted.peek() {
                waiting.from = next.slot;
                break;
            }
            queue.bytes -= waiting.slab.bytes;
            queue.slabs.remove(index);
            self.queued.remove(&grant.sequence);
        }
        job
    }
}

impl Queue {
    fn push(&mut self, slab: Unspilled, since: Instant) {
        self.bytes += slab.bytes;
        self.slabs.push_back(Waiting { slab, since, from: SlotIndex(0) });
    }
}

/// The slabs after `after`, until they have `slots_max` slots.
fn leading(state: &Shard, after: Option<Ordinal>, slots_max: u32) -> Vec<Ordinal> {
    let mut slots = 0;
    let has_room = |(_, count): &(Ordinal, u32)| {
        slots += count;
        slots - count < slots_max
    };
    state.slabs_after(after).take_while(has_room).map(|(id, _)| id).collect()
}
