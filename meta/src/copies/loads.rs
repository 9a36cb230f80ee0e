//! Copies durable values from journals into memory when they are read.
//!
//! Each shard has one task. It grants one slab at a time, so that its plans do not overlap and the requests that arrive
//! meanwhile share the next slab. The holders fill several slabs concurrently. A load never waits for memory and is
//! never retried: a reader that gets no copy streams the value from a journal.

use crate::{
    config::{MetaConfig, Watermarks},
    copies::{
        job::{CopyJob, JOB_TIMEOUT, NoSlab},
        pauses::NodePauses,
    },
    datanodes::{holders::Holders, liveness::NodeLiveness},
    groups::Groups,
    lending, metrics,
    replica::{grants::REPLANS_MAX, hosted::PROPOSAL_TIMEOUT},
    shard::{
        HostedShard,
        loads::{Demand, READ_WAIT_MAX},
    },
};
use parking_lot::Mutex;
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
    ids::{GrantId, NamespaceId, NodeId, RegionId, RegionIndex},
    key::Key,
    limits::extent_bytes,
    units::SlotSize,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};
use tokio::{
    task::JoinSet,
    time::{Instant, timeout_at},
};

/// Maximum jobs in flight, excluding overdue ones.
const JOBS_MAX: usize = 8;
/// Maximum keys per plan. Looking them up blocks applies.
const CANDIDATES_MAX: usize = 512;

/// Serves the load queue of one shard.
pub(crate) struct LoadPlanner {
    config: Arc<MetaConfig>,
    groups: Arc<Groups>,
    liveness: Arc<NodeLiveness>,
    holders: Arc<Holders>,
    index: usize,
    /// The holder of each job in flight, and when the job becomes overdue. Readers do not wait for such a holder again.
    running: Mutex<BTreeMap<GrantId, (NodeId, Instant)>>,
    pauses: Mutex<NodePauses>,
}

impl LoadPlanner {
    pub(crate) fn new(
        config: Arc<MetaConfig>,
        groups: Arc<Groups>,
        liveness: Arc<NodeLiveness>,
        holders: Arc<Holders>,
        index: usize,
    ) -> Self {
        Self { config, groups, liveness, holders, index, running: Mutex::default(), pauses: Mutex::default() }
    }

    fn shard(&self) -> &HostedShard {
        &self.groups.shards[self.index]
    }

    /// Runs until dropped.
    pub(crate) async fn run(self: Arc<Self>) {
        let shard = self.shard();
        let mut jobs = JoinSet::new();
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
        jobs: &mut JoinSet<()>,
    ) -> Result<(), Refusal> {
        let shard = self.shard();
        let mut replans = 0;
        while !keys.is_empty() {
            while jobs.try_join_next().is_some() {}
            shard.loads.finish_unwanted(namespace, keys, Instant::now());
            let Some(plan) = self.plan(demand, namespace, keys)? else { break };
            if let Some(until) = self.busy_until(Instant::now()) {
                // A timeout makes a job overdue, which also admits the next one.
                drop(timeout_at(until, jobs.join_next()).await);
                continue;
            }
            match CopyJob::propose("load", shard, plan.command.clone(), Instant::now() + PROPOSAL_TIMEOUT).await? {
                Ok(job) => {
                    let taken: BTreeSet<Key> = plan.entries.iter().map(|entry| entry.key.clone()).collect();
                    keys.retain(|key| !taken.contains(key));
                    let node = job.grant.holders[0].region.node;
                    self.running.lock().insert(job.grant.id, (node, Instant::now() + READ_WAIT_MAX));
                    jobs.spawn(Arc::clone(self).run_job(node, job, plan));
                    replans = 0;
                }
                Err(NoSlab::StalePlan) if replans < REPLANS_MAX => replans += 1,
                Err(_) => break,
            }
        }
        Ok(())
    }

    /// When the next job becomes overdue, if no further job may start now.
    fn busy_until(&self, now: Instant) -> Option<Instant> {
        let running = self.running.lock();
        let timely = running.values().map(|(_, overdue_at)| *overdue_at).filter(|overdue_at| now < *overdue_at);
        timely.clone().min().filter(|_| timely.count() >= JOBS_MAX)
    }

    /// The nodes that are silent or have just failed a load.
    fn failing_nodes(&self) -> BTreeSet<NodeId> {
        let mut nodes = self.liveness.unusable_nodes(&self.groups.directory, &[]);
        nodes.extend(self.pauses.lock().paused(Instant::now()));
        nodes
    }

    /// The failing nodes and those with an overdue job.
    fn avoided_nodes(&self) -> BTreeSet<NodeId> {
        let mut nodes = self.failing_nodes();
        let now = Instant::now();
        nodes.extend(self.running.lock().values().filter(|(_, overdue_at)| *overdue_at <= now).map(|(node, _)| *node));
        nodes
    }

    fn plan(&self, demand: Demand, namespace: NamespaceId, keys: &[Key]) -> Result<Option<PlannedLoad>, Refusal> {
        let shard = self.shard();
        let at = shard.hosted.log_now()?;
        let plan = |avoid, reserve, reserve_max| {
            let limits = LoadLimits { avoid, draining_extents: shard.reclaim.draining(), reserve, reserve_max };
            shard.hosted.read(|state| state.plan_load(self.config.node, at, namespace, keys, &limits))
        };
        Ok(match demand {
            Demand::Read => {
                let watermarks =
                    shard.hosted.read(|state| state.watermarks_at(self.config.eviction, shard.eviction.pace(at)));
                plan(self.avoided_nodes(), writers_reserve(watermarks), writers_reserve(self.config.eviction))
            }
            Demand::Pin => plan(self.avoided_nodes(), 0, 0).or_else(|| plan(self.failing_nodes(), 0, 0)),
        })
    }

    async fn run_job(self: Arc<Self>, node: NodeId, job: CopyJob, PlannedLoad { entries, pages, .. }: PlannedLoad) {
        let shard = self.shard();
        let deadline = Instant::now() + JOB_TIMEOUT;
        let grant = &job.grant;
        shard.eviction.record_grant(grant);
        let call_holder = |signed, reply_deadline| {
            let message = v1::LoadPagesRequest { grant: signed, pages: pages.iter().map(Into::into).collect() };
            let call = self.holders.call(node, rpc::load_pages(&message), reply_deadline);
            async move { vec![call.await.map_err(|why| (node, why))] }
        };
        let finished = job.run(&self.config, &self.holders, shard, entries, deadline, call_holder).await;
        let loaded = finished
            .published
            .inspect_err(|refusal| tracing::debug!(grant = %grant.id, %refusal, "load not published"))
            .unwrap_or(0);
        // A reply may refuse every page without any fault of the holder, because the values were deleted meanwhile.
        if finished.has_failed_holder {
            self.pauses.lock().record_failure(node, Instant::now());
        } else {
            self.pauses.lock().record_success(node);
        }
        metrics::durable::loaded(shard.id, loaded, pages.len() - loaded, grant.slot_size);
        self.running.lock().remove(&grant.id);
        shard.loads.finish(grant.namespace, pages.into_iter().map(|page| page.name.key));
    }

    /// Starts lending and eviction for the values that found no room, so that a later read can load them.
    async fn request_room(&self, namespace: NamespaceId, keys: &[Key]) {
        let shard = self.shard();
        let avoid = self.avoided_nodes();
        let needs: Vec<_> = shard
            .hosted
            .read(|state| keys.iter().filter_map(|key| needed_slot(state, namespace, key, &avoid)).collect());
        metrics::durable::loads_without_room(shard.id, needs.len());
        let Some((slot_size, nodes)) = needs.into_iter().max() else { return };
        shard.eviction.report_memory_shortage(Shortage { namespace, slot_size });
        if let Err(refusal) = lending::request_extents_for_loads(&self.groups, shard, nodes, slot_size.0.into()).await {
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
