//! Restores the lost copies of `cache` values. The repair loop runs it when no durable value needs repair.
//!
//! A job is a move with one more holder ([`quarry_meta_state::shard::replenish`]). The new holder fetches the frames
//! first, and the present holders then move only those that it attested, so a failed fetch leaves the value in place.
//!
//! A leader scans its shard once per term and again after a loss. A healthy shard is not scanned, and values that wait
//! for room or for a node are not scanned again.

use crate::{
    copies::{
        context::CopyContext,
        job::{CopyJob, JOB_TIMEOUT, NoSlab},
        moves,
        moves::copies_to_move,
        pacer::Pacer,
    },
    datanodes::holders::CallError,
    lending, metrics,
};
use bytes::Bytes;
use futures::{FutureExt as _, future::try_join_all};
use quarry_meta_state::{
    Directory, Shard,
    shard::{
        PlannedMove,
        replenish::{Backlog, Job, Limits, Step},
    },
};
use quarry_proto::{refusal::Refusal, v1};
use quarry_raft::Term;
use quarry_wire::{backoff::Backoff, grant::Grant, ids::NodeId};
use std::{collections::BTreeSet, time::Duration};
use tokio::time::Instant;

/// Minimum pause between two scans.
const SCAN_PAUSE: Duration = Duration::from_secs(1);
/// The delays before values are retried.
const RETRY: Backoff = Backoff::new(SCAN_PAUSE, Duration::from_secs(300));
/// The pause after a scan or a fruitless plan is at least this multiple of its duration.
const PAUSE_FACTOR: u32 = 50;

/// Restores the cache copies of one shard.
pub(crate) struct ReplenishPlanner {
    context: CopyContext,
    backlog: Backlog,
    scans: ScanSchedule,
    next_plan: Instant,
}

impl ReplenishPlanner {
    pub(crate) fn new(context: CopyContext) -> Self {
        let now = Instant::now();
        let backlog = Backlog::default();
        let scans = ScanSchedule::new(now);
        Self { context, backlog, scans, next_plan: now }
    }

    /// Runs at most one job or scan. Returns true if more work may be ready at once.
    pub(crate) async fn round(&mut self, pacer: &Pacer) -> bool {
        match self.step(pacer).await {
            Ok(true) => true,
            // A scan waits until the backlog is empty or blocked, which keeps the total work linear.
            Ok(false) => self.scan_if_due().await,
            Err(refusal) => {
                tracing::debug!(shard = self.context.shard().id.0, %refusal, "cache copies not restored");
                self.backlog.record_skipped();
                false
            }
        }
    }

    async fn scan_if_due(&mut self) -> bool {
        let shard = self.context.shard();
        let Some(term) = self.context.leader_term() else { return false };
        let began = Instant::now();
        let cause = ScanCause { term, copy_losses: shard.hosted.read(Shard::copy_losses) };
        if !self.scans.is_due(began, cause, self.backlog.has_skipped()) {
            return false;
        }
        let state: Shard = shard.hosted.frozen();
        // The task is cancelled only when the runtime shuts down.
        self.backlog = tokio::task::spawn_blocking(move || state.replenish_backlog()).await.unwrap_or_default();
        self.scans.record(Instant::now(), cause, began.elapsed());
        !self.backlog.is_empty()
    }

    /// Plans and executes one step. Returns false if the backlog is empty or blocked.
    async fn step(&mut self, pacer: &Pacer) -> Result<bool, Refusal> {
        if self.backlog.is_empty() || Instant::now() < self.next_plan {
            return Ok(false);
        }
        // The guard borrows the shard while `run_job` changes `self`, so it borrows from a clone.
        let context = self.context.clone();
        let shard = context.shard();
        let Some(guard) = shard.moves.lock_until(Instant::now() + JOB_TIMEOUT).await else {
            return Ok(false);
        };
        let began = Instant::now();
        let at = shard.hosted.log_now()?;
        let limits = self.limits(pacer);
        let deadline = began + JOB_TIMEOUT;
        // A plan may discard many outdated values, so it uses a copy and does not block applies.
        let step = shard.hosted.frozen().plan_replenish(self.context.config.node, at, &mut self.backlog, &limits);
        match step {
            Some(Step::Copy(job)) => {
                let bytes = self.run_job(&job, deadline).await?;
                drop(guard);
                // The bytes are charged after the job, because a plan goes stale while it waits.
                pacer.admit(bytes).await;
                Ok(true)
            }
            Some(Step::Borrow { nodes, slot_size }) => {
                drop(guard);
                lending::request_extents(shard, &nodes, slot_size.0.into(), deadline).await?;
                Ok(lending::wait_for_room(shard, &nodes, slot_size.0.into(), deadline).await)
            }
            None => {
                self.next_plan = Instant::now() + (began.elapsed() * PAUSE_FACTOR).min(SCAN_PAUSE);
                Ok(false)
            }
        }
    }

    fn limits(&self, pacer: &Pacer) -> Limits {
        let lendable = self.context.groups.lendable();
        let borrowable = lendable.iter().filter(|(node, bytes)| self.can_spare_extent(**node, **bytes));
        let mut limits = Limits::default();
        limits.watermarks = self.context.config.eviction;
        limits.job_bytes = pacer.job_bytes();
        limits.avoid = self.context.unusable_nodes();
        limits.draining_extents = self.context.shard().reclaim.draining();
        limits.borrowable = borrowable.map(|(node, _)| *node).collect();
        limits.lendable = (*lendable).clone();
        limits
    }

    /// Whether `node` keeps an unlent extent after all pending requests and one more. A request that finds none would
    /// make another shard evict.
    fn can_spare_extent(&self, node: NodeId, extent_bytes: u64) -> bool {
        let memories = self.context.groups.shards.iter().map(|shard| shard.reclaim.memory(&shard.hosted));
        let pending =
            memories.filter(|memory| memory.nodes.get(&node).is_some_and(|it| it.wanted.is_some())).count() as u64;
        let unlent = |it: &Directory| it.regions_of(node).map(|own| it.unlent_bytes(own.state.region)).sum::<u64>();
        self.context.groups.directory.read(unlent) > (pending + 1) * extent_bytes
    }

    /// Grants, copies and publishes. Returns the size of the granted slab in bytes.
    async fn run_job(&mut self, job: &Job, deadline: Instant) -> Result<u64, Refusal> {
        let shard = self.context.shard();
        let granted = match CopyJob::propose("replenish", &self.context, job.plan.command.clone(), deadline).await? {
            Ok(granted) => granted,
            Err(NoSlab::StalePlan) => {
                self.backlog.put_back(job);
                return Ok(0);
            }
            Err(NoSlab::Refused) => {
                self.backlog.skip_similar(job);
                return Ok(0);
            }
        };
        moves::inherit_use(&shard.hosted, &shard.leases, &granted.grant, &job.plan);
        let call_holders = |signed, reply_deadline| {
            self.copy(&granted.grant, signed, job, reply_deadline).map(|result| match result {
                Ok(replies) => replies.into_iter().map(Ok).collect(),
                Err(failed) => vec![Err(failed)],
            })
        };
        let entries = job.plan.entries.clone();
        let finished = granted.run(&self.context, entries, deadline, call_holders).await;
        if finished.has_failed_holder {
            self.backlog.skip_similar(job);
        }
        let restored = finished.published?;
        if restored < job.plan.entries.len() {
            self.backlog.record_skipped();
        }
        if restored > 0 {
            self.scans.reset_backoff();
            metrics::replenished(shard.id, restored);
        }
        Ok(granted.grant.slab_bytes())
    }

    /// Fills the slab at every holder. Fails if any holder does, because the values would gain no copy.
    async fn copy(
        &self,
        grant: &Grant,
        signed: Bytes,
        job: &Job,
        deadline: Instant,
    ) -> Result<Vec<v1::MoveCopiesReply>, (NodeId, CallError)> {
        let PlannedMove { entries, from, .. } = &job.plan;
        let copies_at =
            |node| v1::MoveCopiesRequest { grant: signed.clone(), entries: copies_to_move(node, entries, from) };

        let fetched =
            moves::fetch_at(&self.context.holders, job.target, job.source, copies_at(job.source), deadline).await?;
        if fetched.attested.is_empty() {
            return Ok(Vec::new());
        }

        // Entry i of a plan uses slot i.
        let omitted: BTreeSet<u32> = fetched.refused.iter().copied().collect();
        let mut calls = Vec::new();
        for node in grant.holders.iter().map(|holder| holder.region.node).filter(|node| *node != job.target) {
            let mut message = copies_at(node);
            let omitted = &omitted;
            message.entries.retain(|copy| !omitted.contains(&copy.slot));
            calls.push(async move {
                let reply = moves::move_at(&self.context.holders, node, message, deadline).await?;
                let refused = refused_of_all(grant.slots.0, omitted, &reply.refused);
                Ok(v1::MoveCopiesReply { refused, ..reply })
            });
        }
        let mut replies = try_join_all(calls).await?;
        replies.push(fetched);
        Ok(replies)
    }
}

/// Translates `refused`, which indexes a request without the `omitted` entries, to all `count` entries.
fn refused_of_all(count: u32, omitted: &BTreeSet<u32>, refused: &[u32]) -> Vec<u32> {
    let sent: Vec<u32> = (0..count).filter(|entry| !omitted.contains(entry)).collect();
    let refused = refused.iter().filter_map(|index| sent.get(*index as usize));
    refused.chain(omitted).copied().collect()
}

/// A change of either field calls for a scan.
#[derive(Clone, Copy, PartialEq, Eq)]
struct ScanCause {
    term: Term,
    copy_losses: u64,
}

/// Decides when to scan.
struct ScanSchedule {
    cause: Option<ScanCause>,
    /// When the last scan ended.
    scanned_at: Instant,
    /// The minimum pause after the last scan.
    pause: Duration,
    /// The pause before skipped values are retried. It doubles with each retry that restores no copy.
    backoff: Duration,
}

impl ScanSchedule {
    const fn new(now: Instant) -> Self {
        Self { cause: None, scanned_at: now, pause: Duration::ZERO, backoff: RETRY.first }
    }

    fn is_due(&self, now: Instant, cause: ScanCause, has_skipped: bool) -> bool {
        let waited = now.saturating_duration_since(self.scanned_at);
        waited >= self.pause && (self.cause != Some(cause) || has_skipped && waited >= self.backoff)
    }

    fn record(&mut self, now: Instant, cause: ScanCause, took: Duration) {
        let backoff = if self.cause == Some(cause) { RETRY.after(self.backoff) } else { RETRY.first };
        *self = Self { cause: Some(cause), scanned_at: now, pause: SCAN_PAUSE.max(took * PAUSE_FACTOR), backoff };
    }

    const fn reset_backoff(&mut self) {
        self.backoff = RETRY.first;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_is_scanned_again_only_after_a_loss_or_an_election() {
        let (start, cause) = (Instant::now(), ScanCause { term: Term(1), copy_losses: 0 });
        let mut scans = ScanSchedule::new(start);
        assert!(scans.is_due(start, cause, false));
        scans.record(start, cause, Duration::ZERO);
        assert!(!scans.is_due(start + 100 * RETRY.max, cause, false));
        for changed in [ScanCause { term: Term(1), copy_losses: 1 }, ScanCause { term: Term(2), copy_losses: 0 }] {
            assert!(!scans.is_due(start, changed, false) && scans.is_due(start + SCAN_PAUSE, changed, false));
        }
    }

    #[test]
    fn retries_without_gain_back_off() {
        let (start, cause) = (Instant::now(), ScanCause { term: Term(1), copy_losses: 0 });
        let mut scans = ScanSchedule::new(start);
        let mut seconds = Vec::new();
        for second in 0..1200 {
            let now = start + Duration::from_secs(second);
            if scans.is_due(now, cause, true) {
                scans.record(now, cause, Duration::ZERO);
                seconds.push(second);
            }
        }
        assert_eq!(seconds, [0, 1, 3, 7, 15, 31, 63, 127, 255, 511, 811, 1111]);
    }

    #[test]
    fn a_holders_refusals_are_translated_past_the_omitted_entries() {
        assert_eq!(refused_of_all(5, &BTreeSet::from([0, 2]), &[1, 9]), [3, 0, 2]);
        assert!(refused_of_all(5, &BTreeSet::new(), &[]).is_empty());
    }
}
