//! The put pipeline for the values of one call that share a slab pool.
//!
//! The values that go to one slab form a *batch*, which is written in *parts* of about 2 MiB. The stages overlap: the next
//! part is built (`frames.rs`) while earlier ones are in flight (`post.rs`), and the next batch is written while the
//! previous one commits. A byte budget limits the data in flight. The batches of a dealt write (`deal.rs`) are written side
//! by side and share that budget.
//!
//! A batch is committed as a whole. Only a slow one commits each part once it is written, so that a deadline or the end of
//! the grant voids no finished work.
//!
//! Over sockets, the parts of a large batch rotate over several connections, its *stripes*. All of them end at the
//! slab's lane, so closing the lane fences them all (*Fenced writers*).

use crate::{
    endpoints::{Direction, Endpoints},
    error::PutError,
    limits::deadline::Deadline,
    read::resolve,
    session::{
        Session,
        retry::{self, AttemptResult, PutProgress, PutStep, RetryAction},
    },
    write::{
        commit,
        commit_queue::CommitTime,
        frames::{self, Frames},
        links::SHARE_BYTES_MIN,
        pending::{Payload, PendingPut},
        post::{HolderWriter, WriteFailure},
        slab::{Armed, Reservation},
        slab_pool::{Demand, SlabPool, SlabPools},
        slots::max_payload,
        throttle::Admitted,
        versions::VersionClock,
    },
};
use futures::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use quarry_fabric::{Pool, Span};
use quarry_wire::{ids::NodeId, version::Version};
use std::{
    collections::BTreeMap,
    ops::Range,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit},
    time::Instant,
};

/// Maximum bytes in flight per pipeline, unless a single part is larger. More would only queue in the provider.
const IN_FLIGHT_BYTES: usize = 16 << 20;
/// A batch of at least this size is written through stripes.
const STRIPED_BYTES_MIN: usize = 8 << 20;
/// Bytes per semaphore permit.
const PERMIT_BYTES: usize = 64;
/// A Commit leaves `1 / RESOLVE_TIME_DIVISOR` of the remaining time for resolving an unknown outcome.
const RESOLVE_TIME_DIVISOR: u32 = 6;

/// On full links, writes end a tenth of their timeout early, but at most this long.
const COMMIT_TIME_MAX: Duration = Duration::from_secs(1);
/// A batch is slow once it has used 1/N of the time up to its deadline, or of its grant's lifetime.
const SLOW_DIVISOR: u32 = 4;

const PERMITS: usize = IN_FLIGHT_BYTES / PERMIT_BYTES;

/// The values of one call that share a slab pool.
pub(crate) struct PutGroup {
    pub(crate) pool: Arc<SlabPool>,
    pub(crate) values: Vec<PendingPut>,
    /// The reserved memory of values that were filled in place: adjacent slots in value order.
    pub(crate) placed: Option<Span>,
}

/// The result of each value, with its index in the caller's list.
pub(crate) type Outcomes = Vec<(usize, Result<Version, PutError>)>;

/// Adapts a slab error to one value. The cluster reports size limits in slot bytes, but callers need payload bytes.
fn error_for_value(error: &PutError, value: &PendingPut) -> PutError {
    match error {
        PutError::TooLarge { limit, .. } => {
            PutError::TooLarge { limit: max_payload(value.key.as_bytes().len(), *limit), found: value.payload_bytes }
        }
        other => other.clone(),
    }
}

enum Next {
    Done(usize, Result<Version, PutError>),
    Retry(PendingPut, Duration),
}

/// Writes the values of one call that share a slab pool.
pub(crate) struct PutPipeline<'a> {
    pub(crate) session: &'a Arc<Session>,
    pub(crate) endpoints: &'a Endpoints,
    pub(crate) window: &'a Arc<Pool>,
    pub(crate) versions: &'a VersionClock,
    pub(crate) pools: &'a Arc<SlabPools>,
    pub(crate) pool: &'a Arc<SlabPool>,
    /// If it moves, the time of writing and syncing does not count.
    pub(crate) deadline: &'a Deadline,
    /// Learns the time of each batch. The wait for a slab is left out: fewer puts would only make eviction slower.
    pub(crate) admitted: Option<&'a Admitted<'a>>,
}

/// What the batches of one round share.
struct Round {
    /// Limits the bytes in flight.
    budget: Arc<Semaphore>,
    /// The number of batches that build parts side by side.
    shares: usize,
    /// Has a permit for each of them.
    builders: Semaphore,
}

impl Round {
    fn new(shares: usize, slot_size: usize) -> Self {
        // Each share can have one value in flight, however large.
        let permits = PERMITS.max(shares * (slot_size / PERMIT_BYTES).min(PERMITS));
        Self { budget: Arc::new(Semaphore::new(permits)), shares, builders: Semaphore::new(shares) }
    }

    /// How many parts of this size one batch may have in flight, so that it leaves the other shares their budget.
    fn parts_max(&self, part_bytes: usize) -> usize {
        if self.shares == 1 { usize::MAX } else { (IN_FLIGHT_BYTES / self.shares / part_bytes).max(1) }
    }
}

/// A part's index range in its batch, and the sorted holders that stored it. If too few did, it has its values' result
/// instead: `Err(Ok(_))` goes to the retry policy, and `Err(Err(_))` is a fault of this host that ends the put.
type WrittenPart = (Range<usize>, Result<Vec<NodeId>, Result<AttemptResult, PutError>>);

impl PutPipeline<'_> {
    /// Writes and commits `values`. Those that need another attempt form the next round.
    ///
    /// Returns the values that need another pool because the shard count has changed.
    pub(crate) async fn run(
        &self,
        mut values: Vec<PendingPut>,
        mut placed: Option<Span>,
        outcomes: &mut Outcomes,
    ) -> Vec<PendingPut> {
        let mut demand = Demand::new(self.pool, values.len());
        let mut misrouted = Vec::new();
        while !values.is_empty() {
            let failed = self.round(&mut values, &mut placed, &mut demand).await;
            let is_resharded = failed.is_some() && self.session.control.shards() != self.pool.key.shards;
            if let Some(unused) = placed.take()
                && is_resharded
            {
                frames::copy_out(&mut values, self.pool.key.slot_size as usize, unused);
            }
            let mut retries = Vec::new();
            let mut longest = Duration::ZERO;
            for mut value in values {
                let attempt = match (value.result.take(), &failed) {
                    (Some(Ok(attempt)), _) => attempt,
                    // No commit was sent for it.
                    (Some(Err(error)), _) => {
                        outcomes.push((value.index, Err(error)));
                        continue;
                    }
                    (None, _) if is_resharded => {
                        misrouted.push(value);
                        continue;
                    }
                    (None, failed) => {
                        let error = failed.as_ref().expect("only a failed round leaves values without a result");
                        outcomes.push((value.index, Err(error_for_value(error, &value))));
                        continue;
                    }
                };
                match self.decide(value, attempt).await {
                    Next::Done(index, result) => outcomes.push((index, result)),
                    Next::Retry(value, after) => {
                        longest = longest.max(after);
                        retries.push(value);
                    }
                }
            }
            if !retries.is_empty() {
                self.deadline.record_failure();
                self.session.counters.retries.add(retries.len() as u64);
                self.session.control.pause(longest).await;
                demand = Demand::new(self.pool, retries.len());
            }
            values = retries;
        }
        misrouted
    }

    /// Writes and commits one page in its reserved slot. `placed` is its reserved memory.
    pub(crate) async fn run_page(
        &self,
        reservation: Reservation,
        mut page: PendingPut,
        placed: Option<Span>,
    ) -> Result<(), PutError> {
        let round = Round::new(1, self.pool.key.slot_size as usize);
        let builder = round.builders.try_acquire().expect("the round has no other batch");
        self.batch(&round, builder, reservation, std::slice::from_mut(&mut page), placed).await;
        let attempt = page.result.take().expect("a batch gives each value a result")?;
        match self.decide(page, attempt).await {
            Next::Done(_, result) => result.map(drop),
            Next::Retry(..) => unreachable!("a page gets no time for a retry"),
        }
    }

    /// Makes one attempt for each value, in order, and stores the result in the value. Returns the error if some values
    /// got no slot, and leaves their reserved memory in `placed`.
    async fn round(
        &self,
        values: &mut [PendingPut],
        placed: &mut Option<Span>,
        demand: &mut Demand,
    ) -> Option<PutError> {
        let slot_size = self.pool.key.slot_size as usize;
        let round = Round::new(demand.deal(self.pools) as usize, slot_size);
        let mut batches = FuturesUnordered::new();
        let mut rest = values;
        let mut failed = None;
        while !rest.is_empty() {
            let builder = while_driving(round.builders.acquire(), &mut batches, drop).await;
            let builder = builder.expect("the semaphore is never closed");
            let began = Instant::now();
            let reserved =
                while_driving(self.pool.reserve(self.pools, demand, self.deadline), &mut batches, drop).await;
            self.session.counters.awaiting_slab.add(began.elapsed());
            let reservation = match reserved {
                Ok(reservation) => reservation,
                Err(error) => {
                    failed = Some(error);
                    break;
                }
            };
            let (batch, others) = rest.split_at_mut(reservation.slots.len());
            rest = others;
            let is_placed = matches!(batch[0].payload, Payload::Placed);
            let memory = if is_placed { Some(frames::take_placed(placed, batch.len() * slot_size)) } else { None };
            batches.push(self.batch(&round, builder, reservation, batch, memory));
        }
        while batches.next().await.is_some() {}
        failed
    }

    /// Writes and commits the values that go to one slab. `placed` is their reserved memory.
    async fn batch(
        &self,
        round: &Round,
        builder: SemaphorePermit<'_>,
        reservation: Reservation,
        values: &mut [PendingPut],
        mut placed: Option<Span>,
    ) {
        let began = Instant::now();
        let slot_size = self.pool.key.slot_size as usize;
        let bytes = values.len() * slot_size;
        let reservation = Arc::new(reservation);
        let first_deadline = self.deadline.at();
        let slow_after = (first_deadline - began).min(reservation.slab.grant().ttl) / SLOW_DIVISOR;
        let mut written: Vec<WrittenPart> = Vec::new();
        let mut commits = Vec::new();
        let mut is_sample = bytes as u64 >= SHARE_BYTES_MIN;
        let mut commit = |values: &mut [PendingPut], written: &mut Vec<WrittenPart>| {
            is_sample &= written.iter().all(|(_, outcome)| outcome.is_ok());
            // The time of writing does not count even where progress no longer moves the deadline.
            let deadline = self.deadline.at().max(self.deadline.end().min(first_deadline + began.elapsed()));
            commits.extend(self.commit(&reservation, values, std::mem::take(written), deadline));
        };
        let mut parts = FuturesUnordered::new();
        let mut done = 0;
        let mut rotation = 0;
        let is_striped = bytes >= STRIPED_BYTES_MIN;
        while done < values.len() {
            let count = frames::part_len(&values[done..], self.pool.key.slot_size);
            let part = done..done + count;
            let slot = reservation.slots.start + u32::try_from(done).expect("slot indices fit in a u32");
            while parts.len() >= round.parts_max(count * slot_size)
                || (!parts.is_empty() && self.is_narrow(&reservation, count * slot_size))
            {
                written.extend(parts.next().await);
            }
            let built = self.build(&round.budget, &mut values[part.clone()], &mut placed);
            match while_driving(built, &mut parts, |part| written.push(part)).await {
                Ok((frames, permit)) => parts.push(self.write(&reservation, slot, rotation, part, frames, permit)),
                Err(error) => {
                    for value in &mut values[done..] {
                        value.result = Some(Err(error.clone()));
                    }
                    break;
                }
            }
            done += count;
            rotation += usize::from(is_striped);
            if began.elapsed() >= slow_after {
                commit(values, &mut written);
            }
        }
        // Let the next batch build while this one is in flight.
        drop((builder, placed));
        while let Some(part) = parts.next().await {
            written.push(part);
            if began.elapsed() >= slow_after {
                commit(values, &mut written);
            }
        }
        let sent = Instant::now();
        commit(values, &mut written);
        let slab = Arc::clone(&reservation.slab);
        drop(parts);
        drop(reservation);
        for (parts, attempts) in join_all(commits).await {
            if attempts.iter().any(AttemptResult::condemns_slab) {
                slab.retire();
            }
            for (index, attempt) in parts.into_iter().flatten().zip(attempts) {
                values[index].result = Some(Ok(attempt));
            }
        }
        if let Some(admitted) = self.admitted {
            admitted.record(began.elapsed());
        }
        if is_sample {
            self.pools.links.record(bytes as u64, sent - began, sent.elapsed());
        }
    }

    /// Whether a holder's path takes less than a part at once. Further parts would then only queue there, and their other
    /// copies would be wasted if the grant ended meanwhile.
    fn is_narrow(&self, reservation: &Reservation, part_bytes: usize) -> bool {
        let limit = |holder: &Arc<Armed>| self.endpoints.flow(holder.node, holder.rail, Direction::Write).limit();
        reservation.slab.holders().iter().any(|holder| limit(holder) < part_bytes.min(frames::PART_BYTES))
    }

    /// Waits for budget and window space, then builds the frames of one part.
    async fn build(
        &self,
        budget: &Arc<Semaphore>,
        values: &mut [PendingPut],
        placed: &mut Option<Span>,
    ) -> Result<(Frames, OwnedSemaphorePermit), PutError> {
        let began = Instant::now();
        let slot_size = self.pool.key.slot_size as usize;
        let timed_out = || PutError::Deadline { last: "waiting for space in the window".to_owned() };
        let permits = u32::try_from((values.len() * slot_size / PERMIT_BYTES).min(PERMITS))
            .expect("the permit count fits in a u32");
        let written_at = || self.endpoints.last_progress(Direction::Write);
        let permit = self.deadline.in_queue(Duration::ZERO, written_at, Arc::clone(budget).acquire_many_owned(permits));
        let permit = permit.await.ok_or_else(timed_out)?.expect("the semaphore is never closed");
        let memory = frames::memory(self.window, values, slot_size, placed);
        let memory = self.deadline.in_queue(Duration::ZERO, written_at, memory).await.ok_or_else(timed_out)??;
        self.session.counters.awaiting_window.add(began.elapsed());
        Ok((frames::build(&self.session.counters, self.pool.key, values, memory)?, permit))
    }

    /// Writes `frames`, starting at `slot`, to every remaining holder. `rotation` selects the stripe.
    async fn write(
        &self,
        reservation: &Reservation,
        slot: u32,
        rotation: usize,
        values: Range<usize>,
        frames: Frames,
        _permit: OwnedSemaphorePermit,
    ) -> WrittenPart {
        let slab = &reservation.slab;
        let began = Instant::now();
        let holders = slab.holders();
        // A slow holder must leave time for a commit without it.
        let has_spare = holders.len() > slab.needed() && !self.deadline.is_moving();
        let margin = if has_spare { self.deadline.left() / RESOLVE_TIME_DIVISOR } else { Duration::ZERO };
        // On a full link, the commit itself takes long.
        let commit_time = COMMIT_TIME_MAX.min((self.deadline.end() - self.deadline.began()) / 10);
        let margin = if self.endpoints.has_congested_path() { margin.max(commit_time) } else { margin };
        // A single write may busy-poll, since it delays no other part or copy.
        let may_be_share = self.pools.links.paths() > 1 && frames.bytes() as u64 > SHARE_BYTES_MIN / 2;
        let alone = holders.len() == 1 && values.len() == reservation.slots.len() && !may_be_share;
        let is_void = &AtomicBool::new(false);
        let write = async |holder: &Armed| {
            let stripe = if rotation == 0 { 0 } else { rotation % self.endpoints.stripes(&holder.provider) };
            let writer = HolderWriter {
                session: self.session,
                endpoints: self.endpoints,
                slab,
                holder,
                stripe,
                deadline: self.deadline,
                margin,
                is_void,
            };
            let outcome = writer.write(slot, &frames, alone).await;
            if matches!(outcome, Err(WriteFailure::LaneLost(_))) {
                self.pools.lane_lost(holder);
            }
            if matches!(outcome, Err(WriteFailure::TooSlow)) && holders.len() <= slab.needed() {
                is_void.store(true, Ordering::Relaxed);
            }
            outcome
        };
        let outcomes = match &holders[..] {
            // Avoid the allocation of `join_all`.
            [only] => vec![write(only).await],
            several => join_all(several.iter().map(|holder| write(holder))).await,
        };
        let mut written = Vec::with_capacity(holders.len());
        let mut last = None;
        let mut local = None;
        let mut is_too_slow = false;
        for (node, outcome) in holders.iter().map(|holder| holder.node).zip(outcomes) {
            match outcome {
                Ok(()) => written.push(node),
                Err(WriteFailure::TooSlow) => is_too_slow = true,
                Err(error) => {
                    tracing::debug!(%node, %error, "a write failed");
                    slab.holder_failed(node);
                    last = Some(format!("{node}: {error}"));
                    local = error.local_cause().cloned().or(local);
                }
            }
        }
        self.session.counters.writing.add(began.elapsed());
        written.sort_unstable();
        if is_too_slow {
            slab.retire();
        }
        if written.len() < slab.needed() {
            slab.retire();
            if is_too_slow && last.is_none() {
                return (values, Err(Ok(AttemptResult::TooSlow)));
            }
            let last = last.unwrap_or_else(|| "no holder is left".to_owned());
            let too_few = AttemptResult::TooFewWritten { written: written.len(), needed: slab.needed(), last };
            return (values, Err(local.map_or(Ok(too_few), |error| Err(PutError::Fabric(error)))));
        }
        if let Some(error) = local {
            tracing::warn!(%error, "a fault of this host costs values a copy");
        }
        (values, Ok(written))
    }

    /// Starts to commit the written parts, grouped by their set of holders. Each future has the parts and their results.
    fn commit(
        &self,
        reservation: &Arc<Reservation>,
        values: &mut [PendingPut],
        written: Vec<WrittenPart>,
        deadline: Instant,
    ) -> Vec<impl Future<Output = (Vec<Range<usize>>, Vec<AttemptResult>)> + use<>> {
        let mut by_holders: BTreeMap<Vec<NodeId>, Vec<Range<usize>>> = BTreeMap::new();
        for (part, outcome) in written {
            match outcome {
                Ok(holders) => by_holders.entry(holders).or_default().push(part),
                Err(failure) => values[part].iter_mut().for_each(|value| value.result = Some(failure.clone())),
            }
        }
        // Leave time to resolve the key if the Commit returns no outcome.
        let left = deadline.saturating_duration_since(Instant::now());
        let overtime = if self.deadline.is_moving() { Some(self.deadline.end()) } else { None };
        let time = CommitTime { deadline: deadline - left / RESOLVE_TIME_DIVISOR, overtime };
        let commits = by_holders.into_iter().map(|(holders, mut parts)| {
            parts.sort_unstable_by_key(|part| part.start);
            let indexes = || parts.iter().cloned().flatten();
            let first = reservation.slots.start;
            let entries = commit::entries(indexes().map(|index| {
                let slot = first + u32::try_from(index).expect("slot indices fit in a u32");
                (slot, &values[index])
            }));
            let job = commit::commit(self.session, Arc::clone(reservation), entries, holders, time);
            async move { (parts, job.await) }
        });
        commits.collect()
    }

    /// Applies the retry policy to one value until it is done or needs another write.
    async fn decide(&self, mut value: PendingPut, mut attempt: AttemptResult) -> Next {
        let pool = self.pool.key;
        value.slots += 1;
        loop {
            // A page of an object gets no time for a retry here, because the object's writer repeats it.
            let left = if pool.terms.pages { Duration::ZERO } else { self.deadline.left() };
            let progress = PutProgress { own: value.version, slots: value.slots, stale: value.stale, left };
            if attempt.version_ahead().is_some_and(|refusal| self.versions.recover(refusal)) {
                if left.is_zero() {
                    let last = "the version was from a clock that has been corrected since".to_owned();
                    return Next::Done(value.index, Err(PutError::Deadline { last }));
                }
                value.version = self.versions.next();
                return Next::Retry(value, retry::pause(progress.slots - 1).min(left / 2));
            }
            match retry::after_put(&attempt, &progress) {
                PutStep::Done => return Next::Done(value.index, Ok(value.version)),
                PutStep::GiveUp(error) => return Next::Done(value.index, Err(error)),
                PutStep::Retry { after, action: RetryAction::NewGrant } => return Next::Retry(value, after),
                PutStep::Retry { after, action: RetryAction::NewVersion(current) } => {
                    value.version = self.versions.above(current);
                    value.stale += 1;
                    return Next::Retry(value, after);
                }
                PutStep::Retry { action: RetryAction::Resolve, .. } => {
                    let left = self.deadline.left();
                    let current = resolve::current_version(
                        &self.session.control,
                        pool.namespace,
                        pool.shard,
                        &value.key,
                        self.deadline.at(),
                    );
                    attempt = match current.await {
                        Ok(current) => AttemptResult::Resolved(current),
                        Err(error) => {
                            // After a late write the time is so short that even healthy meta nodes seem silent.
                            let why = format!(
                                "the commit returned no outcome, and resolving the key failed in the remaining {} ms: {error}",
                                left.as_millis()
                            );
                            let error = PutError::Indeterminate { version: value.version, why };
                            return Next::Done(value.index, Err(error));
                        }
                    };
                }
            }
        }
    }
}

/// Awaits `future` while driving `in_flight`, and passes each of its outputs to `on_output`.
async fn while_driving<T, F: Future>(
    future: impl Future<Output = T>,
    in_flight: &mut FuturesUnordered<F>,
    mut on_output: impl FnMut(F::Output),
) -> T {
    let mut future = pin!(future);
    loop {
        tokio::select! {
            biased;
            // Poll these first, so that a new write is posted before the next part takes the CPU.
            Some(done) = in_flight.next(), if !in_flight.is_empty() => on_output(done),
            output = &mut future => return output,
        }
    }
}
