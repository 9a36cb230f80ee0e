//! Divides a repair plan into jobs and decides which of them starts next.
//!
//! The repair task calls it. A job copies pages along one `Route`, from a source node to a target. A new copy counts
//! only once the target has offered it and the shard *lists* it in its catalog. Until then it is an `Attempt`.

use crate::copies::pauses::NodePauses;
use quarry_meta_state::shard::durable::{PlannedRepair, RepairLimits, VersionId};
use quarry_wire::{frame, ids::NodeId, page::Page};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};
use tokio::time::Instant;

const JOB_PAGES_MAX: usize = 256;
/// Maximum jobs in flight between responsive nodes, at the configured rate.
const JOBS_MAX: usize = 8;
/// Two jobs overlap the transfer with the sync. More would let one slow node occupy all jobs.
const JOBS_PER_ROUTE_MAX: usize = 2;
/// How long the target of a finished job has to offer a page before the value is repaired again.
const OFFER_TIMEOUT: Duration = Duration::from_secs(5);

/// The nodes of a job.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Route {
    pub(super) source: NodeId,
    pub(super) target: NodeId,
}

/// The pages of one `RepairPages` call.
#[derive(Debug)]
pub(super) struct Job {
    pub(super) route: Route,
    pub(super) pages: Vec<Page>,
}

/// How a job ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Outcome {
    /// The target journaled at least one page.
    Copied,
    /// The target replied but got no page.
    SourceFailed,
    TargetFailed,
    /// The shard issued no grant.
    NotStarted,
}

/// The bytes that copying `page` counts against the rate. The header makes empty values count too.
pub(super) fn cost(page: &Page) -> u64 {
    page.content.payload_bytes + frame::header_bytes(page.name.key.as_bytes().len()) as u64
}

/// The waiting and running jobs of one shard leader.
#[derive(Default)]
pub(super) struct Schedule {
    waiting: VecDeque<Job>,
    running: Vec<Route>,
    /// The versions whose new copy the shard may not list yet. They get no second job.
    attempts: BTreeMap<VersionId, Attempt>,
    pauses: NodePauses,
    /// The jobs beyond [`JOBS_MAX`] that a larger cluster runs.
    further_jobs: usize,
}

struct Attempt {
    target: NodeId,
    finished_at: Option<Instant>,
}

impl Schedule {
    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Allows `scale` times as many jobs at once.
    pub(super) fn set_scale(&mut self, scale: usize) {
        self.further_jobs = JOBS_MAX * scale.saturating_sub(1);
    }

    /// Drops the waiting jobs.
    pub(super) fn clear(&mut self) {
        self.waiting = VecDeque::new();
    }

    /// Ends the attempts whose copy is listed on the target or was not offered in time.
    pub(super) fn settle(&mut self, now: Instant, is_listed: impl Fn(&VersionId, NodeId) -> bool) {
        self.attempts
            .retain(|id, it| it.finished_at.is_none_or(|at| now < at + OFFER_TIMEOUT && !is_listed(id, it.target)));
    }

    /// Adjusts the limits of a plan, so that neither failing nodes nor open attempts crowd out other repairs.
    pub(super) fn adjust(&self, now: Instant, limits: &mut RepairLimits) {
        limits.avoid.extend(self.pauses.paused(now));
        limits.pages_max += self.attempts.len();
    }

    /// Replaces the waiting jobs, keeping the plan's order. A job exceeds `job_bytes` only if it has a single page.
    pub(super) fn set_plan(&mut self, plan: Vec<PlannedRepair>, job_bytes: u64) {
        self.clear();
        // The position and the size of each route's last job.
        let mut last: BTreeMap<Route, (usize, u64)> = BTreeMap::new();
        for PlannedRepair { source, page, target } in plan {
            if self.attempts.contains_key(&(&page.name).into()) {
                continue;
            }
            let route = Route { source, target };
            let cost = cost(&page);
            match last.get_mut(&route) {
                Some((job, bytes)) if *bytes + cost <= job_bytes && self.waiting[*job].pages.len() < JOB_PAGES_MAX => {
                    *bytes += cost;
                    self.waiting[*job].pages.push(page);
                }
                Some(_) | None => {
                    last.insert(route, (self.waiting.len(), cost));
                    self.waiting.push_back(Job { route, pages: vec![page] });
                }
            }
        }
    }

    /// Takes the first job that may start, without the pages that are no longer current.
    pub(super) fn start(&mut self, silent: &BTreeSet<NodeId>, is_current: impl Fn(&Page) -> bool) -> Option<Job> {
        let is_responsive = |route: &&Route| !silent.contains(&route.source) && !silent.contains(&route.target);
        if self.running.iter().filter(is_responsive).count() >= JOBS_MAX + self.further_jobs {
            return None;
        }
        loop {
            let may_start = |job: &Job| self.running.iter().filter(|it| **it == job.route).count() < JOBS_PER_ROUTE_MAX;
            let mut job = self.waiting.remove(self.waiting.iter().position(may_start)?)?;
            job.pages.retain(&is_current);
            if !job.pages.is_empty() {
                self.running.push(job.route);
                self.record_attempts(&job, None);
                return Some(job);
            }
        }
    }

    /// Records the end of a job. After a failure, the next plan finds other routes for the waiting pages of its route.
    pub(super) fn finish(&mut self, now: Instant, job: &Job, outcome: Outcome) {
        let position = self.running.iter().position(|route| *route == job.route);
        self.running.swap_remove(position.expect("a job finishes once, after its start"));
        self.record_attempts(job, Some(now));
        match outcome {
            Outcome::Copied => {
                self.pauses.record_success(job.route.source);
                self.pauses.record_success(job.route.target);
                return;
            }
            Outcome::SourceFailed => self.pauses.record_failure(job.route.source, now),
            Outcome::TargetFailed => self.pauses.record_failure(job.route.target, now),
            Outcome::NotStarted => {}
        }
        self.waiting.retain(|waiting| waiting.route != job.route);
    }

    fn record_attempts(&mut self, job: &Job, finished_at: Option<Instant>) {
        let target = job.route.target;
        self.attempts.extend(job.pages.iter().map(|page| ((&page.name).into(), Attempt { target, finished_at })));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_wire::{
        frame::FrameKind,
        ids::{GrantId, NamespaceId, Ordinal, ShardId, SlotIndex, WriterId},
        key::Key,
        page::{Content, PageName},
        version::{HybridClock, Version},
    };

    /// A plan that copies page i from node 1 to `targets[i]`. Each page costs a little over 1000 bytes.
    fn plan(targets: &[u64]) -> Vec<PlannedRepair> {
        let repair = |(slot, target): (u32, &u64)| {
            let name = PageName {
                namespace: NamespaceId(1),
                key: Key::new(slot.to_le_bytes()).unwrap(),
                version: Version { clock: HybridClock(1), writer: WriterId::HOLDERS },
                number: 0,
                grant: GrantId { shard: ShardId(1), sequence: Ordinal::default() },
                slot: SlotIndex(slot),
            };
            let content = Content { kind: FrameKind::Value, payload_bytes: 1000, payload_crc: 0 };
            PlannedRepair { source: NodeId(1), page: Page { name, content }, target: NodeId(*target) }
        };
        (0..).zip(targets).map(repair).collect()
    }

    fn start_all(schedule: &mut Schedule) -> Vec<Job> {
        std::iter::from_fn(|| schedule.start(&BTreeSet::new(), |_| true)).collect()
    }

    fn pages(jobs: &[Job]) -> Vec<Vec<u32>> {
        jobs.iter().map(|job| job.pages.iter().map(|page| page.name.slot.0).collect()).collect()
    }

    #[test]
    fn a_hanging_or_failing_target_blocks_no_other_route() {
        let (mut schedule, now) = (Schedule::default(), Instant::now());
        schedule.set_plan(plan(&[2, 2, 2, 2, 2, 3, 3]), 2500);
        let jobs = start_all(&mut schedule);
        assert_eq!(pages(&jobs), [[0, 1], [2, 3], [5, 6]]);
        schedule.finish(now, &jobs[0], Outcome::TargetFailed);
        assert!(!schedule.has_waiting());
        let mut limits = RepairLimits::default();
        schedule.adjust(now, &mut limits);
        assert_eq!((limits.avoid, limits.pages_max), ([NodeId(2)].into(), 6));
    }

    #[test]
    fn a_version_gets_no_second_job_until_its_copy_is_listed_or_overdue() {
        let (mut schedule, now) = (Schedule::default(), Instant::now());
        schedule.set_plan(plan(&[2, 3, 4]), 1);
        for job in &start_all(&mut schedule)[..2] {
            schedule.finish(now, job, Outcome::Copied);
        }
        for (at, page) in [(now, 0), (now + OFFER_TIMEOUT, 1)] {
            schedule.settle(at, |_, target| target == NodeId(2));
            schedule.set_plan(plan(&[5, 6, 7]), 1);
            assert_eq!(pages(&start_all(&mut schedule)), [[page]]);
        }
    }

    #[test]
    fn a_value_deleted_after_planning_is_not_copied() {
        let mut schedule = Schedule::default();
        schedule.set_plan(plan(&[2, 2]), 1);
        let job = schedule.start(&BTreeSet::new(), |page| page.name.slot.0 != 0);
        assert_eq!(pages(job.as_slice()), [[1]]);
    }
}
