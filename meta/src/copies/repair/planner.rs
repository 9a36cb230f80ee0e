//! The task that restores one shard's missing copies: those of durable values first, then those of `cache` values. With
//! no copy to restore, it moves pages to separate copies that share a host or zone, and to even out the journals.
//!
//! The meta node starts one task for each shard, active only on its leader. [`Shard::plan_repairs`] selects the copies,
//! `grace` decides which absent nodes to wait for, `schedule` orders the jobs and `job` executes them. No state is
//! replicated, so a new leader plans again. A shard without missing copies is not scanned and gets no log entry.

use super::{
    alarms::Alarms,
    balance, faulty,
    grace::Grace,
    job,
    schedule::{self, Job, Outcome, Schedule},
};
use crate::{
    config::RepairConfig,
    copies::{context::CopyContext, driver::Driver, pacer::Pacer, replenish::ReplenishPlanner},
    datanodes::liveness::NodeLiveness,
    groups::Groups,
};
use quarry_meta_state::{
    Shard,
    shard::durable::{BalanceLimits, Census, PlannedRepair, RepairLimits, VersionId},
};
use quarry_proto::v1::durable_status::Repair;
use quarry_raft::Term;
use quarry_wire::{ids::NodeId, page::Page, page::RECORD_OVERHEAD_BYTES};
use std::{collections::BTreeSet, num::NonZeroU64, time::Duration};
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep, sleep_until},
};

/// Interval of the check for a new leadership.
const FOLLOWER_POLL: Duration = Duration::from_secs(1);
/// Interval of a leader's check for missing copies, and minimum pause between two scans.
const POLL: Duration = Duration::from_millis(250);
/// The pause after a scan is also at least this multiple of the scan time.
const PAUSE_FACTOR: u32 = 20;
/// A plan is replaced at this age, because other values may have become more endangered.
const PLAN_AGE_MAX: Duration = Duration::from_secs(10);
/// A plan covers 1/N of a shard's values, so that N scans suffice to repair all of them.
const PLAN_PARTS: u64 = 8;
const PLAN_PAGES_MIN: usize = 16_384;
/// Minimum interval between two plans of moves.
const BALANCE_POLL: Duration = Duration::from_secs(1);

/// Repairs one shard.
pub(crate) struct RepairPlanner {
    config: RepairConfig,
    context: CopyContext,
}

/// The progress of repair during one term. Dropping it cancels the jobs.
struct Progress {
    grace: Grace,
    schedule: Schedule,
    jobs: Driver<(Job, Outcome)>,
    /// The nodes that were absent at the last check. Any change makes the plan obsolete.
    absent: AbsentNodes,
    planned_at: Instant,
    /// The earliest time of the next scan.
    scan_at: Instant,
    /// Whether the waiting jobs are moves. Any repair displaces them.
    is_balancing: bool,
    /// The earliest time of the next plan of moves.
    balance_at: Instant,
}

#[derive(Default, PartialEq, Eq)]
struct AbsentNodes {
    silent: BTreeSet<NodeId>,
    down: BTreeSet<NodeId>,
    recovering: BTreeSet<NodeId>,
}

impl RepairPlanner {
    pub(crate) const fn new(config: RepairConfig, context: CopyContext) -> Self {
        Self { config, context }
    }

    /// Runs until dropped.
    pub(crate) async fn run(self, mut replenish_planner: ReplenishPlanner) {
        let pacer = NonZeroU64::new(self.config.bytes_per_second).map(Pacer::new);
        loop {
            let now = Instant::now();
            let alarms = Alarms::new(now, self.context.shard().id, &self.context.shard().hosted.read(Shard::census));
            sleep(FOLLOWER_POLL).await;
            if let Some(term) = self.context.leader_term() {
                self.lead(term, alarms, pacer.as_ref(), &mut replenish_planner).await;
            }
        }
    }

    /// Runs until `term` ends. Without a pacer, repair is off and only the alarms remain.
    async fn lead(
        &self,
        term: Term,
        mut alarms: Alarms,
        pacer: Option<&Pacer>,
        replenish_planner: &mut ReplenishPlanner,
    ) {
        let shard = self.context.shard();
        let mut progress = Progress::new(Instant::now(), self.config.holder_grace);
        while self.context.leader_term() == Some(term) {
            alarms.observe(Instant::now(), &shard.hosted.read(Shard::census));
            faulty::record(&self.context.groups, &self.context.liveness, shard.id, &shard.hosted).await;
            let Some(pacer) = pacer else {
                sleep(POLL).await;
                continue;
            };
            let data_nodes = self.context.groups.directory.read(|it| it.live_data_nodes().count());
            pacer.set_scale(self.config.scale(data_nodes, self.context.groups.shards.len()));
            progress.schedule.set_scale(pacer.scale());
            if shard.hosted.read(Shard::is_durable_enabled) {
                self.plan(&mut progress, pacer.job_bytes()).await;
                self.run_jobs(&mut progress, pacer, Instant::now() + POLL).await;
            }
            if progress.is_idle() {
                let may_start_soon = pacer.ready_at() < Instant::now() + POLL;
                let mut has_work = false;
                if may_start_soon && self.config.cache {
                    has_work = replenish_planner.round(pacer).await;
                }
                if may_start_soon && !has_work {
                    has_work = self.plan_moves(&mut progress, pacer.job_bytes()).await;
                }
                if !has_work {
                    sleep(POLL).await;
                }
            }
        }
    }

    /// Updates the grace timers, and plans again if the waiting jobs are used up or obsolete.
    async fn plan(&self, progress: &mut Progress, job_bytes: u64) {
        // The timers and the plan use the same state. Otherwise a node that has just restarted would get no grace.
        let state = self.context.shard().hosted.frozen();
        let now = Instant::now();
        let census = state.census();
        let mut limits = limits(&self.context.groups, &self.context.liveness);
        let journal_bytes = |node| self.context.liveness.journal(node).map_or(0, |status| status.live_bytes);
        progress.grace.observe(now, &census, journal_bytes, &mut limits);
        let absent = AbsentNodes {
            silent: limits.avoid.clone(),
            down: census.down.clone(),
            recovering: census.recovering.clone(),
        };
        let lacks_copies = lacks_copies(&state, &census);
        let is_old = now >= progress.planned_at + PLAN_AGE_MAX;
        let is_obsolete = if progress.is_balancing { is_old } else { !lacks_copies };
        if progress.absent != absent || is_obsolete {
            progress.absent = absent;
            progress.schedule.clear();
        }
        // No scan is needed while recently planned repairs still wait.
        if now < progress.scan_at || progress.schedule.has_waiting() && !progress.is_balancing && !is_old {
            return;
        }
        progress.schedule.settle(now, |id, node| is_listed(&state, id, node));
        if !lacks_copies {
            return;
        }
        limits.pages_max = usize::try_from(census.values / PLAN_PARTS).unwrap_or(0).max(PLAN_PAGES_MIN);
        progress.schedule.adjust(now, &mut limits);
        let began = Instant::now();
        let plan = scan(state, limits).await;
        progress.scan_at = now + POLL.max(began.elapsed() * PAUSE_FACTOR);
        // An empty plan of repairs does not displace the waiting moves.
        if !plan.is_empty() || !progress.is_balancing {
            progress.planned_at = now;
            progress.is_balancing = false;
            progress.schedule.set_plan(plan, job_bytes);
        }
    }

    /// Plans moves between journals. No job may be running, because the plan would not count it. Returns whether any
    /// job waits.
    async fn plan_moves(&self, progress: &mut Progress, job_bytes: u64) -> bool {
        let now = Instant::now();
        if now < progress.balance_at || !self.context.shard().hosted.read(Shard::is_durable_enabled) {
            return false;
        }
        let mut repair =
            RepairLimits { pages_max: PLAN_PAGES_MIN, ..limits(&self.context.groups, &self.context.liveness) };
        progress.schedule.adjust(now, &mut repair);
        let limits = BalanceLimits {
            journals: balance::journals(&self.context.groups, &self.context.liveness, &repair.avoid),
            bytes_max: self.config.bytes_per_second.saturating_mul(PLAN_AGE_MAX.as_secs()),
            pages_max: repair.pages_max,
        };
        let state = self.context.shard().hosted.frozen();
        let plan = spawn_blocking(move || state.plan_page_moves(&limits)).await.unwrap_or_default();
        progress.balance_at = now + BALANCE_POLL.max(now.elapsed() * PAUSE_FACTOR);
        progress.planned_at = Instant::now();
        progress.is_balancing = true;
        progress.schedule.set_plan(plan, job_bytes);
        progress.schedule.has_waiting()
    }

    /// Starts jobs at the pacer's rate and collects their outcomes, until none is left or `deadline` passes.
    async fn run_jobs(&self, progress: &mut Progress, pacer: &Pacer, deadline: Instant) {
        while Instant::now() < deadline {
            let is_paced = Instant::now() < pacer.ready_at();
            if !is_paced && self.start_job(progress, pacer) {
                continue;
            }
            if progress.is_idle() {
                return;
            }
            let wake_at = if is_paced { pacer.ready_at().min(deadline) } else { deadline };
            if let Some((job, outcome)) = progress.jobs.collect_or_wake(sleep_until(wake_at)).await {
                progress.schedule.finish(Instant::now(), &job, outcome);
            }
        }
    }

    /// Starts the next job. Returns false if none may start.
    fn start_job(&self, progress: &mut Progress, pacer: &Pacer) -> bool {
        let is_current = |Page { name, .. }: &Page| {
            self.context.shard().hosted.read(|state| state.version(name.namespace, &name.key)) == Some(name.version)
        };
        let AbsentNodes { silent, down, .. } = &progress.absent;
        let Some(job) = progress.schedule.start(&(silent | down), is_current) else { return false };
        pacer.charge(job.pages.iter().map(schedule::cost).sum());
        let context = self.context.clone();
        let is_move = progress.is_balancing;
        progress.jobs.spawn(async move {
            let outcome = job::run(context.shard(), &context.holders, &job, is_move).await;
            (job, outcome)
        });
        true
    }
}

impl Progress {
    fn new(now: Instant, holder_grace: Duration) -> Self {
        Self {
            grace: Grace::new(holder_grace),
            schedule: Schedule::default(),
            jobs: Driver::new(),
            absent: AbsentNodes::default(),
            planned_at: now,
            scan_at: now,
            is_balancing: false,
            balance_at: now,
        }
    }

    fn is_idle(&self) -> bool {
        self.jobs.is_empty() && !self.schedule.has_waiting()
    }
}

/// Whether any missing copy has both a source and a target, regardless of the grace.
pub(crate) async fn is_possible(groups: &Groups, liveness: &NodeLiveness, state: Shard) -> bool {
    !scan(state, RepairLimits { pages_max: 1, ..limits(groups, liveness) }).await.is_empty()
}

/// Whether repair can restore the copies that `state` lacks. May scan its values.
pub(crate) fn outlook(config: RepairConfig, groups: &Groups, liveness: &NodeLiveness, state: &Shard) -> Repair {
    if config.bytes_per_second == 0 {
        Repair::Off
    } else if state.has_repair_target(&limits(groups, liveness)) {
        Repair::Possible
    } else {
        Repair::NoTarget
    }
}

/// Whether repair can separate the crowded copies of `state`. May scan its values.
pub(crate) fn separation_outlook(
    config: RepairConfig,
    groups: &Groups,
    liveness: &NodeLiveness,
    state: &Shard,
) -> Repair {
    if config.bytes_per_second == 0 {
        Repair::Off
    } else if state.can_separate(balance::journals(groups, liveness, &limits(groups, liveness).avoid)) {
        Repair::Possible
    } else {
        Repair::NoTarget
    }
}

/// The nodes to avoid and each journal's free space, according to heartbeats.
fn limits(groups: &Groups, liveness: &NodeLiveness) -> RepairLimits {
    // Subtract the record overhead: the planner counts only frame bytes, and would otherwise keep choosing a nearly
    // full target that cannot take the record.
    let room =
        |node| Some((node, liveness.journal_report(node).writable()?.free_bytes.checked_sub(RECORD_OVERHEAD_BYTES)?));
    RepairLimits {
        avoid: liveness.unusable_nodes(&groups.directory, &[]),
        room: groups.data_nodes().into_iter().filter_map(room).collect(),
        ..RepairLimits::default()
    }
}

async fn scan(state: Shard, limits: RepairLimits) -> Vec<PlannedRepair> {
    // The task is cancelled only when the runtime shuts down.
    spawn_blocking(move || state.plan_repairs(&limits)).await.unwrap_or_default()
}

/// Whether a value has too few copies, or still needs its copy on a node that is being evacuated.
fn lacks_copies(state: &Shard, census: &Census) -> bool {
    census.under_replicated > 0
        || state.drained().any(|node| state.is_evacuating(node) && state.pages_on(node).needed > 0)
}

/// Whether the catalog records a page of the value on `node`.
fn is_listed(state: &Shard, id: &VersionId, node: NodeId) -> bool {
    let located = state.locate(id.namespace, &id.key, &BTreeSet::new());
    located.is_some_and(|it| it.journaled.iter().any(|copy| copy.node == node))
}
