//! The group-commit queue of one slab. At most one task drains it; `commit.rs` runs that task.
//!
//! A *job* is one put's request to commit some slots, with one *entry* for each. Jobs that wait together share a
//! Commit.

use crate::session::{calls::Scope, retry::AttemptResult};
use parking_lot::Mutex;
use quarry_proto::v1;
use quarry_wire::ids::NodeId;
use std::collections::VecDeque;
use tokio::{sync::oneshot, time::Instant};

/// Maximum entries per Commit. Even with the longest keys, the request stays well below the message size limit.
const ENTRIES_MAX: usize = 2048;

/// Jobs that wait for the next Commit. Each holds a reservation `R` until it completes.
#[derive(Debug)]
pub(crate) struct CommitQueue<R> {
    waiting: Mutex<Waiting<R>>,
}

#[derive(Debug)]
struct Waiting<R> {
    jobs: VecDeque<Job<R>>,
    /// Whether a task is draining the queue.
    busy: bool,
}

#[derive(Debug)]
pub(crate) struct Job<R> {
    pub(crate) entries: Vec<v1::CommitEntry>,
    /// Holders on which every entry's write completed, ascending.
    pub(crate) written: Vec<NodeId>,
    pub(crate) time: CommitTime,
    /// The scope of the waiting call.
    pub(crate) scope: Scope,
    pub(crate) sender: oneshot::Sender<Vec<AttemptResult>>,
    /// Keeps the slab from being sealed.
    pub(crate) _reservation: R,
}

/// How long a job waits for its outcomes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CommitTime {
    pub(crate) deadline: Instant,
    /// Up to when the commit of a page may outlast its deadline, as long as its holders are syncing.
    pub(crate) overtime: Option<Instant>,
}

impl<R> CommitQueue<R> {
    pub(crate) fn new() -> Self {
        Self { waiting: Mutex::new(Waiting { jobs: VecDeque::new(), busy: false }) }
    }

    /// Adds a job. Returns true if the caller must start the draining task.
    pub(crate) fn push(&self, job: Job<R>) -> bool {
        let mut waiting = self.waiting.lock();
        waiting.jobs.push_back(job);
        !std::mem::replace(&mut waiting.busy, true)
    }

    /// Takes the jobs of the next Commit. After `None` the draining task must exit.
    pub(crate) fn take_batch(&self) -> Option<Vec<Job<R>>> {
        let mut waiting = self.waiting.lock();
        let jobs = next_batch(&mut waiting.jobs);
        waiting.busy = !jobs.is_empty();
        waiting.busy.then_some(jobs)
    }
}

/// Dequeues the leading jobs that have the same holders, up to [`ENTRIES_MAX`] entries.
fn next_batch<R>(jobs: &mut VecDeque<Job<R>>) -> Vec<Job<R>> {
    let mut batch: Vec<Job<R>> = Vec::new();
    let mut entries = 0;
    while let Some(job) = jobs.front() {
        entries += job.entries.len();
        if batch.first().is_some_and(|first| first.written != job.written || entries > ENTRIES_MAX) {
            break;
        }
        batch.extend(jobs.pop_front());
    }
    batch
}
