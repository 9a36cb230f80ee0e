//! Brings `cache` values back from disk when they are looked up.
//!
//! The task grants one slab at a time, so that its plans do not overlap, and each node fills several at once. Unlike a
//! durable value, a value on disk has no other way to its reader, so its load waits for eviction to make room.
//!
//! Lookups queue their keys in `shard/disk_loads.rs`, which gives each a [`Rank`] by the time that its caller has left.
//! A *round* goes once through the queue, in batches of one rank and namespace, the most urgent first. A batch is
//! *blocked* if some of its loads cannot start, for lack of memory or because their node is busy. The nodes of those
//! loads are *overloaded* for the rest of the round, and the task *sheds* (gives up) their less urgent loads.
//!
//! [`Round`] decides what to shed and when to stop. [`TierJobs`] reads the state, proposes grants and calls the nodes.

use super::{TierJobs, messages::frame};
use crate::{
    copies::{
        driver::{Driver, NodeJobs},
        job::{CopyJob, Finished, JOB_TIMEOUT},
        loads::writers_reserve,
    },
    lending,
    replica::hosted::PROPOSAL_TIMEOUT,
    shard::disk_loads::{Batch, Rank},
};
use quarry_meta_state::{
    Shard,
    shard::{
        CommitEntry, ShardCommand, Shortage,
        durable::LoadLimits,
        tier::{PlannedDiskLoad, TierCommand},
    },
};
use quarry_proto::{refusal::Refusal, rpc, v1};
use quarry_wire::{
    frame::FrameHeader,
    ids::{NamespaceId, NodeId},
    key::Key,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep};

const JOBS_PER_NODE_MAX: usize = 4;
/// A round starts no more loads after this many blocked batches.
const BLOCKED_MAX: usize = 8;
/// How soon values that have found no room are planned again.
const ROOM_PAUSE: Duration = Duration::from_millis(5);

/// The loads that the task has started.
struct Loads {
    jobs: Driver<Finished>,
    nodes: NodeJobs,
}

/// The overload that one round has found so far. No I/O.
#[derive(Default)]
struct Round {
    /// For each overloaded node, the rank of its most urgent load that could not start.
    overloaded: BTreeMap<NodeId, Rank>,
    blocked_batches: usize,
}

impl Round {
    /// Whether `node` sheds its loads of `rank`, because a more urgent one could not start. Smaller is more urgent.
    fn sheds(&self, node: NodeId, rank: Rank) -> bool {
        self.overloaded.get(&node).is_some_and(|blocked| *blocked < rank)
    }

    fn sheds_on_any_node(&self, rank: Rank) -> bool {
        self.overloaded.values().any(|blocked| *blocked < rank)
    }

    const fn may_start_loads(&self) -> bool {
        self.blocked_batches < BLOCKED_MAX
    }

    /// Records a blocked batch, and the `nodes` of its loads that could not start.
    fn record_blocked(&mut self, rank: Rank, nodes: Vec<NodeId>) {
        self.blocked_batches += 1;
        for node in nodes {
            self.overloaded.entry(node).or_insert(rank);
        }
    }
}

impl TierJobs {
    /// Runs until dropped.
    pub(crate) async fn run_loads(self: Arc<Self>) {
        let queue = &self.context.shard().tier.loads;
        let mut loads = Loads { jobs: Driver::new(), nodes: NodeJobs::default() };
        let mut has_waiting = false;
        loop {
            let request_or_retry = async move {
                tokio::select! {
                    () = queue.requested() => {}
                    () = sleep(ROOM_PAUSE), if has_waiting => {}
                }
            };
            loads.jobs.collect_or_wake(request_or_retry).await;
            let batches = queue.waiting(Instant::now());
            has_waiting = !batches.is_empty();
            self.serve(&mut loads, batches).await;
        }
    }

    /// Runs one round over `batches`, the most urgent first. A key that is neither started nor shed stays queued.
    async fn serve(self: &Arc<Self>, loads: &mut Loads, batches: Vec<Batch>) {
        let shard = self.context.shard();
        let mut round = Round::default();
        for Batch { rank, namespace, mut keys } in batches {
            let node_of = |state: &Shard, key: &Key| state.loadable(namespace, key).map(|value| value.node);
            if round.sheds_on_any_node(rank) {
                let is_shed =
                    |state: &Shard, key: &Key| node_of(state, key).is_some_and(|node| round.sheds(node, rank));
                let shed = shard.hosted.read(|state| keys.extract_if(.., |key| is_shed(state, key)).collect());
                shard.tier.loads.shed(namespace, shed, rank, Instant::now());
            }
            if !round.may_start_loads() {
                continue;
            }
            if let Err(refusal) = self.start_loads(loads, namespace, &mut keys).await {
                tracing::debug!(shard = shard.id.0, %refusal, "load from disk not started");
                shard.tier.loads.finish(namespace, keys.drain(..));
            }
            if !keys.is_empty() {
                let nodes = shard.hosted.read(|state| keys.iter().filter_map(|key| node_of(state, key)).collect());
                round.record_blocked(rank, nodes);
            }
        }
    }

    /// Starts jobs for `keys`, and leaves in it those that wait for room or for their node.
    async fn start_loads(
        self: &Arc<Self>,
        loads: &mut Loads,
        namespace: NamespaceId,
        keys: &mut Vec<Key>,
    ) -> Result<(), Refusal> {
        let shard = self.context.shard();
        shard.admission.admit_load(namespace)?;
        self.finish_unloadable(&loads.nodes, namespace, keys);
        while !keys.is_empty() {
            while loads.jobs.try_collect().is_some() {}
            let Some(plan) = self.plan_load(namespace, keys, loads.nodes.busy(JOBS_PER_NODE_MAX))? else {
                return self.request_room(namespace, keys, &loads.nodes.busy(JOBS_PER_NODE_MAX)).await;
            };
            let proposed =
                CopyJob::propose("disk load", &self.context, plan.command.clone(), Instant::now() + PROPOSAL_TIMEOUT);
            let Ok(job) = proposed.await? else { break };
            let taken: BTreeSet<&Key> = plan.entries.iter().map(|entry| &entry.key).collect();
            keys.retain(|key| !taken.contains(key));
            // Eviction spares the new slab while a caller still waits to read it.
            if let Some(gone_at) = shard.tier.loads.start(namespace, taken) {
                shard.tier.await_slabs([job.grant.id.sequence], gone_at);
            }
            let permit = loads.nodes.start(job.grant.holders[0].region.node);
            loads.jobs.spawn_with_permit(permit, Arc::clone(self).load(job, plan), |ended| ended.has_failed_holder);
        }
        Ok(())
    }

    /// Removes the `keys` that are no longer only on disk, or whose node is failing, and wakes their callers.
    fn finish_unloadable(&self, nodes: &NodeJobs, namespace: NamespaceId, keys: &mut Vec<Key>) {
        let shard = self.context.shard();
        let mut failing = self.context.unusable_nodes();
        failing.extend(nodes.paused(Instant::now()));
        let is_unloadable =
            |state: &Shard, key: &Key| state.loadable(namespace, key).is_none_or(|value| failing.contains(&value.node));
        let unloadable: Vec<Key> =
            shard.hosted.read(|state| keys.extract_if(.., |key| is_unloadable(state, key)).collect());
        shard.tier.loads.finish(namespace, unloadable);
    }

    /// Plans one slab for some of `keys`, on a node outside `avoid`. Returns `None` if none of them finds room.
    fn plan_load(
        &self,
        namespace: NamespaceId,
        keys: &[Key],
        avoid: BTreeSet<NodeId>,
    ) -> Result<Option<PlannedDiskLoad>, Refusal> {
        let shard = self.context.shard();
        let at = shard.hosted.log_now()?;
        let pace = shard.eviction.pace(at);
        let draining_extents = shard.reclaim.draining();
        Ok(shard.hosted.read(|state| {
            // The reserve is free memory that loads must leave to writers. Eviction may free no more than that, so a
            // constant reserve could starve the loads. It applies only while writers wait, or if eviction is off (`low`
            // is 0).
            let writers_go_first = shard.eviction.writers_wait() || self.context.config.eviction.low == 0;
            let reserve = if writers_go_first {
                writers_reserve(state.watermarks_at(self.context.config.eviction, pace))
            } else {
                0
            };
            let limits = LoadLimits { avoid, draining_extents, reserve, reserve_max: reserve };
            state.plan_disk_load(self.context.config.node, at, namespace, keys, &limits)
        }))
    }

    /// Starts lending and eviction for those of `keys` whose node is not `busy`.
    async fn request_room(&self, namespace: NamespaceId, keys: &[Key], busy: &BTreeSet<NodeId>) -> Result<(), Refusal> {
        let shard = self.context.shard();
        let mut needs: Vec<_> =
            shard.hosted.read(|state| keys.iter().filter_map(|key| state.loadable(namespace, key)).collect());
        needs.retain(|value| !busy.contains(&value.node));
        let Some(slot_size) = needs.iter().map(|value| value.slot_size).max() else { return Ok(()) };
        shard.eviction.report_unmet(needs.iter().map(|value| u64::from(value.slot_size.0)).sum());
        shard.eviction.report_memory_shortage(Shortage { namespace, slot_size });
        let nodes: BTreeSet<NodeId> = needs.into_iter().map(|value| value.node).collect();
        lending::request_extents_for_loads(&self.context.groups, shard, nodes.into_iter().collect(), slot_size.0.into())
            .await
    }

    /// Has the holder read the frames from its ring into the granted slab, publishes them, and wakes their callers.
    async fn load(
        self: Arc<Self>,
        job: CopyJob,
        PlannedDiskLoad { disk, entries, positions, .. }: PlannedDiskLoad,
    ) -> Finished {
        let shard = self.context.shard();
        let grant = &job.grant;
        let node = grant.holders[0].region.node;
        let namespace = grant.namespace;
        shard.eviction.record_grant(grant);
        let frames = frames_to_load(namespace, &entries, &positions);
        let keys = Vec::from_iter(entries.iter().map(|entry| entry.key.clone()));
        // The holder reports the frames that it cannot read, as indexes into `frames`.
        let mut lost = Vec::new();
        let call_holder = |signed, reply_deadline| {
            let call = rpc::load_copies(&v1::LoadCopiesRequest { grant: signed, disk, frames });
            let holders = &self.context.holders;
            let lost = &mut lost;
            async move {
                match holders.call(node, call, reply_deadline).await {
                    Ok(reply) => {
                        *lost = reply.lost;
                        vec![Ok(reply.loaded.unwrap_or_default())]
                    }
                    Err(why) => vec![Err((node, why))],
                }
            }
        };
        let finished = job.run(&self.context, entries, Instant::now() + JOB_TIMEOUT, call_holder).await;
        if !lost.is_empty() {
            let positions =
                lost.iter().filter_map(|index| positions.get(*index as usize).copied()).take(keys.len()).collect();
            let command = ShardCommand::Tier(TierCommand::Lost { node, positions });
            // If this proposal fails, the next load of these values reports their loss again.
            drop(shard.hosted.propose(command, Instant::now() + PROPOSAL_TIMEOUT).await);
        }
        // A load grant is exempt from the quota, so eviction restores it afterwards.
        let shortage = Shortage { namespace, slot_size: grant.slot_size };
        if shard.hosted.read(|state| state.lacks_quota(shortage).is_some()) {
            shard.eviction.report_quota_shortage(shortage);
        }
        shard.tier.loads.finish(namespace, keys);
        finished
    }
}

/// Describes each entry to its holder: the expected header, its position in the ring, and the slot to fill.
fn frames_to_load(namespace: NamespaceId, entries: &[CommitEntry], positions: &[u64]) -> Vec<v1::MovedCopy> {
    let describe = |(entry, position): (&CommitEntry, &u64)| {
        let CommitEntry { slot, ref key, version, kind, payload_bytes, payload_crc, .. } = *entry;
        let header = FrameHeader { namespace, key: key.clone(), version, kind, payload_bytes, payload_crc };
        v1::MovedCopy { slot: slot.0, offset: *position, ..frame(&header) }
    };
    entries.iter().zip(positions).map(describe).collect()
}
