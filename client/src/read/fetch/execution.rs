//! Executes one plan: reads its runs, verifies their frames, and hedges the runs that are late.
//!
//! Several reads run concurrently in the caller's task, so verification overlaps with transfer. A payload is either
//! read into the window and copied once, or read directly into its destination (`payload_target.rs`). Either way
//! `check.rs` verifies it in memory that no other party can write. A cancelled call, or a read that loses to its
//! hedge, frees its memory when its operations complete.

use crate::{
    endpoints::{Source, transfer_time},
    namespace::buffers::Buffer,
    read::{
        check::{CopyError, Expected},
        fetch::{
            Fetcher,
            plan::{Frame, Plan, RUN_BYTES, Run, plan_hedge},
            records::FailedRegions,
            stripes::STRIPED_BYTES_MIN,
        },
        payload_target::PayloadTarget,
        pending::{PendingGet, State},
    },
};
use bytes::Bytes;
use futures::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use parking_lot::Mutex;
use quarry_fabric::{LocalBuffer, Pieces, Span, Wait};
use quarry_wire::{
    frame::HEADER_BYTES_MAX,
    ids::{NamespaceId, NodeId, RegionId},
};
use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};
use tokio::{
    task::yield_now,
    time::{Instant, sleep_until, timeout_at},
};

/// Maximum concurrent reads per plan.
const CONCURRENT_READS_MAX: usize = 8;
/// Read timeout, excluding transfer time, when another copy is available.
const FAILOVER_TIMEOUT: Duration = Duration::from_millis(750);

/// What a plan shares with its hedges. No lock is held across an await.
pub(crate) struct Batch<'a> {
    pub(crate) fetcher: &'a Fetcher,
    pub(crate) namespace: NamespaceId,
    pub(crate) deadline: Instant,
    /// Whether journals can supply the values that memory does not.
    pub(crate) has_journals: bool,
    pub(crate) gets: Mutex<&'a mut [PendingGet]>,
    /// Regions in which a read failed.
    pub(crate) failed: Mutex<&'a mut FailedRegions>,
}

/// The execution of one plan.
pub(crate) struct Execution<'e, 'a> {
    batch: &'e Batch<'a>,
    plan: &'e Plan,
    /// For each region of the plan, its read source or the reason why it has none.
    sources: Vec<Result<Source, CopyError>>,
    /// The index of the next unclaimed run.
    next: AtomicUsize,
    /// A hedge is not hedged again.
    is_hedge: bool,
    /// The regions of the plan whose reads have lost to a hedge.
    late: Mutex<Vec<usize>>,
}

/// One of a plan's concurrent readers.
#[derive(Clone, Copy)]
struct Worker {
    number: usize,
    wait: fn(Instant) -> Wait,
}

/// Which read supplied the values of a run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Winner {
    First,
    /// The gets are done, or need a new lease. The first read may still hold its memory.
    Hedge,
}

impl<'e, 'a> Execution<'e, 'a> {
    pub(crate) fn new(batch: &'e Batch<'a>, plan: &'e Plan) -> Self {
        let view = batch.fetcher.session.control.view().read();
        let Fetcher { endpoints, stripes, .. } = batch.fetcher;
        let mut bytes = vec![0; plan.regions.len()];
        plan.runs.iter().for_each(|run| bytes[run.region] += run.bytes);
        let source = |(&(region, incarnation), bytes): (&(RegionId, _), u64)| {
            let unreachable = |last: &str| CopyError::Unreachable { node: region.node, last: last.to_owned() };
            let record = view.record(region, incarnation);
            let record = record.ok_or_else(|| unreachable("the region incarnation that held the copy is gone"))?;
            let wanted =
                if bytes >= STRIPED_BYTES_MIN && plan.runs.len() > 1 { endpoints.stripes(&record.provider) } else { 1 };
            let further = if wanted > 1 { stripes.of(record, wanted) } else { Vec::new() };
            endpoints.source(record, further).map_err(|error| {
                if error.is_local() { CopyError::Local(Box::new(error)) } else { unreachable(&error.to_string()) }
            })
        };
        let sources = plan.regions.iter().zip(bytes).map(source).collect();
        Self { batch, plan, sources, next: AtomicUsize::new(0), is_hedge: false, late: Mutex::default() }
    }

    pub(crate) async fn run(&self) {
        if self.plan.runs.len() == 1 && !self.is_hedge {
            return self.work(Worker { number: 0, wait: Wait::spinning_until }).await;
        }
        let workers = 0..self.plan.runs.len().min(CONCURRENT_READS_MAX);
        let mut workers: FuturesUnordered<_> =
            workers.map(|number| self.work(Worker { number, wait: Wait::until })).collect();
        while workers.next().await.is_some() {}
    }

    /// The nodes whose reads have lost to a hedge.
    pub(crate) fn into_late_nodes(self) -> impl Iterator<Item = NodeId> {
        let plan = self.plan;
        self.late.into_inner().into_iter().map(|region| plan.regions[region].0.node)
    }

    /// One worker: claims and executes runs until none is left.
    async fn work(&self, worker: Worker) {
        // The worker's reusable part of the read window.
        let mut window = None;
        while let Some(run) = self.plan.runs.get(self.next.fetch_add(1, Ordering::Relaxed)) {
            if self.late.lock().contains(&run.region) {
                // The next plan prefers another copy, and keeps this one for a hedge.
                let mut gets = self.batch.gets.lock();
                self.frames(run).iter().for_each(|frame| gets[frame.get].postpone(frame.copy));
                continue;
            }
            let outcome = match self.reason_to_skip(run) {
                Some(error) => Err(error),
                None if run.direct => self.read_direct(run, &mut window, worker).await,
                None => self.read_window(run, &mut window, worker).await,
            };
            if let Err(error) = outcome {
                let mut gets = self.batch.gets.lock();
                for frame in self.frames(run) {
                    gets[frame.get].record_failure(error.clone());
                }
            }
        }
    }

    /// Data without a lease could not be used. And a dead node should cost one timeout, not one per run.
    fn reason_to_skip(&self, run: &Run) -> Option<CopyError> {
        let now = self.batch.fetcher.session.options.clock.boot();
        let gets = self.batch.gets.lock();
        if self.frames(run).iter().all(|frame| gets[frame.get].is_lease_expired(now)) {
            return Some(CopyError::LeaseExpired);
        }
        let has_failed = run.has_fallback && self.batch.failed.lock().contains_key(&self.plan.regions[run.region]);
        has_failed.then(|| self.unreachable(run, &"another read from this region has just failed"))
    }

    /// Reads whole frames into the window and copies their payloads out.
    async fn read_window(&self, run: &Run, window: &mut Option<Arc<Span>>, worker: Worker) -> Result<(), CopyError> {
        let bytes = length(run.bytes);
        let local = self.part(run, self.window_span(window, bytes).await?, bytes)?;
        if self.race(run, Pieces::one(local), worker).await? == Winner::Hedge {
            *window = None;
            return Ok(());
        }
        let data = span_bytes(window);
        let mut gets = self.batch.gets.lock();
        for frame in self.frames(run) {
            let (head, rest) = data[length(frame.offset - run.offset)..].split_at(length(frame.header));
            let get = &mut gets[frame.get];
            let payload = &rest[..length(frame.payload)];
            if self.verify_frame(get, run, frame.offset, head, payload) {
                let bytes = match &mut get.into {
                    Some(buffer) => {
                        buffer.bytes()[..payload.len()].copy_from_slice(payload);
                        Bytes::new()
                    }
                    None => self.batch.fetcher.values.copy_of(payload),
                };
                get.complete(bytes, payload.len());
            }
        }
        Ok(())
    }

    /// Reads one frame: the header into the window, the payload into its destination. Falls back to the window if the
    /// value pools are full.
    async fn read_direct(&self, run: &Run, window: &mut Option<Arc<Span>>, worker: Worker) -> Result<(), CopyError> {
        let frame = self.plan.frames[run.frames.start];
        let header = length(frame.header);
        let payload = length(frame.payload);
        let buffered = self.batch.gets.lock()[frame.get].into.is_some();
        let pooled = if buffered { None } else { self.batch.fetcher.values.try_take(payload) };
        if !buffered && pooled.is_none() {
            return self.read_window(run, window, worker).await;
        }
        let head = self.part(run, self.window_span(window, HEADER_BYTES_MAX).await?, header)?;
        // Cancellation drops the buffer, but the operation keeps its memory alive until completion.
        let buffer = self.batch.gets.lock()[frame.get].into.take().map(PayloadTarget::Buffer);
        let pooled = pooled.map(|span| PayloadTarget::Pooled(Arc::new(span)));
        let mut target = buffer.or(pooled).expect("a buffer or a pooled span exists");
        // The fabric does not accept empty pieces.
        let pieces = |body| if payload == 0 { Pieces::one(head) } else { Pieces::from([head, body]) };
        let outcome = match self.part(run, target.span(), payload).map(pieces) {
            Ok(pieces) => self.race(run, pieces, worker).await,
            Err(error) => Err(error),
        };
        if outcome == Ok(Winner::Hedge) {
            *window = None;
            if let PayloadTarget::Buffer(mut buffer) = target {
                self.reclaim(run, &mut buffer).await;
                self.batch.gets.lock()[frame.get].return_buffer(buffer);
            }
            return Ok(());
        }
        let get = &mut self.batch.gets.lock()[frame.get];
        let is_valid = outcome.is_ok()
            && self.verify_frame(get, run, frame.offset, &span_bytes(window)[..header], &target.bytes()[..payload]);
        let (buffer, value) = target.into_parts();
        if let Some(buffer) = buffer {
            get.return_buffer(buffer);
        }
        if is_valid {
            get.complete(value, payload);
        }
        outcome.map(drop)
    }

    /// Takes a caller's buffer back from a read that has lost to its hedge. Only closing the endpoint ends that read.
    async fn reclaim(&self, run: &Run, buffer: &mut Buffer) {
        if buffer.is_in_use()
            && let Ok(source) = &self.sources[run.region]
        {
            self.batch.fetcher.endpoints.abort_reads_from(source);
        }
        // The read has ended. The thread that saw this may still be releasing its memory.
        while buffer.is_in_use() {
            yield_now().await;
        }
    }

    /// Reads `run` into `local`, and from other copies as well once it is late.
    async fn race(&self, run: &Run, local: Pieces<LocalBuffer>, worker: Worker) -> Result<Winner, CopyError> {
        let began = Instant::now();
        let hedging = &self.batch.fetcher.hedging;
        let hedge = async {
            let delay = hedging.lock().delay(run.bytes);
            sleep_until(began + delay).await;
            self.hedge(run).await
        };
        tokio::select! {
            biased;
            read = self.post_read(run, local, worker) => {
                read?;
                hedging.lock().record_read(self.node(run), run.bytes, began.elapsed());
                Ok(Winner::First)
            }
            Some(()) = hedge, if run.has_fallback && !self.is_hedge => {
                hedging.lock().record_win(self.node(run), Instant::now());
                self.batch.fetcher.session.counters.hedge_wins.add(1);
                self.late.lock().push(run.region);
                Ok(Winner::Hedge)
            }
        }
    }

    /// Reads the values of `run` from other copies. Returns `None` if the first read can still supply one.
    fn hedge<'s>(&'s self, run: &'s Run) -> BoxFuture<'s, Option<()>> {
        Box::pin(async move {
            let Batch { fetcher, gets, .. } = self.batch;
            let avoided = fetcher.avoided();
            let session = &fetcher.session;
            let plan =
                plan_hedge(self.frames(run), &gets.lock(), &session.control.view().read(), &avoided, fetcher.salt)?;
            let sizes = || plan.runs.iter().map(|run| run.bytes);
            if !fetcher.hedging.lock().admit(sizes()) {
                return None;
            }
            session.counters.hedges.add(1);
            session.counters.hedged_bytes.add(sizes().sum());
            Execution { is_hedge: true, ..Execution::new(self.batch, &plan) }.run().await;
            let gets = gets.lock();
            self.frames(run).iter().all(|frame| !matches!(gets[frame.get].state, State::Found { .. })).then_some(())
        })
    }

    async fn post_read(&self, run: &Run, local: Pieces<LocalBuffer>, worker: Worker) -> Result<(), CopyError> {
        let source = self.sources[run.region].as_ref().map_err(Clone::clone)?;
        let attempt = self.batch.fetcher.session.options.attempt_timeout;
        let mut timeout = if run.has_fallback { attempt.min(FAILOVER_TIMEOUT) } else { attempt };
        if self.batch.has_journals {
            // Even a short deadline must leave time for the journals.
            timeout = timeout.min(self.batch.deadline.saturating_duration_since(Instant::now()) / 3);
        }
        let until = self.batch.deadline.min(Instant::now() + timeout + transfer_time(length(run.bytes)));
        let Fetcher { endpoints, stripes, .. } = self.batch.fetcher;
        let wait = (worker.wait)(until);
        endpoints.read(source, worker.number, run.offset, run.bytes, local, wait).await.map_err(|error| {
            if let Some(cause) = error.local_cause() {
                return CopyError::Local(Box::new(cause.clone()));
            }
            stripes.forget(self.plan.regions[run.region].0);
            self.batch.failed.lock().insert(self.plan.regions[run.region], source.epoch);
            self.unreachable(run, &error)
        })
    }

    /// Verifies a frame. On failure, records the error in `get`.
    fn verify_frame(&self, get: &mut PendingGet, run: &Run, offset: u64, head: &[u8], payload: &[u8]) -> bool {
        let State::Found { found, .. } = &get.state else { return false };
        let node = self.node(run);
        let expected = Expected { namespace: self.batch.namespace, key: &get.key, found, node };
        let Err(error) = expected.check(head, payload, &*self.batch.fetcher.session.options.clock) else { return true };
        if matches!(error, CopyError::Corrupt { .. }) {
            self.batch.fetcher.session.counters.damaged.add(1);
            self.batch.fetcher.damage.report(
                self.batch.namespace,
                &get.key,
                found,
                self.plan.regions[run.region],
                offset,
            );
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
            None => Arc::new(match self.batch.fetcher.window.try_take(bytes) {
                Some(span) => span,
                None => match timeout_at(self.batch.deadline, self.batch.fetcher.window.take(bytes)).await {
                    Ok(Ok(span)) => span,
                    Ok(Err(_)) | Err(_) => return Err(CopyError::WindowFull),
                },
            }),
        };
        Ok(window.insert(span))
    }

    fn frames(&self, run: &Run) -> &[Frame] {
        &self.plan.frames[run.frames.clone()]
    }

    fn node(&self, run: &Run) -> NodeId {
        self.plan.regions[run.region].0.node
    }

    fn part(&self, run: &Run, span: &Arc<Span>, bytes: usize) -> Result<LocalBuffer, CopyError> {
        LocalBuffer::of_span(span, 0..bytes).map_err(|error| self.unreachable(run, &error))
    }

    fn unreachable(&self, run: &Run, last: &impl ToString) -> CopyError {
        CopyError::Unreachable { node: self.node(run), last: last.to_string() }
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
