//! The slabs that wait to be written to disk, and which of them are due. No I/O.
//!
//! In each round, the shard's leader calls [`Backlog::follow`] to queue slabs, and [`Backlog::take`] for each node's next
//! job. Besides the new slabs, a round examines a few older ones: this *sweep* cycles through all slabs.
//!
//! Slabs are written in the order of their grants, which keeps the blocks of a prompt together, and long before eviction
//! reaches them. Each first waits a little, so that a value which is soon deleted or replaced wears no drive.
//!
//! Keeps *Writes are bounded*: a value is written again only in a job that has new values, or at a stop, and only with
//! the credit that new values have earned, byte for byte.
//!
//! A *stopping* node is shutting down. [`Backlog::stop`] fills its queues once with the slabs to save, and all are due.

use super::{SpillPlanner, SpillTargets, SpilledFrame, Unspilled, Writing};
use quarry_wire::{
    ids::{GrantId, NamespaceId, NodeId, Ordinal, SlotIndex},
    limits::COMMAND_BYTES_MAX,
    units::LogTime,
};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

/// A slab is due after this time, or once 1/N of its node's memory waits.
pub(super) const DELAY: Duration = Duration::from_secs(10);
const WAITING_DIVISOR: u64 = 8;
/// The slots that one round examines among the new slabs, and among the older ones.
const NEW_SLOTS_MAX: u32 = 16_384;
const SWEPT_SLOTS_MAX: u32 = 1024;
/// Without new values, the slabs that wait to be written again would pile up. The oldest beyond this number are dropped.
const REWRITES_MAX: usize = 4096;
/// The limits of one job.
const JOB_BYTES_MAX: u64 = 64 << 20;
const JOB_FRAMES_MAX: usize = 2048;
const JOB_SLABS_MAX: usize = 256;
// A frame encodes to at most 12 bytes, and a slab to 24.
const _: () = assert!(JOB_FRAMES_MAX * 12 + JOB_SLABS_MAX * 24 + 256 <= COMMAND_BYTES_MAX);

/// The frames of one job, by slab.
pub type SpillJob = Vec<(GrantId, Vec<SpilledFrame>)>;

/// The backlog of one leader's term.
#[derive(Debug, Default)]
pub struct Backlog {
    queues: BTreeMap<NodeId, NodeQueues>,
    /// The bytes that each node may write again.
    credits: BTreeMap<NodeId, u64>,
    /// The IDs of all disks of the shard at the last round.
    disks: Vec<u64>,
    /// The drained nodes at the last round.
    drained: Vec<NodeId>,
    /// The last slab that was examined as new.
    seen: Option<Ordinal>,
    /// The last slab that the sweep has examined. `None` starts it at the oldest slab.
    swept: Option<Ordinal>,
    /// Whether slabs are due without the delay, because eviction would reach them first.
    is_hurried: bool,
}

#[derive(Debug, Default)]
struct NodeQueues {
    /// The slabs that wait for their first write.
    first: Queue,
    /// The slabs whose copies on disk are overwritten, or soon will be.
    again: Queue,
    /// The namespaces that were left out of these queues, because they had used up their share of the write limit.
    exhausted: BTreeSet<NamespaceId>,
    is_stopping: bool,
}

#[derive(Debug, Default)]
struct Queue {
    slabs: VecDeque<Waiting>,
    ids: BTreeSet<Ordinal>,
    bytes: u64,
}

#[derive(Debug)]
struct Waiting {
    slab: Unspilled,
    since: LogTime,
    /// The first slot that no job has taken yet.
    from: SlotIndex,
}

impl Backlog {
    /// Queues new slabs, and older ones that are `in_use` and whose copies on disk are gone or about to go.
    pub fn follow(
        &mut self,
        planner: SpillPlanner<'_>,
        targets: &SpillTargets,
        now: LogTime,
        in_use: impl Fn(Ordinal) -> bool,
    ) {
        if self.follow_disks(planner, targets) {
            // A slab may now have another holder to write it, or may have lost its copies with a disk.
            self.seen = None;
        }
        for id in next_slabs(planner, self.seen, NEW_SLOTS_MAX) {
            self.seen = Some(id);
            self.push(planner, targets, id, Writing::First, now);
        }
        let swept = next_slabs(planner, self.swept, SWEPT_SLOTS_MAX);
        // The sweep starts over once it reaches the last slab, or steady puts would keep it among the new ones.
        self.swept = swept.last().copied().filter(|last| planner.slabs_after(Some(*last)).next().is_some());
        for id in swept.into_iter().filter(|id| in_use(*id)) {
            self.push(planner, targets, id, Writing::First, now);
            self.push(planner, targets, id, Writing::Again, now);
        }
    }

    /// Keeps queues for exactly the `targets`. Returns whether those or the shard's disks have changed.
    fn follow_disks(&mut self, planner: SpillPlanner<'_>, targets: &SpillTargets) -> bool {
        let disks = Vec::from_iter(planner.tier.disks.values().map(|disk| disk.id));
        let drained = Vec::from_iter(planner.memory.drained());
        let before = self.queues.len();
        // Queues are rebuilt if other namespaces are at their write limit now, or if their node is no longer stopping.
        self.queues.retain(|node, queues| {
            targets
                .get(node)
                .is_some_and(|it| it.exhausted == queues.exhausted && (it.is_stopping || !queues.is_stopping))
        });
        let has_same_targets = self.queues.len() == before && targets.len() == before;
        let has_changed = !has_same_targets || disks != self.disks || drained != self.drained;
        for (node, target) in targets {
            let empty = || NodeQueues { exhausted: target.exhausted.clone(), ..NodeQueues::default() };
            self.queues.entry(*node).or_insert_with(empty);
        }
        self.disks = disks;
        self.drained = drained;
        has_changed
    }

    /// Queues the slab `id` at the holder that should write it, unless it is queued or has nothing to write.
    fn push(&mut self, planner: SpillPlanner<'_>, targets: &SpillTargets, id: Ordinal, writing: Writing, now: LogTime) {
        let Some(slab) = planner.slabs.get(&id) else { return };
        for holder in &slab.grant.holders {
            if self.queues.get_mut(&holder.region.node).is_some_and(|queues| queues.of(writing).ids.contains(&id)) {
                return;
            }
        }
        if let Some(slab) = planner.unspilled(id, targets, writing)
            && let Some(queues) = self.queues.get_mut(&slab.node).filter(|queues| !queues.is_stopping)
        {
            queues.of(writing).push(slab, now);
            if queues.again.slabs.len() > REWRITES_MAX {
                queues.again.remove(0);
            }
        }
    }

    /// Replaces the queues of a stopping node by its slabs in `order`, up to `bytes_max`.
    pub fn stop(
        &mut self,
        planner: SpillPlanner<'_>,
        targets: &SpillTargets,
        node: NodeId,
        order: &[Ordinal],
        bytes_max: u64,
    ) {
        let mut queues = NodeQueues { is_stopping: true, ..NodeQueues::default() };
        for id in order {
            if queues.first.bytes + queues.again.bytes >= bytes_max {
                break;
            }
            for writing in [Writing::First, Writing::Again] {
                if let Some(slab) = planner.unspilled(*id, targets, writing).filter(|slab| slab.node == node) {
                    queues.of(writing).push(slab, planner.log_time);
                }
            }
        }
        self.queues.insert(node, queues);
    }

    /// Whether [`stop`](Self::stop) has filled the queues of `node`.
    #[must_use]
    pub fn is_stopping(&self, node: NodeId) -> bool {
        self.queues.get(&node).is_some_and(|queues| queues.is_stopping)
    }

    /// The bytes of the slabs that wait for their first write.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.queues.values().map(|queues| queues.first.bytes).sum()
    }

    /// Whether less than half of the `memory_bytes` of `node` waits for its first write.
    #[must_use]
    pub fn keeps_up(&self, node: NodeId, memory_bytes: u64) -> bool {
        self.queues.get(&node).is_some_and(|queues| queues.first.bytes < memory_bytes / 2)
    }

    /// Sets whether slabs are due as soon as they are filled.
    pub const fn set_hurried(&mut self, is_hurried: bool) {
        self.is_hurried = is_hurried;
    }

    /// Whether no slab waits for its first write at `node`.
    #[must_use]
    pub fn is_empty(&self, node: NodeId) -> bool {
        self.queues.get(&node).is_none_or(|queues| queues.first.slabs.is_empty())
    }

    /// Gives `node` credit for the new values among the frames that it has `written`.
    pub fn record_written(&mut self, node: NodeId, written: &[SpilledFrame]) {
        let new = written.iter().filter(|frame| frame.writing == Writing::First);
        *self.credits.entry(node).or_default() += new.map(SpilledFrame::bytes).sum::<u64>();
    }

    /// Takes the due frames for one job of `node`, which has `memory_bytes` in this shard.
    pub fn take(
        &mut self,
        planner: SpillPlanner<'_>,
        targets: &SpillTargets,
        node: NodeId,
        memory_bytes: u64,
        now: LogTime,
    ) -> SpillJob {
        let Some(queues) = self.queues.get_mut(&node) else { return SpillJob::new() };
        let is_stopping = queues.is_stopping;
        let is_pressed = self.is_hurried || queues.first.bytes >= memory_bytes / WAITING_DIVISOR;
        let is_due = |waiting: &Waiting| {
            let is_open = planner.slabs.get(&waiting.slab.grant.sequence).is_some_and(|slab| slab.phase.is_live());
            is_stopping || !is_open && (is_pressed || waiting.slab.is_urgent || now >= waiting.since.after(DELAY))
        };
        let mut job = Filling { planner, targets, slabs: SpillJob::new(), frames: 0, bytes: 0 };
        job.fill(&mut queues.first, Writing::First, is_due, |_, _| true);

        let new_bytes = job.bytes;
        let credit = self.credits.entry(node).or_default();
        // Rewrites spend credit. Unless the node stops, they also take only about half of the job.
        let is_allowed = |bytes_before, bytes_after| {
            (is_stopping || bytes_before < 2 * new_bytes) && bytes_after <= new_bytes + *credit
        };
        job.fill(&mut queues.again, Writing::Again, |_| true, is_allowed);
        *credit -= job.bytes - new_bytes;
        job.slabs
    }
}

/// A job while it is being filled.
struct Filling<'a> {
    planner: SpillPlanner<'a>,
    targets: &'a SpillTargets,
    slabs: SpillJob,
    frames: usize,
    bytes: u64,
}

impl Filling<'_> {
    /// Takes frames of due slabs, for as long as `is_allowed` accepts the job's bytes before and after the next frame.
    fn fill(
        &mut self,
        queue: &mut Queue,
        writing: Writing,
        is_due: impl Fn(&Waiting) -> bool,
        is_allowed: impl Fn(u64, u64) -> bool,
    ) {
        let mut index = 0;
        for _ in self.slabs.len()..JOB_SLABS_MAX {
            let Some(waiting) = queue.slabs.get_mut(index) else { return };
            if !is_due(waiting) {
                index += 1;
                continue;
            }
            let Waiting { slab: Unspilled { grant, node, .. }, from, .. } = *waiting;
            for frame in self.planner.frames_to_spill(grant, node, self.targets, writing).filter(|it| it.slot >= from) {
                let is_full = self.frames >= JOB_FRAMES_MAX || self.bytes >= JOB_BYTES_MAX;
                if is_full || !is_allowed(self.bytes, self.bytes + frame.bytes()) {
                    waiting.from = frame.slot;
                    return;
                }
                self.frames += 1;
                self.bytes += frame.bytes();
                match self.slabs.last_mut() {
                    Some((last, frames)) if *last == grant => frames.push(frame),
                    _ => self.slabs.push((grant, vec![frame])),
                }
            }
            queue.remove(index);
        }
    }
}

impl NodeQueues {
    const fn of(&mut self, writing: Writing) -> &mut Queue {
        match writing {
            Writing::First => &mut self.first,
            Writing::Again => &mut self.again,
        }
    }
}

impl Queue {
    fn push(&mut self, slab: Unspilled, since: LogTime) {
        self.bytes += slab.bytes;
        self.ids.insert(slab.grant.sequence);
        self.slabs.push_back(Waiting { slab, since, from: SlotIndex(0) });
    }

    fn remove(&mut self, index: usize) {
        if let Some(Waiting { slab, .. }) = self.slabs.remove(index) {
            self.bytes -= slab.bytes;
            self.ids.remove(&slab.grant.sequence);
        }
    }
}

/// The slabs after `after`, until they have `slots_max` slots.
fn next_slabs(planner: SpillPlanner<'_>, after: Option<Ordinal>, slots_max: u32) -> Vec<Ordinal> {
    let mut slots = 0;
    let mut slabs = Vec::new();
    for (id, count) in planner.slabs_after(after) {
        if slots >= slots_max {
            break;
        }
        slots += count;
        slabs.push(id);
    }
    slabs
}
