//! Has data nodes write slabs to their disks, one job per node at a time, and records what they have written.
//!
//! The meta node starts one such task for each shard, active only on its leader. Each round updates the backlog from
//! the shard's state, and gives every idle disk its next job.
//!
//! A *stopping* node has begun an orderly stop. It spills its most recently used slabs first, and waits until every
//! shard reports that nothing is left to spill.

use super::{
    TierJobs,
    disks::Statuses,
    messages::{frame, stop_id, written_position},
};
use crate::{
    copies::{
        driver::{Driver, NodeJobs},
        job::JOB_TIMEOUT,
    },
    metrics,
    replica::hosted::PROPOSAL_TIMEOUT,
};
use quarry_meta_state::{
    Shard,
    shard::{
        ShardCommand,
        tier::{Backlog, SpillJob, SpillTargets, SpilledFrame, TierCommand},
    },
};
use quarry_proto::{rpc, v1};
use quarry_raft::Term;
use quarry_wire::{ids::NodeId, units::LogTime};
use std::{cmp::Reverse, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// The pause between two rounds while there are disks.
const PAUSE: Duration = Duration::from_millis(25);
/// The pause while there are none, or while this node does not lead.
const IDLE_PAUSE: Duration = Duration::from_millis(500);
/// Only a slab that was used this recently is written again before the ring overwrites it.
const IN_USE: Duration = Duration::from_secs(60);
const JOBS_PER_NODE_MAX: usize = 1;

/// The state of the task during one term. Dropping it cancels the jobs.
struct Spills {
    term: Term,
    backlog: Backlog,
    jobs: Driver<Outcome>,
    nodes: NodeJobs,
}

/// The result of a job.
struct Outcome {
    node: NodeId,
    /// The frames that are now on disk, or `None` if the job has failed.
    written: Option<Vec<SpilledFrame>>,
}

impl TierJobs {
    /// Runs until dropped.
    pub(crate) async fn run_spills(self: Arc<Self>) {
        let shard = self.context.shard();
        let mut leading: Option<Spills> = None;
        loop {
            let statuses = self.context.liveness.cache_disks.all();
            let has_work = |state: &Shard| !statuses.is_empty() || state.nodes_with_disks().next().is_some();
            let term = match self.context.leader_term() {
                Some(term) if shard.hosted.read(has_work) => Some(term),
                _ => None,
            };
            if leading.as_ref().is_some_and(|spills| Some(spills.term) != term) {
                leading = None;
                // This node spills no more in that term, so its gauges return to zero, and eviction stops waiting for
                // disks.
                metrics::tier::record(shard.id, 0, 0);
                shard.tier.grace.lock().set_disks(SpillTargets::new());
            }
            let Some(term) = term else {
                sleep(IDLE_PAUSE).await;
                continue;
            };
            let spills = leading.get_or_insert_with(|| Spills::new(term));
            self.follow_disks(&statuses).await;
            self.start_spills(spills, &statuses);
            metrics::tier::record(shard.id, shard.hosted.read(Shard::values_on_disk), spills.backlog.bytes());
            if let Some(outcome) = spills.jobs.collect_or_wake(sleep(PAUSE)).await {
                spills.record(outcome);
            }
            while let Some(outcome) = spills.jobs.try_collect() {
                spills.record(outcome);
            }
        }
    }

    /// Updates the backlog, and starts a job on each idle node that has frames to write.
    fn start_spills(self: &Arc<Self>, spills: &mut Spills, statuses: &Statuses) {
        let shard = self.context.shard();
        let now = Instant::now();
        let Spills { backlog, jobs, nodes, .. } = spills;
        let mut targets = self.targets(statuses);
        // When the pause ends, the node's slabs are examined again, including those of its failed job.
        for node in nodes.paused(now) {
            targets.remove(&node);
        }
        let log_now = shard.hosted.log_now().unwrap_or(LogTime(0));
        let in_use = |slab| {
            let used = shard.leases.of(slab).last_used;
            // A new leader counts every slab as used at its election. Only a later use is a real one.
            used > shard.leases.inherited().last_used && used.after(IN_USE) > log_now
        };
        let rooms = shard.hosted.read(|state| {
            backlog.follow(state.spill_planner(), &targets, log_now, in_use);
            state.room()
        });
        let memory_of = |node: NodeId| rooms.get(&node).map_or(0, |room| room.lent);
        // Eviction may postpone a slab that is not spilled yet, but only for a disk that keeps up with its backlog.
        let mut keeping_up = targets.clone();
        keeping_up.retain(|node, _| backlog.keeps_up(*node, memory_of(*node)));
        shard.tier.grace.lock().set_disks(keeping_up);
        // While eviction is waiting for spills, a slab is due as soon as it is filled.
        backlog.set_hurried(shard.tier.grace.lock().is_hurried(log_now));
        let busy = nodes.busy(JOBS_PER_NODE_MAX);
        for (node, status) in statuses.iter().filter(|(node, _)| !busy.contains(node)) {
            if stop_id(status).is_some() && targets.contains_key(node) && !backlog.is_stopping(*node) {
                self.queue_hottest(backlog, &targets, *node, status.size_bytes);
            }
            let job = shard
                .hosted
                .read(|state| backlog.take(state.spill_planner(), &targets, *node, memory_of(*node), log_now));
            if !job.is_empty() {
                let this = Arc::clone(self);
                let node = *node;
                let spill = async move { Outcome { node, written: this.spill(node, job).await } };
                jobs.spawn_with_permit(nodes.start(node), spill, |outcome| outcome.written.is_none());
            } else if let Some(stop) = stop_id(status)
                && backlog.is_empty(*node)
            {
                // The reply to the node's next heartbeat tells it that this shard is done.
                shard.tier.record_spilled(*node, stop);
            }
        }
    }

    /// Queues the slabs of a stopping node, the most recently used first. All shards together fill at most three
    /// quarters of its ring, so that the last slabs do not overwrite the first.
    fn queue_hottest(&self, backlog: &mut Backlog, targets: &SpillTargets, node: NodeId, size_bytes: u64) {
        let shard = self.context.shard();
        let state = shard.hosted.frozen();
        let mut order = Vec::from_iter(state.slabs_of(node));
        order.sort_by_cached_key(|slab| Reverse(state.first_use(*slab).max(shard.leases.of(*slab).last_used)));
        let bytes_max = size_bytes / 4 * 3 / u64::from(self.context.groups.shard_count());
        backlog.stop(state.spill_planner(), targets, node, &order, bytes_max);
    }

    /// Has `node` write the job's frames to its ring, and records their positions in the shard. Returns the frames that
    /// were written, or `None` if the call or the proposal has failed.
    async fn spill(&self, node: NodeId, job: SpillJob) -> Option<Vec<SpilledFrame>> {
        let source =
            |it: &SpilledFrame| v1::MovedCopy { region: it.region.0, offset: it.offset.0, ..frame(&it.header) };
        let slab = |(_, frames): &(_, Vec<SpilledFrame>)| v1::SpilledSlab {
            namespace: frames[0].header.namespace.0,
            frames: frames.iter().map(source).collect(),
        };
        let call = rpc::spill_copies(&v1::SpillCopiesRequest { slabs: job.iter().map(slab).collect() });
        let reply = match self.context.holders.call(node, call, Instant::now() + JOB_TIMEOUT).await {
            Ok(reply) => reply,
            Err(why) => {
                tracing::debug!(%node, %why, "values not written to disk");
                return None;
            }
        };
        // The reply has one position per frame, in the order of the request.
        let mut positions = reply.positions.into_iter().map(written_position);
        let mut slabs = Vec::new();
        let mut written = Vec::new();
        for (grant, frames) in job {
            let mut placed = Vec::new();
            for (frame, position) in frames.into_iter().zip(&mut positions) {
                let Some(position) = position else { continue };
                placed.push((frame.slot, position));
                written.push(frame);
            }
            slabs.push((grant, placed));
        }
        if !written.is_empty() {
            let command = ShardCommand::Tier(TierCommand::Spilled { node, disk: reply.disk, slabs });
            self.context.shard().hosted.propose(command, Instant::now() + PROPOSAL_TIMEOUT).await.ok()?;
        }
        Some(written)
    }
}

impl Spills {
    fn new(term: Term) -> Self {
        Self { term, backlog: Backlog::default(), jobs: Driver::new(), nodes: NodeJobs::default() }
    }

    fn record(&mut self, outcome: Outcome) {
        if let Some(written) = outcome.written {
            self.backlog.record_written(outcome.node, &written);
        }
    }
}
