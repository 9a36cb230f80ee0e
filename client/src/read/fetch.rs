//! Reads located values over the fabric and verifies them.
//!
//! Several reads run concurrently in the caller's task, so verification overlaps with transfer. A payload is either
//! read into the window and copied once, or read directly into its destination (`payload_target.rs`). Either way
//! `check.rs` verifies it in memory that no other party can write. A cancelled call frees its memory when its
//! operations complete.

use crate::{
    endpoints::{Direction, Endpoints, Source, transfer_time},
    read::{
        check::{CopyError, Expected},
        damage::DamageReporter,
        payload_target::PayloadTarget,
        pending::{PendingGet, State},
        plan::{Plan, RUN_BYTES, Run, plan},
        records::FailedRegions,
    },
    session::Session,
};
use bytes::Bytes;
use futures::{StreamExt as _, stream::FuturesUnordered};
use parking_lot::Mutex;
use quarry_fabric::{LocalBuffer, Pieces, Pool, Span, Wait};
use quarry_wire::{frame::HEADER_BYTES_MAX, ids::NamespaceId};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, timeout_at};

/// Maximum concurrent reads per call.
const CONCURRENT_READS_MAX: usize = 8;
/// Read timeout, excluding transfer time, when another copy is available.
const FAILOVER_TIMEOUT: Duration = Duration::from_millis(750);

/// Reads copies over the fabric and verifies them.
#[derive(Debug)]
pub(super) struct Fetcher {
    session: Arc<Session>,
    endpoints: Arc<Endpoints>,
    /// Registered memory for frames in flight.
    window: Arc<Pool>,
    /// Registered memory for large values. Callers may keep these indefinitely, so a read never waits for this pool.
    values: Arc<Pool>,
    damage: DamageReporter,
    /// Makes different clients prefer different holders.
    salt: u64,
}

impl Fetcher {
    pub(super) fn new(
        session: Arc<Session>,
        endpoints: Arc<Endpoints>,
        window: Arc<Pool>,
        values: Arc<Pool>,
        damage: DamageReporter,
    ) -> Self {
        let salt = session.options.entropy.bits();
        Self { session, endpoints, window, values, damage, salt }
    }

    /// Reads every located value, trying its copies in turn. Afterwards each get is done or unresolved again.
    /// Returns the regions in which a read failed.
    pub(super) async fn fetch(
        &self,
        namespace: NamespaceId,
        gets: &mut [PendingGet],
        deadline: Instant,
    ) -> FailedRegions {
        let mut refused = FailedRegions::new();
        let is_found = |get: &&mut PendingGet| matches!(get.state, State::Found { .. });
        if gets.iter_mut().any(|get| is_found(&get))
            && let Err(error) = self.endpoints.ready(deadline).await
        {
            for get in gets.iter_mut().filter(is_found) {
                get.state = State::Done(Err(error.clone().into()));
            }
            return refused;
        }
        let mut is_retry = false;
        loop {
            let plan = {
                let avoided = self.endpoints.avoided(Direction::Read);
                let (now, past_deadline) = (self.session.options.clock.boot(), Instant::now() >= deadline);
                plan(namespace, gets, &self.session.control.view().read(), &avoided, self.salt, now, past_deadline)
            };
            if is_retry {
                self.session.counters.retries.add(plan.frames.len() as u64);
            }
            is_retry = true;
            if plan.runs.is_empty() {
                // A get whose copy the planner rejected may have another copy to try.
                if gets.iter().any(|get| matches!(get.state, State::Found { .. })) {
                    continue;
                }
                return refused;
            }
            let has_journals = self.session.control.view().read().is_durable(namespace);
            let sources = {
                let view = self.session.control.view().read();
                let source = |(region, incarnation)| {
                    let record =
                        view.record(region, incarnation).ok_or("the region incarnation that held the copy is gone")?;
                    self.endpoints.source(record).map_err(|error| error.to_string())
                };
                plan.regions.iter().map(|region| source(*region)).collect()
            };
            let (state, failed) = (Mutex::new((0, &mut *gets)), Mutex::new(&mut refused));
            let execution =
                PlanExecution { fetcher: self, namespace, deadline, has_journals, plan: &plan, sources, state, failed };
            match plan.runs.len() {
                1 => execution.work(Wait::spinning_until).await,
                runs => {
                    let mut workers: FuturesUnordered<_> =
                        (0..runs.min(CONCURRENT_READS_MAX)).map(|_| execution.work(Wait::until)).collect();
                    while workers.next().await.is_some() {}
                }
            }
        }
    }
}

/// The execution of one plan.
struct PlanExecution<'a> {
    fetcher: &'a Fetcher,
    namespace: NamespaceId,
    deadline: Instant,
    /// Whether journals can supply the values that memory does not.
    has_journals: bool,
    plan: &'a Plan,
    /// For each region of the plan, its read source or the reason why it has none.
    sources: Vec<Result<Source, String>>,
    /// The index of the next unclaimed run, and the gets. Never locked across an await.
    state: Mutex<(usize, &'a mut [PendingGet])>,
    /// Regions in which a read failed. Never locked across an await.
    failed: Mutex<&'a mut FailedRegions>,
}

impl PlanExecution<'_> {
    /// One worker: claims and executes runs until none is left.
    async fn work(&self, wait: impl Fn(Instant) -> Wait) {
        let mut window = None;
        loop {
            let run = {
                let next = &mut self.state.lock().0;
                *next += 1;
                self.plan.runs.get(*next - 1)
            };
            let Some(run) = run else { return };
            if self.is_lease_expired(run) {
                // The data could not be used. Skip the read; these gets are retried under a new lease.
                let gets = &mut self.state.lock().1;
                for frame in &self.plan.frames[run.frames.clone()] {
                    gets[frame.get].record_failure(CopyError::LeaseExpired);
                }
                continue;
            }
            let outcome = match self.earlier_failure(run) {
                Some(error) => Err(error),
                None => self.read(run, &mut window, &wait).await,
            };
            if let Err(error) = outcome {
                let gets = &mut self.state.lock().1;
                for frame in &self.plan.frames[run.frames.clone()] {
                    gets[frame.get].record_failure(error.clone());
                }
            }
        }
    }

    /// Whether the leases of all values in `run` have expired.
    fn is_lease_expired(&self, run: &Run) -> bool {
        let now = self.fetcher.session.options.clock.boot();
        let gets = &self.state.lock().1;
        self.plan.frames[run.frames.clone()].iter().all(|frame| gets[frame.get].is_lease_expired(now))
    }

    /// Fails `run` early if a read from its region has already failed and other copies exist. A dead node then costs
    /// one timeout instead of one per value.
    fn earlier_failure(&self, run: &Run) -> Option<CopyError> {
        let failed = run.has_fallback && self.failed.lock().contains_key(&self.plan.regions[run.region]);
        failed.then(|| self.unreachable(run, &"another read from this region has just failed"))
    }

    /// Executes one run. `window` is the worker's reusable part of the read window.
    async fn read(
        &self,
        run: &Run,
        window: &mut Option<Arc<Span>>,
        wait: &impl Fn(Instant) -> Wait,
    ) -> Result<(), CopyError> {
        if run.direct { self.read_direct(run, window, wait).await } else { self.read_window(run, window, wait).await }
    }

    /// Reads whole frames into the window and copies their payloads out.
    async fn read_window(
        &self,
        run: &Run,
        window: &mut Option<Arc<Span>>,
        wait: &impl Fn(Instant) -> Wait,
    ) -> Result<(), CopyError> {
        let bytes = length(run.bytes);
        let local = self.part(run, self.window_span(window, bytes).await?, bytes)?;
        self.post_read(run, Pieces::one(local), wait).await?;
        let data = span_bytes(window);
        let gets = &mut self.state.lock().1;
        for frame in &self.plan.frames[run.frames.clone()] {
            let (head, rest) = data[length(frame.offset - run.offset)..].split_at(length(frame.header));
            let (get, payload) = (&mut gets[frame.get], &rest[..length(frame.payload)]);
            if self.verify_frame(get, run, frame.offset, head, payload) {
                let bytes = match &mut get.into {
                    Some(buffer) => {
                        buffer.bytes()[..payload.len()].copy_from_slice(payload);
                        Bytes::new()
                    }
                    None => Bytes::copy_from_slice(payload),
                };
                get.complete(bytes, payload.len());
            }
        }
        Ok(())
    }

    /// Reads one frame: the header into the window, the payload into its destination. Falls back to the window if the
    /// value pool is full.
    async fn read_direct(
        &self,
        run: &Run,
        window: &mut Option<Arc<Span>>,
        wait: &impl Fn(Instant) -> Wait,
    ) -> Result<(), CopyError> {
        let frame = self.plan.frames[run.frames.start];
        let (header, payload) = (length(frame.header), length(frame.payload));
        let buffered = self.state.lock().1[frame.get].into.is_some();
        let pooled = if buffered { None } else { self.fetcher.values.try_take(payload) };
        if !buffered && pooled.is_none() {
            return self.read_window(run, window, wait).await;
        }
        let head = self.part(run, self.window_span(window, HEADER_BYTES_MAX).await?, header)?;
        // Cancellation drops the buffer, but the operation keeps its memory alive until completion.
        let buffer = self.state.lock().1[frame.get].into.take().map(PayloadTarget::Buffer);
        let pooled = pooled.map(|span| PayloadTarget::Pooled(Arc::new(span)));
        let mut target = buffer.or(pooled).expect("a buffer or a pooled span exists");
        let outcome = match self.part(run, target.span(), payload) {
            // The fabric does not accept empty pieces.
            Ok(_) if payload == 0 => self.post_read(run, Pieces::one(head), wait).await,
            Ok(body) => self.post_read(run, Pieces::from([head, body]), wait).await,
            Err(error) => Err(error),
        };
        let get = &mut self.state.lock().1[frame.get];
        let is_valid = outcome.is_ok()
            && self.verify_frame(get, run, frame.offset, &span_bytes(window)[..header], &target.bytes()[..payload]);
        let (buffer, value) = target.into_parts();
        get.into = buffer;
        if is_valid {
            get.complete(value, payload);
        }
        outcome
    }

    async fn post_read(
        &self,
        run: &Run,
        local: Pieces<LocalBuffer>,
        wait: &impl Fn(Instant) -> Wait,
    ) -> Result<(), CopyError> {
        let source = self.sources[run.region].as_ref().map_err(|why| self.unreachable(run, why))?;
        let attempt = self.fetcher.session.options.attempt_timeout;
        let mut timeout = if run.has_fallback { attempt.min(FAILOVER_TIMEOUT) } else { attempt };
        if self.has_journals {
            // Even a short deadline must leave time for the journals.
            timeout = timeout.min(self.deadline.saturating_duration_since(Instant::now()) / 3);
        }
        let until = self.deadline.min(Instant::now() + timeout + transfer_time(length(run.bytes)));
        let read = self.fetcher.endpoints.read(source, run.offset, run.bytes, local, wait(until)).await;
        read.map_err(|error| {
            self.failed.lock().insert(self.plan.regions[run.region], source.epoch);
            self.unreachable(run, &error)
        })
    }

    /// Verifies a frame. On failure, records the error in `get`.
    fn verify_frame(&self, get: &mut PendingGet, run: &Run, offset: u64, head: &[u8], payload: &[u8]) -> bool {
        let State::Found { found, .. } = &get.state else { return false };
        let node = self.plan.regions[run.region].0.node;
        let expected = Expected { namespace: self.namespace, key: &get.key, found, node };
        let Err(error) = expected.check(head, payload, &*self.fetcher.session.options.clock) else { return true };
        if matches!(error, CopyError::Corrupt { .. }) {
            self.fetcher.session.counters.damaged.add(1);
            self.fetcher.damage.report(self.namespace, &get.key, found, self.plan.regions[run.region], offset);
        }
        tracing::debug!(key = %get.key, miss = ?error, "copy failed verification");
        get.record_failure(error);
        false
    }

    /// Returns at least `bytes` of the window, reusing the worker's span unless it is too small or far too large.
    async fn window_span<'s>(
        &self,
        window: &'s mut Option<Arc<Span>>,
        bytes: usize,
    ) -> Result<&'s Arc<Span>, CopyError> {
        let held = window.take().filter(|held| held.len() >= bytes && held.len() <= bytes.max(length(RUN_BYTES)));
        let span = match held {
            Some(held) => held,
            // The old span is already released, so waiting workers cannot deadlock.
            None => Arc::new(match self.fetcher.window.try_take(bytes) {
                Some(span) => span,
                None => match timeout_at(self.deadline, self.fetcher.window.take(bytes)).await {
                    Ok(Ok(span)) => span,
                    Ok(Err(_)) | Err(_) => return Err(CopyError::WindowFull),
                },
            }),
        };
        Ok(window.insert(span))
    }

    fn part(&self, run: &Run, span: &Arc<Span>, bytes: usize) -> Result<LocalBuffer, CopyError> {
        LocalBuffer::of_span(span, 0..bytes).map_err(|error| self.unreachable(run, &error))
    }

    fn unreachable(&self, run: &Run, last: &impl ToString) -> CopyError {
        CopyError::Unreachable { node: self.plan.regions[run.region].0.node, last: last.to_string() }
    }
}

/// The contents of a worker's span. Its operation must have completed.
fn span_bytes(window: &mut Option<Arc<Span>>) -> &mut [u8] {
    let span = window.as_mut().and_then(Arc::get_mut);
    span.expect("an operation releases its span before it reports completion").bytes()
}

fn length(bytes: u64) -> usize {
    usize::try_from(bytes).expect("a slot's bytes fit in a usize")
}
