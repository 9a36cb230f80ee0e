//! Group commit of written slots.
//!
//! Each slab has at most one Commit in flight, and entries that arrive meanwhile share the next one. The same request
//! goes to one holder after another until it has outcomes or all its deadlines have passed (*Idempotent commits*).
//! `retry.rs` interprets the outcomes.
//!
//! A durable Commit waits for disks, and a slow disk looks like a hanging coordinator. Its attempts are therefore
//! hedged: the next holder starts after the usual timeout, but the earlier attempt keeps running. The Commit of a
//! page also outlasts its deadline while a coordinator says that it waits for a holder, because a hung disk refuses.
//!
//! An *entry* of a Commit names one slot with the key, version and checksum of its value. `maybe_logged` says that an
//! attempt without a reply may have reached the shard's log, so that the put may have taken effect.

use crate::{
    session::{
        Session,
        calls::Scope,
        paths::Traffic,
        retry::{self, AttemptResult, CommitStep, Fault, Outcome},
    },
    write::{
        commit_queue::{CommitTime, Job},
        pending::PendingPut,
        slab::{Reservation, Slab},
    },
};
use bytes::BytesMut;
use futures::{StreamExt as _, stream::FuturesUnordered};
use quarry_proto::{refusal::Refusal, rpc, v1};
use quarry_wire::{grant::Class, ids::NodeId, units::millis};
use std::{
    collections::VecDeque,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::{
    sync::oneshot,
    time::{Instant, timeout, timeout_at},
};

/// Extra time for an attempt of a durable Commit: the sync in progress and its own, at 5 s each on the slowest disk.
const SYNC_ALLOWANCE: Duration = Duration::from_secs(10);
/// How long a page waits for a silent holder, which covers five retransmissions of TCP. A value's deadline is hard, so
/// it turns to other holders sooner.
const PATIENCE: Duration = Duration::from_secs(8);
/// The patience of a Commit that has already waited.
const PATIENCE_MIN: Duration = Duration::from_secs(3);

// A coordinator waits for five sixths of an attempt. Its patience must end within that, or it would never give up.
const _: () = assert!(6 * PATIENCE.as_secs() < 5 * SYNC_ALLOWANCE.as_secs());

/// The entries for values that were written to these slots. Their keys share one allocation.
pub(crate) fn entries<'a>(written: impl Iterator<Item = (u32, &'a PendingPut)> + Clone) -> Vec<v1::CommitEntry> {
    let (count, bytes) =
        written.clone().fold((0, 0), |(count, bytes), (_, value)| (count + 1, bytes + value.key.as_bytes().len()));
    let mut keys = BytesMut::with_capacity(bytes);
    let mut entries = Vec::with_capacity(count);
    for (slot, value) in written {
        keys.extend_from_slice(value.key.as_bytes());
        entries.push(v1::CommitEntry {
            slot,
            key: keys.split().freeze(),
            clock: value.version.clock.0,
            kind: v1::FrameKind::Value.into(),
            payload_bytes: value.payload_bytes,
            payload_crc: value.crc.expect("checksummed before it was written"),
            mode: Some(value.mode.into()),
        });
    }
    entries
}

/// Commits `entries`, whose frames are complete on the holders in `written`. The Commit proceeds even while the
/// returned future, which has one result per entry, is not polled.
pub(crate) fn commit(
    session: &Arc<Session>,
    reservation: Arc<Reservation>,
    entries: Vec<v1::CommitEntry>,
    written: Vec<NodeId>,
    time: CommitTime,
) -> impl Future<Output = Vec<AttemptResult>> + use<> {
    let slab = Arc::clone(&reservation.slab);
    let count = entries.len();
    slab.record_commit(entries.iter().map(|entry| entry.slot));
    let (sender, mut receiver) = oneshot::channel();
    let job = Job { entries, written, time, scope: Scope::current(), sender, _reservation: reservation };
    if slab.queue.push(job) {
        session.tasks.spawn(run(Arc::clone(session), Arc::clone(&slab)));
    }
    async move {
        loop {
            match timeout_at(deadline_of(&slab, time), &mut receiver).await {
                Ok(Ok(results)) => return results,
                Err(_) if Instant::now() < deadline_of(&slab, time) => {}
                // The Commit may still be in flight.
                Ok(Err(_)) | Err(_) => {
                    return vec![AttemptResult::NoReply { fault: Fault::TimedOut, maybe_logged: true }; count];
                }
            }
        }
    }
}

/// The present deadline of a commit in `slab`.
fn deadline_of(slab: &Slab, time: CommitTime) -> Instant {
    match time.overtime.zip(slab.awaited_at()) {
        Some((end, awaited_at)) => time.deadline.max(end.min(awaited_at + SYNC_ALLOWANCE)),
        None => time.deadline,
    }
}

/// Drains the slab's commit queue.
async fn run(session: Arc<Session>, slab: Arc<Slab>) {
    while let Some(mut jobs) = slab.queue.take_batch() {
        let deadline = jobs.iter().map(|job| job.time.deadline).max().expect("there is a job");
        let time = CommitTime { deadline, overtime: jobs.iter().filter_map(|job| job.time.overtime).max() };
        let written = std::mem::take(&mut jobs[0].written);
        let mut entries = Vec::new();
        let shares: Vec<usize> = jobs.iter_mut().map(|job| append_entries(&mut entries, &mut job.entries)).collect();
        let scope = shared_scope(&jobs);
        let began = Instant::now();
        let mut results = scope.run(send(&session, &slab, entries, &written, time)).await;
        session.counters.committing.add(began.elapsed());
        // Go in reverse, so that each job's results can be split off the end.
        for (job, share) in jobs.into_iter().zip(shares).rev() {
            let own = results.split_off(results.len() - share);
            // The caller may have stopped waiting.
            drop(job.sender.send(own));
        }
    }
}

/// A batch runs in the scope of its first call. The IDs of the other calls are logged there.
fn shared_scope(jobs: &[Job<Arc<Reservation>>]) -> Scope {
    let scope = jobs[0].scope.clone();
    if jobs.len() > 1 && tracing::enabled!(tracing::Level::DEBUG) {
        let others: Vec<_> = jobs[1..].iter().filter_map(|job| job.scope.id()).collect();
        scope.span().in_scope(|| tracing::debug!(?others, "calls share a commit"));
    }
    scope
}

/// Moves `more` to the end of `all` and returns the number of entries moved.
fn append_entries(all: &mut Vec<v1::CommitEntry>, more: &mut Vec<v1::CommitEntry>) -> usize {
    let count = more.len();
    if all.is_empty() {
        std::mem::swap(all, more);
    } else {
        all.append(more);
    }
    count
}

/// Sends one Commit, failing over between holders until one returns outcomes.
async fn send(
    session: &Session,
    slab: &Slab,
    entries: Vec<v1::CommitEntry>,
    written: &[NodeId],
    time: CommitTime,
) -> Vec<AttemptResult> {
    let count = entries.len();
    let began = Instant::now();
    let mut request = v1::CommitRequest {
        grant: Some(slab.grant().id.into()),
        writer: session.writer_bytes.clone(),
        written: written.iter().map(|node| node.0).collect(),
        entries,
        patience_ms: 0,
    };
    let shard = slab.grant().id.shard.0;
    // Vary the first coordinator by grant to spread the load.
    let first = usize::try_from(slab.grant().id.sequence.number % 16).expect("below 16");
    let mut maybe_logged = false;
    let mut attempt = 0;
    loop {
        let index = first + usize::try_from(attempt).unwrap_or(0);
        let node = written[index % written.len()];
        let deadline = deadline_of(slab, time);
        if time.overtime.is_some() {
            let patience = PATIENCE.saturating_sub(began.elapsed()).max(PATIENCE_MIN);
            request.patience_ms = u32::try_from(millis(patience)).expect("a few seconds");
        }
        let reply = match slab.grant().class {
            Class::Cache => send_to(session, node, &request, session.options.attempt_timeout, deadline).await,
            Class::Durable => Box::pin(send_hedged(session, slab, node, &request, deadline, &mut maybe_logged)).await,
        };
        let fault = match reply {
            Ok(reply) => {
                session.control.record_reply(shard, reply.applied_ms, None);
                if reply.outcomes.iter().any(|it| it.code() == v1::commit_outcome::Code::Committed) {
                    slab.progress.record_stored(Instant::now());
                }
                let outcome = |it| AttemptResult::Outcome { outcome: Outcome::of(it), maybe_logged };
                return reply.outcomes.into_iter().map(outcome).collect();
            }
            Err(fault) => fault,
        };
        maybe_logged |= fault.is_ambiguous();
        tracing::debug!(%node, %fault, "commit attempt failed");
        let are_all_skipped = written.iter().all(|node| session.control.paths.skips(*node, Traffic::Call));
        let step = if are_all_skipped { CommitStep::Stop } else { retry::after_commit(&fault, attempt, written.len()) };
        match step {
            CommitStep::SameSlot { after } if Instant::now() + after < deadline_of(slab, time) => {
                if after.is_zero() {
                    session.counters.retries.add(1);
                } else {
                    session.control.pause(after).await;
                }
                attempt += 1;
            }
            CommitStep::SameSlot { .. } | CommitStep::Stop => {
                return vec![AttemptResult::NoReply { fault, maybe_logged }; count];
            }
        }
    }
}

/// Sends the Commit to `first`, and to one more holder after each attempt timeout. Returns the first reply, or the last
/// fault once no attempt is running. Sets `maybe_logged` if attempts overlap.
async fn send_hedged(
    session: &Session,
    slab: &Slab,
    first: NodeId,
    request: &v1::CommitRequest,
    deadline: Instant,
    maybe_logged: &mut bool,
) -> Result<v1::CommitReply, Fault> {
    let interval = session.options.attempt_timeout;
    let attempt = |node| async move {
        let reply = send_to(session, node, request, interval + SYNC_ALLOWANCE, deadline).await;
        if matches!(&reply, Err(Fault::Refused(refusal)) if matches!(**refusal, Refusal::NotReady(_))) {
            slab.record_awaited();
            session.counters.queue_advances.fetch_add(1, Ordering::Relaxed);
        }
        (node, reply)
    };
    let mut idle: VecDeque<NodeId> = request.written.iter().copied().map(NodeId).filter(|it| *it != first).collect();
    let mut running = FuturesUnordered::from_iter([attempt(first)]);
    loop {
        match timeout(interval, running.select_next_some()).await {
            Ok((node, Err(_))) if !running.is_empty() => idle.push_back(node),
            Ok((_, result)) => return result,
            Err(_) => {
                if let Some(node) = idle.pop_front() {
                    *maybe_logged = true;
                    session.counters.retries.add(1);
                    running.push(attempt(node));
                }
            }
        }
    }
}

/// One attempt of at most `limit`, with `node` as the coordinator.
async fn send_to(
    session: &Session,
    node: NodeId,
    request: &v1::CommitRequest,
    limit: Duration,
    deadline: Instant,
) -> Result<v1::CommitReply, Fault> {
    let until = deadline.min(Instant::now() + limit);
    let reply = session.control.try_node(node, rpc::commit(request), until).await?;
    let expected = request.entries.len();
    let found = reply.outcomes.len();
    if found != expected {
        return Err(Fault::Transport(format!("expected {expected} outcomes from {node}, found {found}")));
    }
    Ok(reply)
}
