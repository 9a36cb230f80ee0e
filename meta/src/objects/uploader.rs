//! The background task that uploads one shard's objects to their origins, and deletes them there.
//!
//! A meta node runs one [`Uploader`] per shard, which works only while the node leads that shard. It reads the due
//! objects from the replica, lets a [`Queue`] select among them, and spawns one [`Attempt`] for each selected object.

use super::{
    alarms::Alarms,
    attempt::Attempt,
    error::OriginError,
    eviction::LostPages,
    leader_io::LeaderIo,
    markers::Markers,
    origins::Origins,
    queue::{Outcome, Queue, Start},
};
use crate::{
    config::ObjectsConfig,
    groups::Groups,
    replica::hosted::PROPOSAL_TIMEOUT,
    shard::catalog,
    shard::{HostedShard, objects::REQUESTED_MAX},
};
use quarry_meta_state::{
    Directory, Shard,
    shard::objects::{ObjectId, ObjectRecord, OriginRules},
};
use quarry_raft::Term;
use quarry_wire::{ids::NamespaceId, object::ObjectPolicy, units::LogTime};
use std::{
    collections::{BTreeMap, BTreeSet},
    panic::resume_unwind,
    sync::Arc,
    time::Duration,
};
use tokio::{
    task::{JoinError, JoinSet},
    time::{Instant, sleep, sleep_until},
};

/// Interval of the check for a new leadership.
const FOLLOWER_POLL: Duration = Duration::from_secs(1);
/// Interval of a leader's check for alarms, lost pages and delays that have ended. New work wakes it at once.
const POLL: Duration = Duration::from_millis(250);
/// The attempts of all shards, which the queues with work share evenly, within the two bounds below.
const ATTEMPTS: usize = 1024;
const ATTEMPTS_PER_QUEUE_MIN: usize = 4;
const ATTEMPTS_PER_QUEUE_MAX: usize = 64;

/// Runs the uploads and deletes of one shard.
pub(crate) struct Uploader {
    pub(crate) config: ObjectsConfig,
    pub(crate) groups: Arc<Groups>,
    pub(crate) origins: Arc<Origins>,
    pub(crate) markers: Arc<Markers>,
    pub(crate) index: usize,
}

/// Each namespace has a queue of each kind, so that long uploads delay no delete, and waiting markers no upload.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Work {
    Uploads,
    Markers,
    /// Tombstones, and expired or conflicting objects, for which the origin may hold the remains of an upload.
    Checks,
}

type QueueId = (NamespaceId, Work);

/// The result of an attempt's task.
struct Finished {
    queue_id: QueueId,
    start: Start,
    outcome: Outcome,
}

/// The attempts of one term. Dropping it cancels them.
#[derive(Default)]
struct Attempts {
    queues: BTreeMap<QueueId, Queue>,
    running: BTreeSet<ObjectId>,
    tasks: JoinSet<Finished>,
}

impl Uploader {
    fn shard(&self) -> &HostedShard {
        &self.groups.shards[self.index]
    }

    /// Runs until dropped.
    pub(crate) async fn run(self) {
        let shard = self.shard();
        loop {
            let alarms = Alarms::new(Instant::now(), shard.id, &self.config, &shard.hosted.read(Shard::object_totals));
            tokio::select! {
                () = sleep(FOLLOWER_POLL) => {}
                () = shard.objects.wake.notified() => {}
            }
            if let Ok(term) = shard.hosted.leads()
                && self.groups.directory.read(Directory::is_objects_enabled)
                && !shard.hosted.read(Shard::is_halted)
            {
                self.lead(term, alarms).await;
                shard.objects.refused_deletes.clear();
            }
        }
    }

    /// Runs until `term` ends or the shard halts.
    async fn lead(&self, term: Term, mut alarms: Alarms) {
        let shard = self.shard();
        let mut attempts = Attempts::default();
        let mut lost = LostPages::default();
        let mut poll_at = Instant::now();
        let failed = shard.hosted.read_linearized(poll_at + PROPOSAL_TIMEOUT, |state, _| failed_deletes(state)).await;
        shard.objects.request(failed.unwrap_or_else(|_| shard.hosted.read(failed_deletes)));
        while let Ok(log_now) = shard.hosted.log_now()
            && shard.hosted.leads().is_ok_and(|current| current == term)
            && !shard.hosted.read(Shard::is_halted)
        {
            if poll_at <= Instant::now() {
                alarms.observe(Instant::now(), log_now, &shard.hosted.read(Shard::object_totals));
                self.enable_namespaces().await;
                lost.evict(shard).await;
                shard.hosted.read(|state| {
                    attempts.update_queues(state);
                    shard.objects.refused_deletes.retain(|id| state.object_version(id).is_some());
                });
                poll_at = Instant::now() + POLL;
            }
            self.start(&mut attempts, log_now);
            tokio::select! {
                Some(finished) = attempts.tasks.join_next() => attempts.finish(shard, finished),
                () = shard.objects.wake.notified() => {}
                () = sleep_until(poll_at) => {}
            }
            while let Some(finished) = attempts.tasks.try_join_next() {
                attempts.finish(shard, finished);
            }
        }
    }

    /// Tells the shard about the directory's new namespaces of objects.
    async fn enable_namespaces(&self) {
        let shard = self.shard();
        let mut new: Vec<NamespaceId> =
            self.groups.directory.read(|directory| directory.object_policies().map(|(id, _)| id).collect());
        shard.hosted.read(|state| new.retain(|id| state.namespace(*id).is_some() && !state.holds_objects(*id)));
        for namespace in new {
            if let Err(refusal) =
                catalog::ensure_objects(&self.groups.directory, shard, namespace, Instant::now() + PROPOSAL_TIMEOUT)
                    .await
            {
                tracing::debug!(shard = shard.id.0, %namespace, %refusal, "objects not enabled");
                return;
            }
        }
    }

    /// Starts the attempts that the queues select.
    fn start(&self, Attempts { queues, running, tasks }: &mut Attempts, log_now: LogTime) {
        let shard = self.shard();
        for id in shard.objects.take_requested() {
            if let Some(work) = shard.hosted.read(|state| Work::of(state.upload_record(&id)?)) {
                queues.entry((id.namespace, work)).or_default().request(id);
            }
        }
        let share = ATTEMPTS / self.groups.shards.len() / queues.len().max(1);
        let now = Instant::now();
        let limit = share.clamp(ATTEMPTS_PER_QUEUE_MIN, ATTEMPTS_PER_QUEUE_MAX);
        for (&queue_id @ (namespace, work), queue) in queues {
            // The local directory replica may lag behind the shard.
            let Some((rules, upload_parts)) = self.settings(namespace) else { continue };
            let starts = shard.hosted.read(|state| {
                let due = work.listed(state, namespace).take_while(|it| it.due_at.is_some_and(|at| at <= log_now));
                queue.select(now, due.map(|record| &record.id), |id| running.contains(id), limit)
            });
            for start in starts {
                running.insert(start.id.clone());
                let groups = Arc::clone(&self.groups);
                let origins = Arc::clone(&self.origins);
                let markers = Arc::clone(&self.markers);
                let index = self.index;
                tasks.spawn(async move {
                    let shard = &groups.shards[index];
                    let io = LeaderIo::new(shard, &origins, &start.id, upload_parts);
                    let attempt = Attempt { io: &io, shard: shard.id, rules, id: &start.id };
                    let outcome = if work == Work::Markers {
                        Box::pin(markers.run(&attempt, &start, shard.objects.is_awaited_by_caller())).await
                    } else {
                        attempt.run(&start).await
                    };
                    drop(io);
                    Finished { queue_id, start, outcome }
                });
            }
        }
    }

    /// The rules of a namespace's origin, and its limit of parts per node.
    fn settings(&self, namespace: NamespaceId) -> Option<(OriginRules, u32)> {
        self.groups.directory.read(|directory| {
            let policy = directory.object_policy(namespace)?;
            Some((origin_rules(&self.config, policy)?, policy.upload_parts))
        })
    }
}

/// The rules of a namespace's origin, if it has one.
pub(crate) fn origin_rules(config: &ObjectsConfig, policy: &ObjectPolicy) -> Option<OriginRules> {
    let ObjectsConfig { request_ttl, clock_margin, .. } = *config;
    Some(OriginRules { kind: policy.origin.as_ref()?.kind(), request_ttl, clock_margin })
}

/// The tombstones whose last attempt failed. The log does not say which of them the origin refused.
fn failed_deletes(state: &Shard) -> Vec<ObjectId> {
    let checks = state.object_namespaces().flat_map(|namespace| state.due_checks(namespace).take(REQUESTED_MAX));
    checks.filter(|record| record.manifest.is_none() && record.failures > 0).map(|record| record.id.clone()).collect()
}

/// Runs one attempt outside any queue, so the log records every failure.
#[cfg(feature = "sim")]
pub async fn run_attempt(
    io: &impl super::io::AttemptIo,
    shard: quarry_wire::ids::ShardId,
    id: ObjectId,
    rules: OriginRules,
) {
    let start = Start { id, retries: 0, may_hold: false };
    Attempt { io, shard, rules, id: &start.id }.run(&start).await;
}

impl Attempts {
    /// Keeps exactly the queues that have work.
    fn update_queues(&mut self, state: &Shard) {
        let has_work = |&(namespace, work): &QueueId| work.listed(state, namespace).next().is_some();
        self.queues.retain(|id, queue| !queue.is_idle() || has_work(id));
        let all = state
            .object_namespaces()
            .flat_map(|namespace| [Work::Uploads, Work::Markers, Work::Checks].map(|work| (namespace, work)));
        for id in all.filter(has_work) {
            self.queues.entry(id).or_default();
        }
    }

    fn finish(&mut self, shard: &HostedShard, finished: Result<Finished, JoinError>) {
        let Finished { queue_id, start, outcome } = match finished.map_err(JoinError::try_into_panic) {
            Ok(finished) => finished,
            Err(Ok(panic)) => resume_unwind(panic),
            // The runtime is shutting down.
            Err(Err(_)) => return,
        };
        let (namespace, work) = queue_id;
        self.running.remove(&start.id);
        if work == Work::Checks {
            let mut refusal = if let Outcome::Failed { failure, .. } = &outcome { failure.refusal() } else { None };
            let is_tombstone = |state: &Shard| state.object_version(&start.id).is_some_and(|it| it.manifest.is_none());
            if refusal.is_some() && !shard.hosted.read(is_tombstone) {
                refusal = None;
            }
            shard.objects.refused_deletes.set(&start.id, refusal);
        }
        let queue = self.queues.get_mut(&queue_id).expect("a queue with a running attempt is kept");
        if let Some(OriginError { why, .. }) = queue.finish(Instant::now(), start, outcome) {
            tracing::warn!(shard = shard.id.0, %namespace, ?work, why, "origin request failed: retrying with backoff");
        }
    }
}

impl Work {
    /// The queue of `record`, or `None` if nothing is due for it.
    fn of(record: &ObjectRecord) -> Option<Self> {
        let uploads = if record.is_marker() { Self::Markers } else { Self::Uploads };
        record.due_at?;
        Some(if record.wants_upload() { uploads } else { Self::Checks })
    }

    fn listed(self, state: &Shard, namespace: NamespaceId) -> impl Iterator<Item = &Arc<ObjectRecord>> {
        let uploads = if self == Self::Uploads { Some(state.due_uploads(namespace)) } else { None };
        let markers = if self == Self::Markers { Some(state.due_markers(namespace)) } else { None };
        let checks = if self == Self::Checks { Some(state.due_checks(namespace)) } else { None };
        uploads.into_iter().flatten().chain(markers.into_iter().flatten()).chain(checks.into_iter().flatten())
    }
}
