//! Has data nodes write slabs to their disks, one job per node at a time, and records what they have written.

use super::{NOT_WRITTEN, TierJobs, disks::Statuses, frame};
use crate::{
    copies::{job::JOB_TIMEOUT, pauses::NodePauses},
    metrics,
    replica::hosted::PROPOSAL_TIMEOUT,
};
use quarry_meta_state::{
    Feature, Shard,
    shard::{
        ShardCommand,
        tier::{Backlog, SpillJob, SpillTargets, SpilledFrame, TierCommand},
    },
};
use quarry_proto::{rpc, v1};
use quarry_raft::Term;
use quarry_wire::{ids::NodeId, units::LogTime};
use std::{cmp::Reverse, collections::BTreeSet, sync::Arc, time::Duration};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

/// The pause between two rounds while there are disks, and while there are none.
const PAUSE: Duration = Duration::from_millis(25);
const IDLE_PAUSE: Duration = Duration::from_millis(500);
/// Only a slab that was used this recently is written again.
const IN_USE: Duration = Duration::from_secs(60);

/// What the task knows in one term.
#[derive(Default)]
struct Spills {
    backlog: Backlog,
    /// Each job returns its node, and the written frames unless it has failed.
    jobs: JoinSet<(NodeId, Option<Vec<SpilledFrame>>)>,
    busy: BTreeSet<NodeId>,
    pauses: NodePauses,
}

impl TierJobs {
    /// Runs until dropped.
    pub(crate) async fn run_spills(self: Arc<Self>) {
        let shard = self.shard();
        let mut leading: Option<(Term, Spills)> = None;
        loop {
            let statuses = self.liveness.cache_disks.all();
            let has_work = |state: &Shard| {
                state.supports(Feature::DiskTier) && (!statuses.is_empty() || state.nodes_with_disks().next().is_some())
            };
            let term = shard.hosted.leads().ok().filter(|_| shard.hosted.read(has_work));
            if leading.take_if(|(known, _)| Some(*known) != term).is_some() {
                metrics::tier::record(shard.id, 0, 0);
                shard.tier.grace.lock().set_disks(SpillTargets::new());
            }
            let Some(term) = term else {
                sleep(IDLE_PAUSE).await;
                continue;
            };
            let (_, spills) = leading.get_or_insert_with(|| (term, Spills::default()));
            self.follow_disks(&statuses).await;
            self.start_spills(spills, &statuses);
            metrics::tier::record(shard.id, shard.hosted.read(Shard::values_on_disk), spills.backlog.bytes());
            tokio::select! {
                () = sleep(PAUSE) => {}
                Some(Ok(ended)) = spills.jobs.join_next() => spills.end(ended),
            }
            while let Some(Ok(ended)) = spills.jobs.try_join_next() {
                spills.end(ended);
            }
        }
    }

    fn start_spills(self: &Arc<Self>, spills: &mut Spills, statuses: &Statuses) {
        let (shard, now) = (self.shard(), Instant::now());
        let Spills { backlog, jobs, busy, pauses } = spills;
        let mut targets = self.targets(statuses);
        // When the pause ends, the node's slabs are examined again, including those of its failed job.
        pauses.paused(now).for_each(|node| _ = targets.remove(&node));
        let log_now = shard.hosted.log_now().unwrap_or(LogTime(0));
        let in_use = |slab| {
            let used = shard.leases.of(slab).last_used;
            used > shard.leases.inherited().last_used && used.after(IN_USE) > log_now
        };
        let rooms = shard.hosted.read(|state| {
            backlog.follow(state, &targets, log_now, in_use);
            state.room()
        });
        let memory_of = |node: NodeId| rooms.get(&node).map_or(0, |room| room.lent);
        let mut keeping_up = targets.clone();
        keeping_up.retain(|node, _| backlog.keeps_up(*node, memory_of(*node)));
        shard.tier.grace.lock().set_disks(keeping_up);
        backlog.set_hurried(shard.tier.grace.lock().is_hurried(log_now));
        for (node, status) in statuses.iter().filter(|(node, _)| !busy.contains(node)).collect::<Vec<_>>() {
            if status.stop != 0 && targets.contains_key(node) && !backlog.is_stopping(*node) {
                self.queue_hottest(backlog, &targets, *node, status.size_bytes);
            }
            let job = shard.hosted.read(|state| backlog.take(state, &targets, *node, memory_of(*node), log_now));
            if !job.is_empty() {
                busy.insert(*node);
                let (this, node) = (Arc::clone(self), *node);
                jobs.spawn(async move { (node, this.spill(node, job).await) });
            } else if status.stop != 0 && backlog.is_empty(*node) {
                shard.tier.record_spilled(*node, status.stop);
            }
        }
    }

    /// Queues all slabs of a stopping node, the hottest first, but too few to overwrite those again.
    fn queue_hottest(&self, backlog: &mut Backlog, targets: &SpillTargets, node: NodeId, size_bytes: u64) {
        let (shard, state) = (self.shard(), self.shard().hosted.frozen());
        let mut order = Vec::from_iter(state.slabs_of(node));
        order.sort_by_cached_key(|slab| Reverse(state.first_use(*slab).max(shard.leases.of(*slab).last_used)));
        backlog.stop(&state, targets, node, &order, size_bytes / 4 * 3 / u64::from(self.groups.shard_count()));
    }

    /// Returns the frames that are written and recorded, or `None` after a failure.
    async fn spill(&self, node: NodeId, job: SpillJob) -> Option<Vec<SpilledFrame>> {
        let source =
            |it: &SpilledFrame| v1::MovedCopy { region: it.region.0, offset: it.offset.0, ..frame(&it.header) };
        let slab = |(_, frames): &(_, Vec<SpilledFrame>)| v1::SpilledSlab {
            namespace: frames[0].header.namespace.0,
            frames: frames.iter().map(source).collect(),
        };
        let call = rpc::spill_copies(&v1::SpillCopiesRequest { slabs: job.iter().map(slab).collect() });
        let reply = match self.holders.call(node, call, Instant::now() + JOB_TIMEOUT).await {
            Ok(reply) => reply,
            Err(why) => {
                tracing::debug!(%node, %why, "values not written to disk");
                return None;
            }
        };
        let mut positions = reply.positions.into_iter();
        let (mut slabs, mut written) = (Vec::new(), Vec::new());
        for (grant, frames) in job {
            let mut placed = Vec::new();
            for (frame, position) in frames.into_iter().zip(&mut positions).filter(|(_, at)| *at != NOT_WRITTEN) {
                placed.push((frame.slot, position));
                written.push(frame);
            }
            slabs.push((grant, placed));
        }
        if !written.is_empty() {
            let command = ShardCommand::Tier(TierCommand::Spilled { node, disk: reply.disk, slabs });
            self.shard().hosted.propose(command, Instant::now() + PROPOSAL_TIMEOUT).await.ok()?;
        }
        Some(written)
    }
}

impl Spills {
    fn end(&mut self, (node, written): (NodeId, Option<Vec<SpilledFrame>>)) {
        self.busy.remove(&node);
        if let Some(written) = written {
            self.backlog.record_written(node, &written);
            self.pauses.record_success(node);
        } else {
            self.pauses.record_failure(node, Instant::now());
        }
    }
}
