//! Copies durable values from journals into memory when they are read.
//!
//! Each shard has one task. It grants one slab at a time, so that its plans do not overlap and the requests that arrive
//! meanwhile share the next slab. The holders fill several slabs concurrently. A load never waits for memory and is
//! never retried: a reader that gets no copy streams the value from a journal.

use crate::{
    config::Watermarks,
    copies::{
        context::CopyContext,
        driver::{Driver, NodeJobs, Permit},
        job::{CopyJob, JOB_TIMEOUT, NoSlab},
    },
    lending, metrics,
    replica::{grants::REPLANS_MAX, hosted::PROPOSAL_TIMEOUT},
    shard::loads::{Demand, READ_WAIT_MAX},
};
use quarry_meta_state::{
    Shard,
    shard::{
        Shortage,
        durable::{LoadLimits, PlannedLoad},
    },
};
use quarry_proto::{
    refusal::Refusal,
    rpc,
    v1::{self},
};
use quarry_wire::{
    frame,
    ids::{NamespaceId, NodeId, RegionId, RegionIndex},
    key::Key,
    limits::extent_bytes,
    units::SlotSize,
};
use std::{collections::BTreeSet, sync::Arc};
use tokio::time::{Instant, timeout_at};

/// Maximum jobs in flight, excluding overdue ones.
const JOBS_MAX: usize = 8;
/// Maximum keys per plan. Planning holds the replica's lock, during which no log entry can be applied.
const CANDIDATES_MAX: usize = 512;

/// Serves the load queue of one shard.
pub(crate) struct LoadPlanner {
    context: CopyContext,
    /// A job is overdue after [`READ_WAIT_MAX`]. Readers do not wait for its holder again while it runs.
    nodes: NodeJobs,
}

impl LoadPlanner {
    pub(crate) fn new(context: CopyContext) -> Self {
        Self { context, nodes: NodeJobs::default() }
    }

    /// Runs until dropped.
    pub(crate) async fn run(self: Arc<Self>) {
        let shard = self.context.shard();
        let mut jobs = Driver::new();
        loop {
            for ((demand, namespace), keys) in shard.loads.take().await {
                for keys in keys.chunks(CANDIDATES_MAX) {
                    let mut keys = keys.to_vec();
                    let started = self.start_jobs(demand, namespace, &mut keys, &mut jobs).await;
                    shard.loads.finish(namespace, keys.iter().cloned());
                    match started {
                        Ok(()) if keys.is_empty() => {}
                        Ok(()) => self.request_room(namespace, &keys).await,
                        Err(refusal) => tracing::debug!(shard = shard.id.0, %refusal, "load not started"),
                    }
                }
            }
        }
    }

    /// Starts jobs for `keys`, and leaves in it those that get no slot.
    async fn start_jobs(
        self: &Arc<Self>,
        demand: Demand,
        namespace: NamespaceId,
        keys: &mut Vec<Key>,
        jobs: &mut Driver<()>,
    ) -> Result<(), Refusal> {
        let shard = self.context.shard();
        shard.admission.admit_load(namespace)?;
        let mut replans = 0;
        while !keys.is_empty() {
            while jobs.try_collect().is_some() {}
            shard.loads.finish_unwanted(namespace, keys, Instant::now());
            let Some(plan) = self.plan(demand, namespace, keys)? else { break };
            if let Some(until) = self.nodes.full_until(JOBS_MAX, READ_WAIT_MAX) {
                // A timeout makes a job overdue, which also admits the next one.
                _ = timeout_at(until, jobs.collect()).await;
                continue;
            }
            match CopyJob::propose("load", &self.context, plan.command.clone(), Instant::now() + PROPOSAL_TIMEOUT)
                .await?
            {
                Ok(job) => {
                    let taken: BTreeSet<Key> = plan.entries.iter().map(|entry| entry.key.clone()).collect();
                    keys.retain(|key| !taken.contains(key));
                    let node = job.grant.holders[0].region.node;
                    let permit = self.nodes.start(node);
                    jobs.spawn(Arc::clone(self).run_job(node, permit, job, plan));
                    replans = 0;
                }
                Err(NoSlab::StalePlan) if replans < REPLANS_MAX => replans += 1,
                Err(_) => break,
            }
        }
        Ok(())
    }

    /// The nodes that are silent or have just failed a load.
    fn failing_nodes(&self) -> BTreeSet<NodeId> {
        let mut nodes = self.context.unusable_nodes();
        nodes.extend(self.nodes.paused(Instant::now()));
        nodes
    }

    /// The failing nodes and those with an overdue job.
    fn avoided_nodes(&self) -> BTreeSet<NodeId> {
        let mut nodes = self.failing_nodes();
        nodes.extend(self.nodes.overdue(READ_WAIT_MAX));
        nodes
    }

    /// Plans one slab for some of `keys`. Returns `None` if no usable holder has room for any of them.
    fn plan(&self, demand: Demand, namespace: NamespaceId, keys: &[Key]) -> Result<Option<PlannedLoad>, Refusal> {
        let shard = self.context.shard();
        let at = shard.hosted.log_now()?;
        let plan = |avoid, reserve, reserve_max| {
            let limits = LoadLimits { avoid, draining_extents: shard.reclaim.draining(), reserve, reserve_max };
            shard.hosted.read(|state| state.plan_load(self.context.config.node, at, namespace, keys, &limits))
        };
        Ok(match demand {
            Demand::Read => {
                let watermarks = shard
                    .hosted
                    .read(|state| state.watermarks_at(self.context.config.eviction, shard.eviction.pace(at)));
                plan(self.avoided_nodes(), writers_reserve(watermarks), writers_reserve(self.context.config.eviction))
            }
            // A pin cannot read from a journal, so it leaves no reserve, and accepts a late holder if it must.
            Demand::Pin => plan(self.avoided_nodes(), 0, 0).or_else(|| plan(self.failing_nodes(), 0, 0)),
        })
    }

    async fn run_job(
        self: Arc<Self>,
        node: NodeId,
        permit: Permit,
        job: CopyJob,
        PlannedLoad { entries, pages, .. }: PlannedLoad,
    ) {
        let shard = self.context.shard();
        let deadline = Instant::now() + JOB_TIMEOUT;
        let grant = &job.grant;
        shard.eviction.record_grant(grant);
        let call_holder = |signed, reply_deadline| {
            let message = v1::LoadPagesRequest { grant: signed, pages: pages.iter().map(Into::into).collect() };
            let call = self.context.holders.call(node, rpc::load_pages(&message), reply_deadline);
            async move { vec![call.await.map_err(|why| (node, why))] }
        };
        let finished = job.run(&self.context, entries, deadline, call_holder).await;
        let loaded = finished
            .published
            .inspect_err(|refusal| tracing::debug!(grant = %grant.id, %refusal, "load not published"))
            .unwrap_or(0);
        // A reply may refuse every page without any fault of the holder, because the values were deleted meanwhile.
        permit.release(finished.has_failed_holder);
        metrics::durable::loaded(shard.id, loaded, pages.len() - loaded, grant.slot_size);
        shard.loads.finish(grant.namespace, pages.into_iter().map(|page| page.name.key));
    }

    /// Starts lending and eviction for the values that found no room, so that a later read can load them.
    async fn request_room(&self, namespace: NamespaceId, keys: &[Key]) {
        let shard = self.context.shard();
        let avoid = self.avoided_nodes();
        let needs: Vec<_> = shard
            .hosted
            .read(|state| keys.iter().filter_map(|key| needed_slot(state, namespace, key, &avoid)).collect());
        metrics::durable::loads_without_room(shard.id, needs.len());
        // Room is requested only for the largest value.
        let Some((slot_size, nodes)) = needs.into_iter().max() else { return };
        shard.eviction.report_memory_shortage(Shortage { namespace, slot_size });
        if let Err(refusal) =
            lending::request_extents_for_loads(&self.context.groups, shard, nodes, slot_size.0.into()).await
        {
            tracing::debug!(shard = shard.id.0, %refusal, "extents for loads not requested");
        }
    }
}

/// The memory that loads for readers leave free, in thousandths. It lies below the low watermark, so that loads trigger
/// eviction before they stop. Without eviction, loaded values stay in memory, so they get only half of it.
pub(super) const fn writers_reserve(watermarks: Watermarks) -> u16 {
    if watermarks.low == 0 { 500 } else { watermarks.low / 2 }
}

/// The slot size of a value that is not in memory, and the holders that could load it if they had room.
fn needed_slot(
    state: &Shard,
    namespace: NamespaceId,
    key: &Key,
    avoid: &BTreeSet<NodeId>,
) -> Option<(SlotSize, Vec<NodeId>)> {
    let located = state.locate(namespace, key, avoid).filter(|it| it.resident.is_empty())?;
    let slot_size = frame::slot_size(key.as_bytes().len(), located.content.payload_bytes)?;
    let can_get_room = |&node: &NodeId| {
        let region = state.region(RegionId { node, index: RegionIndex(0) });
        !state.is_drained(node) && region.is_some_and(|region| extent_bytes(region.bytes) >= u64::from(slot_size.0))
    };
    let available = located.journaled.iter().filter(|copy| copy.available).map(|copy| copy.node);
    let nodes: Vec<NodeId> = available.filter(can_get_room).collect();
    (!nodes.is_empty()).then_some((slot_size, nodes))
}
