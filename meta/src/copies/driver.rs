//! Runs the concurrent jobs of a copy task. Loads, disk loads, spills, drains and repair use it.
//!
//! A task plans its own jobs and chooses its own limits. [`Driver`] runs the jobs, and wakes the task when one ends.
//! [`NodeJobs`] tells the task which data nodes it should leave out of its next plan: those that are busy, late, or
//! paused after a failure.

use super::pauses::NodePauses;
use futures::FutureExt as _;
use parking_lot::Mutex;
use quarry_wire::ids::NodeId;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::{task::JoinSet, time::Instant};

/// The running jobs of one task, each with an output of type `T`. Dropping it cancels them.
pub(super) struct Driver<T> {
    jobs: JoinSet<Ended<T>>,
}

/// A job that has ended, and that the task has yet to collect.
enum Ended<T> {
    Plain(T),
    WithPermit { output: T, permit: Permit, has_failed: bool },
}

impl<T> Ended<T> {
    /// Releases the job's permit, and returns its output.
    fn collect(self) -> T {
        match self {
            Self::Plain(output) => output,
            Self::WithPermit { output, permit, has_failed } => {
                permit.release(has_failed);
                output
            }
        }
    }
}

impl<T: Send + 'static> Driver<T> {
    pub(super) fn new() -> Self {
        Self { jobs: JoinSet::new() }
    }

    /// Whether all jobs have ended and are collected.
    pub(super) fn is_empty(&self) -> bool {
        self.jobs.is_empty()
    }

    pub(super) fn spawn(&mut self, job: impl Future<Output = T> + Send + 'static) {
        self.jobs.spawn(job.map(Ended::Plain));
    }

    /// Starts a job whose `permit` is released only when the task collects its output. The task therefore never finds
    /// the node idle before it knows the result.
    pub(super) fn spawn_with_permit(
        &mut self,
        permit: Permit,
        job: impl Future<Output = T> + Send + 'static,
        has_failed: fn(&T) -> bool,
    ) {
        self.jobs.spawn(job.map(move |output| Ended::WithPermit { has_failed: has_failed(&output), output, permit }));
    }

    /// Collects a job that has already ended. Returns `None` if there is none, or if it has panicked.
    pub(super) fn try_collect(&mut self) -> Option<T> {
        let ended = self.jobs.try_join_next()?.ok()?;
        Some(ended.collect())
    }

    /// Waits for a job to end, and collects it. Returns `None` if no job runs, or if it has panicked.
    pub(super) async fn collect(&mut self) -> Option<T> {
        let ended = self.jobs.join_next().await?.ok()?;
        Some(ended.collect())
    }

    /// Collects the next job that ends, or returns `None` when `wake` completes. Without jobs, it waits for `wake`.
    pub(super) async fn collect_or_wake(&mut self, wake: impl Future<Output = ()>) -> Option<T> {
        tokio::select! {
            Some(output) = self.collect() => Some(output),
            () = wake => None,
        }
    }
}

/// One task's record of the jobs that run on each data node, and of the nodes whose jobs have failed.
#[derive(Default)]
pub(super) struct NodeJobs(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The running jobs, by the number of their permit.
    running: BTreeMap<u64, Running>,
    next_permit: u64,
    pauses: NodePauses,
}

struct Running {
    node: NodeId,
    started_at: Instant,
}

/// Counts one job as running on a node, until [`Self::release`] is called.
#[must_use]
pub(super) struct Permit {
    state: Arc<Mutex<State>>,
    number: u64,
    node: NodeId,
}

impl NodeJobs {
    /// Records that a job starts on `node`. The caller has checked its limit.
    pub(super) fn start(&self, node: NodeId) -> Permit {
        let mut state = self.0.lock();
        let number = state.next_permit;
        state.next_permit += 1;
        state.running.insert(number, Running { node, started_at: Instant::now() });
        Permit { state: Arc::clone(&self.0), number, node }
    }

    /// The nodes that run at least `jobs_max` jobs.
    pub(super) fn busy(&self, jobs_max: usize) -> BTreeSet<NodeId> {
        let mut counts: BTreeMap<NodeId, usize> = BTreeMap::new();
        for job in self.0.lock().running.values() {
            *counts.entry(job.node).or_default() += 1;
        }
        counts.into_iter().filter(|(_, count)| *count >= jobs_max).map(|(node, _)| node).collect()
    }

    /// The nodes with a job that has run for at least `overdue_after`.
    pub(super) fn overdue(&self, overdue_after: Duration) -> BTreeSet<NodeId> {
        let now = Instant::now();
        let state = self.0.lock();
        state.running.values().filter(|job| job.started_at + overdue_after <= now).map(|job| job.node).collect()
    }

    /// Checks a limit of `jobs_max` jobs on all nodes together, for which overdue jobs do not count. If it is reached,
    /// returns when the next job becomes overdue.
    pub(super) fn full_until(&self, jobs_max: usize, overdue_after: Duration) -> Option<Instant> {
        let now = Instant::now();
        let state = self.0.lock();
        let deadlines = state.running.values().map(|job| job.started_at + overdue_after).filter(|at| now < *at);
        if deadlines.clone().count() < jobs_max {
            return None;
        }
        deadlines.min()
    }

    /// The nodes that get no job at `now`, because one has failed there.
    pub(super) fn paused(&self, now: Instant) -> Vec<NodeId> {
        self.0.lock().pauses.paused(now).collect()
    }

    /// Pauses `node`. A job with several holders has no permit, and reports each of them in this way.
    pub(super) fn record_failure(&self, node: NodeId) {
        self.0.lock().pauses.record_failure(node, Instant::now());
    }

    /// Ends the pause of `node`, and resets its backoff.
    pub(super) fn record_success(&self, node: NodeId) {
        self.0.lock().pauses.record_success(node);
    }
}

impl Permit {
    /// Records the end of the job. A failure pauses its node, and a success ends the pause.
    pub(super) fn release(self, has_failed: bool) {
        let mut state = self.state.lock();
        state.running.remove(&self.number);
        if has_failed {
            state.pauses.record_failure(self.node, Instant::now());
        } else {
            state.pauses.record_success(self.node);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::{sync::oneshot, time::sleep};

    const NODE: NodeId = NodeId(1);
    const OTHER: NodeId = NodeId(2);
    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn a_task_wakes_for_the_end_of_a_job_or_for_its_timer() {
        let mut driver = Driver::new();
        let began = Instant::now();
        driver.spawn(sleep(3 * SECOND));
        // The last wait has no job left, and must not return early.
        for (output, seconds) in [(None, 2), (Some(()), 3), (None, 5)] {
            assert_eq!(driver.collect_or_wake(sleep(2 * SECOND)).await, output);
            assert_eq!(began.elapsed(), Duration::from_secs(seconds));
        }
        assert!(driver.is_empty());
        assert_eq!(driver.collect().await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_stays_busy_until_its_failed_job_is_collected_and_is_then_paused() {
        let mut driver: Driver<bool> = Driver::new();
        let nodes = NodeJobs::default();
        driver.spawn_with_permit(nodes.start(NODE), async { true }, |has_failed| *has_failed);
        sleep(5 * SECOND).await;
        assert_eq!(nodes.busy(1), BTreeSet::from([NODE]));
        assert_eq!(driver.try_collect(), Some(true));
        assert!(nodes.busy(1).is_empty());
        assert_eq!(nodes.paused(Instant::now() + SECOND / 2), [NODE]);
        assert!(nodes.paused(Instant::now() + SECOND).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn each_node_has_its_own_limit_and_its_own_pause() {
        let nodes = NodeJobs::default();
        let [first, second, other] = [NODE, NODE, OTHER].map(|node| nodes.start(node));
        assert_eq!(nodes.busy(2), BTreeSet::from([NODE]));
        first.release(true);
        other.release(false);
        assert!(nodes.busy(2).is_empty());
        assert_eq!(nodes.paused(Instant::now()), [NODE]);
        second.release(false);
        assert!(nodes.paused(Instant::now()).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn an_overdue_job_marks_its_node_and_admits_another_job() {
        let nodes = NodeJobs::default();
        let began = Instant::now();
        let _hanging = nodes.start(NODE);
        assert_eq!(nodes.full_until(2, SECOND), None);
        sleep(SECOND / 2).await;
        let _timely = nodes.start(OTHER);
        assert_eq!(nodes.full_until(2, SECOND), Some(began + SECOND));
        assert!(nodes.overdue(SECOND).is_empty());
        sleep(SECOND / 2).await;
        assert_eq!(nodes.full_until(2, SECOND), None);
        assert_eq!(nodes.overdue(SECOND), BTreeSet::from([NODE]));
    }

    #[tokio::test(start_paused = true)]
    async fn dropping_the_driver_cancels_its_jobs() {
        let (sender, receiver) = oneshot::channel();
        let mut driver = Driver::new();
        driver.spawn(async move {
            sleep(SECOND).await;
            sender.send(()).unwrap();
        });
        drop(driver);
        assert!(receiver.await.is_err());
    }
}
