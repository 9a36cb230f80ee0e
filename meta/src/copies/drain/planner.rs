//! The task that moves one shard's `cache` values off draining data nodes. The meta node starts one for each shard, and
//! it is active only on the shard's leader.
//!
//! It works in passes: a pass scans the shard, seals the open grants on the draining nodes, and executes the steps of
//! [`Shard::plan_drain`] until the backlog is used up. The next pass finds every value that stayed, whether it was
//! pinned, its job failed or an earlier leader had planned it.
//!
//! If the other nodes lack room, the pass borrows an extent, evicts their slabs (`Step::Evict`), or gives up the
//! coldest values of the draining node itself (`Step::Drop`).

use super::window::Window;
use crate::{
    calls::{refusals, refusals::unexpected_outcome},
    copies::{
        context::CopyContext,
        driver::{Driver, NodeJobs},
        job::{CopyJob, JOB_TIMEOUT, NoSlab},
        moves::{copies_to_move, fetch_at, inherit_use, move_at},
    },
    lending, metrics,
    replica::hosted::PROPOSAL_TIMEOUT,
    shard::drains::Blocked,
};
use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use parking_lot::Mutex;
use quarry_meta_state::{
    Directory, Shard,
    lending::IncomingExtent,
    shard::{
        ShardCommand, ShardOutcome,
        drain::{Backlog, Job, Limits, Obstacle, Planned, Step},
    },
};
use quarry_proto::{refusal::Refusal, v1};
use quarry_raft::Term;
use quarry_wire::{
    backoff::Backoff,
    ids::{GrantId, NodeId},
    limits::{HORIZON_AHEAD, QUARANTINE},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep},
};

/// Interval of the check for draining nodes.
const POLL: Duration = Duration::from_millis(250);
/// The pauses between passes that achieve nothing.
const RETRY: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
/// Such a pause is also at least this multiple of the scan time.
const PAUSE_FACTOR: u32 = 20;
/// The pause of [`Step::Wait`].
const WAIT_PAUSE: Duration = Duration::from_millis(50);
/// How long a pass waits for quarantined memory, or for an extent of another shard, before it evicts.
const ROOM_TIMEOUT: Duration = Duration::from_secs(15);

// Memory that the drain has freed must come back before it evicts more.
const _: () = assert!(ROOM_TIMEOUT.as_secs() > HORIZON_AHEAD.as_secs() + QUARANTINE.as_secs());

/// Drains data nodes for one shard.
pub(crate) struct DrainPlanner {
    context: CopyContext,
    /// The pauses of failing holders, which outlast a pass.
    node_jobs: NodeJobs,
}

/// The leadership and the draining nodes for which a pass was planned. Any change ends the pass.
#[derive(PartialEq, Eq)]
struct DrainScope {
    term: Term,
    nodes: BTreeSet<NodeId>,
}

/// The state of one pass. Dropping it cancels its jobs, whose grants then expire.
struct Pass {
    backlog: Backlog,
    jobs: Driver<Outcome>,
    window: Window,
    /// When the pass last started a job or freed memory.
    advanced_at: Instant,
    /// Whether the pass has stopped waiting for extents from other shards, because one did not come in time.
    has_given_up_on_donors: bool,
    /// The nodes for which the pass has moved or evicted a value.
    served: BTreeSet<NodeId>,
    /// The first obstacle of each node. Last copies go first, so it is the one that matters.
    blocked: BTreeMap<NodeId, Blocked>,
}

/// The result of a job.
struct Outcome {
    /// The draining nodes whose values the job moves.
    nodes: Vec<NodeId>,
    slab_bytes: u64,
    has_moved: bool,
    /// The duration of the job, or why it left values behind.
    took: Result<Duration, String>,
}

impl DrainPlanner {
    pub(crate) fn new(context: CopyContext) -> Self {
        Self { context, node_jobs: NodeJobs::default() }
    }

    /// Returns `None` if this node does not lead the shard.
    fn scope(&self) -> Option<DrainScope> {
        let term = self.context.leader_term()?;
        let nodes = self.context.shard().hosted.read(|state| state.drained().collect());
        Some(DrainScope { term, nodes })
    }

    /// Runs until dropped.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut pause = Duration::ZERO;
        loop {
            let scope = self.scope();
            if let Some(DrainScope { term, nodes }) = &scope {
                self.context.shard().drains.follow(*term, nodes);
            }
            let Some(scope) = scope.filter(|scope| !scope.nodes.is_empty()) else {
                pause = Duration::ZERO;
                sleep(POLL).await;
                continue;
            };
            let began = Instant::now();
            let mut pass = Pass::new(self.scan(scope.term).await);
            let scan_time = began.elapsed();
            match self.execute(&mut pass, &scope).await {
                Ok(()) => self.conclude(&pass, &scope.nodes),
                Err(refusal) => tracing::debug!(shard = self.context.shard().id.0, %refusal, "drain interrupted"),
            }
            if pass.served.is_empty() {
                pause = RETRY.after(pause);
                sleep(pause.max(scan_time * PAUSE_FACTOR)).await;
            } else {
                pause = Duration::ZERO;
                sleep(scan_time).await;
            }
        }
    }

    /// Finds the slabs and the open grants on the draining nodes.
    async fn scan(self: &Arc<Self>, term: Term) -> Backlog {
        self.context.shard().hosted.read(|state| self.context.shard().leases.enter(term, state));
        let silent = self.context.unusable_nodes();
        let this = Arc::clone(self);
        let scan = move || {
            let shard = this.context.shard();
            let state = shard.hosted.frozen();
            // The directory is read second. Otherwise a stop that begins in between would count as an operator's drain.
            let stopping = this.context.groups.directory.read(Directory::stopping_nodes);
            state.drain_backlog(&silent, &stopping, |slab| shard.leases.of(slab).last_used)
        };
        // The task is cancelled only when the runtime shuts down.
        spawn_blocking(scan).await.unwrap_or_default()
    }

    /// Executes steps until the backlog is used up or obsolete, and waits for the jobs.
    async fn execute(self: &Arc<Self>, pass: &mut Pass, scope: &DrainScope) -> Result<(), Refusal> {
        let shard = self.context.shard();
        let deadline = Instant::now() + PROPOSAL_TIMEOUT;
        let seals = pass.backlog.open.iter().map(|open| ShardCommand::Seal { grant: open.grant, fill: open.fill });
        let seals: Vec<_> = seals.map(|seal| shard.hosted.propose(seal, deadline)).collect();
        try_join_all(seals).await?;
        let result = loop {
            pass.collect_jobs(|pass| pass.window.is_open()).await;
            if self.scope().as_ref() != Some(scope) {
                break Err(refusals::not_ready("the leader or the draining nodes have changed", refusals::RETRY));
            }
            match self.step(pass).await {
                Ok(true) => {}
                Ok(false) => break Ok(()),
                Err(refusal) => break Err(refusal),
            }
        };
        // Wait for all running jobs.
        pass.collect_jobs(|_| false).await;
        result
    }

    /// Plans and executes one step. Returns false if there is none.
    async fn step(self: &Arc<Self>, pass: &mut Pass) -> Result<bool, Refusal> {
        let shard = self.context.shard();
        let at = shard.hosted.log_now()?;
        // The limits read the directory, and must do so before the shard is read. In the other order, an extent that is
        // lent in between would appear in neither.
        let mut limits = self.limits(pass);
        let state: Shard = shard.hosted.frozen();
        limits.watermarks = state.watermarks_at(self.context.config.eviction, shard.eviction.pace(at));
        let last_used = |slab| shard.leases.of(slab).last_used;
        let planned = state.plan_drain(self.context.config.node, at, &mut pass.backlog, &limits, last_used);
        drop(state);
        let Some(Planned { nodes, step }) = planned else { return Ok(false) };
        match step {
            Step::Move(job) => self.start_job(pass, nodes, *job).await?,
            Step::Borrow { nodes, slot_size } => {
                let deadline = Instant::now() + PROPOSAL_TIMEOUT;
                lending::request_extents(shard, &nodes, slot_size.0.into(), deadline).await?;
                if !lending::wait_for_room(shard, &nodes, slot_size.0.into(), deadline).await {
                    pass.has_given_up_on_donors |= pass.advanced_at.elapsed() > ROOM_TIMEOUT;
                }
            }
            Step::Wait => sleep(WAIT_PAUSE).await,
            Step::Evict(slabs) => {
                let values = self.evict(pass, &nodes, &slabs).await?;
                shard.drains.update(&nodes, |tally| tally.evicted += values);
            }
            Step::Drop(slabs) => {
                let values = self.evict(pass, &nodes, &slabs).await?;
                tracing::info!(shard = shard.id.0, ?nodes, values, "coldest values of a draining node dropped");
                shard.drains.update(&nodes, |tally| tally.dropped += values);
            }
            Step::Leave(obstacle) => pass.block(&nodes, &describe(obstacle)),
        }
        Ok(true)
    }

    /// Gathers the input to the next plan that is not in the replicated state.
    fn limits(&self, pass: &Pass) -> Limits {
        let shard = self.context.shard();
        let mut limits = Limits::default();
        limits.configured = self.context.config.eviction;
        limits.job_bytes = pass.window.job_bytes();
        limits.failing = self.context.unusable_nodes();
        limits.failing.extend(self.node_jobs.paused(Instant::now()));
        limits.draining_extents = shard.reclaim.draining();
        limits.incoming = (*self.context.groups.lendable()).clone();
        if !pass.has_given_up_on_donors {
            for (node, (incoming, _)) in lending::expected_extents(&self.context.groups, shard.id) {
                let (IncomingExtent::Reclaimable(bytes) | IncomingExtent::Compacted(bytes)) = incoming;
                limits.incoming.entry(node).or_insert(bytes);
            }
        }
        limits.is_busy = !pass.jobs.is_empty();
        limits.is_overdue = pass.advanced_at.elapsed() > ROOM_TIMEOUT;
        limits
    }

    /// Proposes the grant of a move off the draining `nodes`, and runs the move in the background.
    async fn start_job(self: &Arc<Self>, pass: &mut Pass, nodes: Vec<NodeId>, job: Job) -> Result<(), Refusal> {
        let shard = self.context.shard();
        match CopyJob::propose("drain", &self.context, job.plan.command.clone(), Instant::now() + PROPOSAL_TIMEOUT)
            .await?
        {
            Ok(granted) => {
                pass.backlog.remove(&job);
                inherit_use(&shard.hosted, &shard.leases, &granted.grant, &job.plan);
                shard.drains.update(&nodes, |tally| tally.is_settled = false);
                pass.window.start(granted.grant.slab_bytes());
                pass.advanced_at = Instant::now();
                pass.jobs.spawn(Arc::clone(self).run_job(nodes, granted, job));
            }
            // A writer has taken the place. The next plan sees its grant.
            Err(NoSlab::StalePlan) => {}
            Err(NoSlab::Refused) => pass.backlog.remove(&job),
        }
        Ok(())
    }

    /// Fills and publishes the granted slab. A new holder fetches the frames from the source, and a holder that stays
    /// copies them within its memory.
    async fn run_job(self: Arc<Self>, nodes: Vec<NodeId>, granted: CopyJob, job: Job) -> Outcome {
        let shard = self.context.shard();
        let grant = &granted.grant;
        let began = Instant::now();
        let failure = Mutex::new(None);
        let fill = async |node: NodeId, signed: Bytes, deadline: Instant| {
            let copies_at = |node| v1::MoveCopiesRequest {
                grant: signed,
                entries: copies_to_move(node, &job.plan.entries, &job.plan.from),
            };
            let result = if job.targets.contains(&node) {
                fetch_at(&self.context.holders, node, job.source, copies_at(job.source), deadline).await
            } else {
                move_at(&self.context.holders, node, copies_at(node), deadline).await
            };
            match &result {
                Ok(reply) if reply.refused.is_empty() => self.node_jobs.record_success(node),
                Ok(_) => *failure.lock() = Some(format!("{node} could not copy some values, which may be damaged")),
                Err((_, why)) => {
                    self.node_jobs.record_failure(node);
                    *failure.lock() = Some(format!("{node} failed to copy: {}", why.summary()));
                }
            }
            result
        };
        let call_holders = |signed: Bytes, deadline| {
            let calls: Vec<_> = grant.holders.iter().map(|it| fill(it.region.node, signed.clone(), deadline)).collect();
            join_all(calls)
        };
        let entries = job.plan.entries.clone();
        let finished = granted.run(&self.context, entries, began + JOB_TIMEOUT, call_holders).await;
        let moved = *finished.published.as_ref().unwrap_or(&0);
        let bytes = moved as u64 * u64::from(grant.slot_size.0);
        metrics::moved(shard.id, moved, bytes * grant.holders.len() as u64);
        shard.drains.update(&nodes, |tally| {
            tally.moved += moved as u64;
            tally.moved_bytes += bytes;
            if moved > 0 {
                tally.blocked = None;
            }
        });
        let failure = failure.lock().take().or_else(|| finished.published.err().map(|refusal| refusal.to_string()));
        let took = match failure {
            Some(why) => Err(why),
            None => Ok(began.elapsed()),
        };
        Outcome { nodes, slab_bytes: grant.slab_bytes(), has_moved: moved > 0, took }
    }

    /// Evicts `slabs` for the drain of `nodes`. Returns the number of values that they held.
    async fn evict(&self, pass: &mut Pass, nodes: &[NodeId], slabs: &[GrantId]) -> Result<u64, Refusal> {
        let shard = self.context.shard();
        let done = shard.propose_eviction(slabs, Instant::now() + PROPOSAL_TIMEOUT).await?;
        let ShardOutcome::Evict(outcomes) = done.outcome else { return Err(unexpected_outcome(&done.outcome)) };
        let mut values = 0;
        // A slab may have been pinned since the plan.
        for evicted in outcomes.into_iter().flatten() {
            metrics::evicted(shard.id, evicted);
            pass.served.extend(nodes);
            pass.advanced_at = Instant::now();
            values += u64::from(evicted.values);
        }
        Ok(values)
    }

    /// Records the result of a complete pass for `DrainProgress`. A node is *settled* if the pass could do nothing for
    /// it, and no open grant can add a value there.
    fn conclude(&self, pass: &Pass, nodes: &BTreeSet<NodeId>) {
        for node in nodes {
            let is_stuck = !pass.served.contains(node);
            self.context.shard().drains.update(&[*node], |tally| {
                tally.is_settled = is_stuck && !pass.backlog.written.contains(node);
                tally.blocked = if is_stuck { pass.blocked.get(node).cloned() } else { None };
            });
        }
    }
}

impl Pass {
    fn new(backlog: Backlog) -> Self {
        Self {
            backlog,
            jobs: Driver::new(),
            window: Window::new(),
            advanced_at: Instant::now(),
            has_given_up_on_donors: false,
            served: BTreeSet::new(),
            blocked: BTreeMap::new(),
        }
    }

    /// Takes the outcomes of the finished jobs, and waits for further ones until `is_enough`.
    async fn collect_jobs(&mut self, is_enough: impl Fn(&Self) -> bool) {
        loop {
            let joined = if is_enough(self) { self.jobs.try_collect() } else { self.jobs.collect().await };
            let Some(Outcome { nodes, slab_bytes, has_moved, took }) = joined else { return };
            self.window.finish(slab_bytes, took.as_ref().ok().copied());
            if has_moved {
                self.served.extend(&nodes);
            }
            if let Err(why) = took {
                self.block(&nodes, &Blocked { why, is_transient: true });
            }
        }
    }

    fn block(&mut self, nodes: &[NodeId], blocked: &Blocked) {
        for node in nodes {
            self.blocked.entry(*node).or_insert_with(|| blocked.clone());
        }
    }
}

/// Explains to the administrator why values stay on a draining node.
fn describe(obstacle: Obstacle) -> Blocked {
    let why = match obstacle {
        Obstacle::NoTarget => "no other serving data node can hold them".to_owned(),
        Obstacle::NoRoom => "the other data nodes are full, and may not evict for them".to_owned(),
        Obstacle::Failing(node) => format!("{node} is silent, or cannot fetch from the draining node"),
    };
    Blocked { why, is_transient: matches!(obstacle, Obstacle::Failing(_)) }
}
