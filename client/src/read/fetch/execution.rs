//! Executes one plan: reads its runs, verifies their frames, and hedges the runs that are late.
//!
//! Several reads run concurrently in the caller's task, in the order of `schedule.rs`, so verification overlaps with
//! transfer. A payload is either read into the window and copied once, or read directly into its destination
//! (`payload_target.rs`). Either way `check.rs` verifies it in memory that no other party can write. A cancelled call,
//! or a read that loses to its hedge, frees its memory when its operations complete. From a node on this host, the
//! client's own threads copy each payload instead (`mapped.rs`), which needs no hedge.
//!
//! A *plan* (`plan.rs`) names one copy of each wanted value. A *run* is a range of adjacent frames that one read
//! fetches. A run has a *fallback* if all its values have another copy. A read is *overdue* shortly before it is late
//! enough for a hedge, and no hedge goes to a node with an overdue read.

use crate::{
    checksum::{self, Sum},
    endpoints::{Direction, LocalSource, Transport},
    read::{
        check::{CopyError, Expected},
        fetch::{
            Call, Fetcher,
            backlog::Booking,
            hedge::Overdue,
            mapped::{self, Destination, FrameCopy},
            parts::Parts,
            plan::{Frame, Plan, RUN_BYTES, Run, Trouble, plan_hedge},
            post::Posting,
            records::FailedRegions,
            schedule::{ReadPermit, Schedule},
            stripes::STRIPED_BYTES_MIN,
        },
        payload_target::PayloadTarget,
        pending::{PendingGet, State},
        resolve::{cache::CopyLocation, signatures},
        scatter::Scatter,
    },
};
use bytes::Bytes;
use futures::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use parking_lot::Mutex;
use quarry_fabric::Span;
use quarry_wire::{
    frame::HEADER_BYTES_MAX,
    ids::{NodeId, RegionId},
};
use std::{
    future::pending,
    iter::from_fn,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{
    task::yield_now,
    time::{Instant, sleep, sleep_until},
};

/// A hedge over a slow path must promise this many times the speed, because TCP divides a full link very unevenly.
const HEDGE_GAIN_MIN: u32 = 16;

/// What a plan shares with its hedges. Only `renewing` is held across an await.
pub(crate) struct Batch<'a> {
    pub(crate) fetcher: &'a Fetcher,
    pub(crate) call: Call<'a>,
    /// Whether journals can supply the values that memory does not.
    pub(crate) has_journals: bool,
    pub(crate) gets: Mutex<&'a mut [PendingGet]>,
    /// Regions in which a read failed.
    pub(crate) failed: Mutex<&'a mut FailedRegions>,
    pub(super) booking: Booking<'a>,
    /// Held during a renewal of the leases.
    pub(crate) renewing: tokio::sync::Mutex<()>,
}

/// The execution of one plan.
pub(crate) struct Execution<'e, 'a> {
    pub(super) batch: &'e Batch<'a>,
    pub(super) plan: &'e Plan,
    /// For each region of the plan, its read source or the reason why it has none.
    pub(super) sources: Vec<Result<Transport, CopyError>>,
    /// A hedge is not hedged again.
    is_hedge: bool,
    /// The nodes whose reads have lost to a hedge.
    late: Mutex<Vec<NodeId>>,
    /// The nodes at which a read has timed out.
    pub(super) stalled: Mutex<Vec<NodeId>>,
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
        let Fetcher { endpoints, stripes, session, .. } = batch.fetcher;
        let mut bytes = vec![0; plan.regions.len()];
        plan.runs.iter().for_each(|run| bytes[run.region] += run.bytes);
        let source = |(&(region, incarnation), &bytes): (&(RegionId, _), &u64)| {
            let unreachable = |last: &str| CopyError::Unreachable { node: region.node, last: last.to_owned() };
            let record = session.control.view().read().record(region, incarnation).cloned();
            let record = record.ok_or_else(|| unreachable("the region incarnation that held the copy is gone"))?;
            let source = endpoints.transport(batch.call.namespace, &record, bytes).and_then(|mut transport| {
                if let Some(source) = transport.fabric_mut()
                    && bytes >= STRIPED_BYTES_MIN
                    && plan.runs.len() > 1
                {
                    endpoints.add_stripes(source, |rail, key, wanted| stripes.of(region, rail, key, wanted))?;
                }
                Ok(transport)
            });
            source.map_err(|error| {
                if error.is_local() { CopyError::Local(Box::new(error)) } else { unreachable(&error.to_string()) }
            })
        };
        let sources = plan.regions.iter().zip(&bytes).map(source).collect();
        Self { batch, plan, sources, is_hedge: false, late: Mutex::default(), stalled: Mutex::default() }
    }

    pub(crate) async fn run(&self) {
        self.check_signatures();
        if let [run] = &self.plan.runs[..]
            && !self.is_hedge
        {
            self.execute(run, &mut None, Posting { slot: 0, is_alone: true }).await;
            return;
        }
        let runs = self.plan.runs.iter().map(|run| (self.node(run), run.bytes));
        let mut schedule = Schedule::new(runs, self.batch.fetcher.session.next_call_id() >> 32);
        for (index, ((region, _), source)) in self.plan.regions.iter().zip(&self.sources).enumerate() {
            let threads = self.local_source(index).map(|_| self.batch.fetcher.endpoints.copiers.threads());
            schedule.widen(region.node, threads.unwrap_or_else(|| source.as_ref().map_or(1, Transport::width)));
        }
        let schedule = Mutex::new(schedule);
        let first_permits = from_fn(|| schedule.lock().start());
        let mut workers: FuturesUnordered<_> = first_permits.map(|permit| self.work(&schedule, permit)).collect();
        while workers.next().await.is_some() {}
    }

    /// Checks the signatures that a lookup has left until their copies are read.
    fn check_signatures(&self) {
        let gets = self.batch.gets.lock();
        let view = self.batch.fetcher.session.control.view().read();
        signatures::check(&view, copies_of(&self.plan.frames, &gets).map(|copy| &copy.signature));
    }

    /// The nodes whose reads have lost to a hedge.
    pub(crate) fn into_late_nodes(self) -> Vec<NodeId> {
        self.late.into_inner()
    }

    /// One worker: executes runs for as long as the schedule has a permit for it.
    async fn work(&self, schedule: &Mutex<Schedule>, first: ReadPermit) {
        // The worker's reusable part of the read window.
        let mut window = None;
        let mut next = Some(first);
        while let Some(permit) = next {
            let began = Instant::now();
            let posting = Posting { slot: permit.slot, is_alone: false };
            let run = &self.plan.runs[permit.run];
            let was_read = self.execute(run, &mut window, posting).await;
            self.batch.booking.end(self.node(run), if self.is_hedge { 0 } else { run.bytes });
            let mut schedule = schedule.lock();
            schedule.finish(permit, if was_read { Some(began.elapsed()) } else { None });
            next = schedule.start();
        }
    }

    /// Reads a run. Returns whether its bytes arrived.
    async fn execute(&self, run: &Run, window: &mut Option<Arc<Span>>, posting: Posting) -> bool {
        if self.late.lock().contains(&self.node(run)) {
            // The next plan prefers another copy, and keeps this one for a hedge.
            let mut gets = self.batch.gets.lock();
            self.frames(run).iter().for_each(|frame| gets[frame.get].postpone(frame.copy));
            return false;
        }
        self.batch.keep_leased(self.frames(run)).await;
        let reason_to_skip = self.reason_to_skip(run);
        if reason_to_skip.is_none()
            && let Some(source) = self.local_source(run.region)
            && Box::pin(self.read_mapped(run, source)).await
        {
            return true;
        }
        let outcome = match reason_to_skip {
            Some(error) => Err(error),
            None if run.direct => self.read_direct(run, window, posting).await,
            None => self.read_window(run, window, posting).await,
        };
        let Err(error) = outcome else { return true };
        // A silent node may be behind a full link, so a get that has no hard deadline goes on while it has time.
        let may_wait = self.batch.call.deadline.is_moving() && self.stalled.lock().contains(&self.node(run));
        let mut gets = self.batch.gets.lock();
        for frame in self.frames(run) {
            gets[frame.get].record_failure(error.clone());
            gets[frame.get].allow_resolves(may_wait.into());
        }
        false
    }

    /// Why `run` should fail without being read, if it should. A dead node should cost one timeout, not one per run.
    /// And a copy without a lease may be gone.
    fn reason_to_skip(&self, run: &Run) -> Option<CopyError> {
        if self.stalled.lock().contains(&self.node(run)) {
            return Some(self.unreachable(run, &"another read from this node has just timed out"));
        }
        if Instant::now() >= self.batch.call.deadline.end() && !self.batch.fetcher.session.skips_silent_nodes() {
            return Some(CopyError::TooSlow);
        }
        let now = self.batch.fetcher.session.options.clock.boot();
        let gets = self.batch.gets.lock();
        if !copies_of(self.frames(run), &gets).all(CopyLocation::is_attested) {
            return Some(self.unreachable(run, &"the proof or the signature of a copy on this node is invalid"));
        }
        if self.frames(run).iter().all(|frame| now >= gets[frame.get].lease_end(frame.copy)) {
            return Some(CopyError::LeaseExpired);
        }
        let has_failed = run.has_fallback && self.batch.failed.lock().contains_key(&self.plan.regions[run.region]);
        if has_failed {
            return Some(self.unreachable(run, &"another read from this region has just failed"));
        }
        None
    }

    /// The source of a region whose frames this client may copy by itself. A hedge must not take a get's buffers for
    /// that, because it is dropped with them if it loses.
    fn local_source(&self, region: usize) -> Option<&LocalSource> {
        match &self.sources[region] {
            Ok(Transport::Local(source)) if !self.is_hedge => Some(source),
            _ => None,
        }
    }

    /// Copies the frames of `run` out of the node's memory. Returns false if they must be read on the fabric after all.
    async fn read_mapped(&self, run: &Run, source: &LocalSource) -> bool {
        let Fetcher { endpoints, values, .. } = self.batch.fetcher;
        let Some(span) = endpoints.map(source, run.offset, run.bytes).await else { return false };
        let prepare = |frame: &Frame| {
            let given = self.batch.gets.lock()[frame.get].into.take();
            let destination = Destination::new(given, values, length(frame.payload));
            FrameCopy::new(length(frame.offset - run.offset), length(frame.header), length(frame.payload), destination)
        };
        let copies = self.frames(run).iter().map(prepare).collect();
        let copies = mapped::copy(&endpoints.copiers, &span, copies, self.plan.runs.len() == 1).await;
        let is_read = span.is_valid();
        if is_read {
            endpoints.record_mapped_read(&source.fabric, run.bytes);
        }
        let mut gets = self.batch.gets.lock();
        for (frame, copy) in self.frames(run).iter().zip(copies) {
            let get = &mut gets[frame.get];
            let is_valid = is_read && self.verify_frame(get, run, frame, &copy.head, copy.payload);
            let (buffers, value) = copy.destination.into_parts();
            if let Some(buffers) = buffers {
                get.return_buffers(buffers);
            }
            if is_valid {
                get.complete(value, length(frame.payload));
            }
        }
        is_read
    }

    /// Reads whole frames into the window and copies their payloads out.
    async fn read_window(&self, run: &Run, window: &mut Option<Arc<Span>>, posting: Posting) -> Result<(), CopyError> {
        let bytes = length(run.bytes);
        let parts = Parts::whole(self.window_span(window, bytes).await?, bytes);
        if self.race(run, parts.map_err(|error| self.unreachable(run, &error))?, posting).await? == Winner::Hedge {
            *window = None;
            return Ok(());
        }
        self.batch.keep_leased(self.frames(run)).await;
        let data = span_bytes(window);
        let mut gets = self.batch.gets.lock();
        for frame in self.frames(run) {
            let (head, rest) = data[length(frame.offset - run.offset)..].split_at(length(frame.header));
            let get = &mut gets[frame.get];
            let payload = &rest[..length(frame.payload)];
            if self.verify_frame(get, run, frame, head, Sum::of(payload)) {
                let bytes = match &mut get.into {
                    Some(buffers) => {
                        buffers.fill(payload);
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
    async fn read_direct(&self, run: &Run, window: &mut Option<Arc<Span>>, posting: Posting) -> Result<(), CopyError> {
        let frame = self.plan.frames[run.frames.start];
        let header = length(frame.header);
        let payload = length(frame.payload);
        let buffered = self.batch.gets.lock()[frame.get].into.is_some();
        let pooled = if buffered { None } else { self.batch.fetcher.values.try_take(payload) };
        if !buffered && pooled.is_none() {
            return self.read_window(run, window, posting).await;
        }
        let head = self.window_span(window, HEADER_BYTES_MAX).await?;
        // Cancellation drops the buffers, but each operation keeps its memory alive until completion.
        let buffers = self.batch.gets.lock()[frame.get].into.take().map(PayloadTarget::Buffers);
        let pooled = pooled.map(|span| PayloadTarget::Pooled(Arc::new(span)));
        let mut target = buffers.or(pooled).expect("a buffer or a pooled span exists");
        let parts = Parts::frame(head, header, target.spans(), payload);
        let outcome = match parts {
            Ok(parts) => self.race(run, parts, posting).await,
            Err(error) => Err(self.unreachable(run, &error)),
        };
        if outcome == Ok(Winner::Hedge) {
            *window = None;
            if let PayloadTarget::Buffers(mut buffers) = target {
                self.reclaim(run, &mut buffers).await;
                self.batch.gets.lock()[frame.get].return_buffers(buffers);
            }
            return Ok(());
        }
        let mut sum = None;
        if outcome.is_ok() {
            let work = move || (Some(target.sum(payload)), target);
            // A single read has nothing else to do meanwhile.
            let is_shared =
                payload >= checksum::SHARED_BYTES_MIN && self.plan.runs.len() > 1 && checksum::helpers() > 0;
            (sum, target) = if is_shared { checksum::on_helper(work).await } else { work() };
            self.batch.keep_leased(self.frames(run)).await;
        }
        let get = &mut self.batch.gets.lock()[frame.get];
        let is_valid = sum.is_some_and(|sum| self.verify_frame(get, run, &frame, &span_bytes(window)[..header], sum));
        let (buffers, value) = target.into_parts();
        if let Some(buffers) = buffers {
            get.return_buffers(buffers);
        }
        if is_valid {
            get.complete(value, payload);
        }
        outcome.map(drop)
    }

    /// Takes a caller's buffers back from a read that has lost to its hedge. Only closing the endpoint ends that read.
    async fn reclaim(&self, run: &Run, buffers: &mut Scatter) {
        if buffers.is_in_use() {
            self.batch.fetcher.endpoints.abort_reads_from(self.node(run));
        }
        // The read has ended. The thread that saw this may still be releasing its memory.
        while buffers.is_in_use() {
            yield_now().await;
        }
    }

    /// Reads `run` into `parts`, and from other copies as well once it is late.
    async fn race(&self, run: &Run, parts: Parts, posting: Posting) -> Result<Winner, CopyError> {
        let began = Instant::now();
        let hedging = &self.batch.fetcher.hedging;
        let is_hedged = AtomicBool::new(false);
        let hedge = async {
            // Reads that began together are all overdue before the first of them is hedged.
            let delay = hedging.lock().delay(run.bytes);
            sleep_until(began + delay * 3 / 4).await;
            self.hedge_when_late(run, began, &is_hedged).await;
        };
        tokio::select! {
            biased;
            read = self.post_parts(run, parts, posting) => {
                read?;
                let took = began.elapsed();
                let mut hedging = hedging.lock();
                if is_hedged.load(Ordering::Relaxed) {
                    hedging.record_loss(run.bytes, took);
                }
                hedging.record_read(self.node(run), run.bytes, took);
                Ok(Winner::First)
            }
            () = hedge, if run.has_fallback => {
                hedging.lock().record_win(self.node(run), Instant::now());
                self.batch.fetcher.session.counters.hedge_wins.add(1);
                self.late.lock().push(self.node(run));
                Ok(Winner::Hedge)
            }
        }
    }

    /// Accompanies an overdue read. Completes only if other copies have supplied all values of `run`.
    fn hedge_when_late<'s>(&'s self, run: &'s Run, began: Instant, is_hedged: &'s AtomicBool) -> BoxFuture<'s, ()> {
        Box::pin(async move {
            let hedging = &self.batch.fetcher.hedging;
            let _overdue = Overdue::new(hedging, self.node(run));
            if self.is_hedge {
                return pending().await;
            }
            let delay = || hedging.lock().delay(run.bytes);
            let plan = loop {
                sleep(delay() / 4).await;
                if began.elapsed() >= delay()
                    && let Some(plan) = self.admit_hedge(run, began)
                {
                    break plan;
                }
            };
            is_hedged.store(true, Ordering::Relaxed);
            let hedge = Execution { is_hedge: true, ..Execution::new(self.batch, &plan) };
            let is_hopeless = async {
                while self.may_gain(run, began, &plan) {
                    sleep(Duration::from_millis(100)).await;
                }
            };
            tokio::select! {
                biased;
                () = hedge.run() => {}
                () = is_hopeless => {}
            }
            let is_unread = |frame: &Frame| matches!(self.batch.gets.lock()[frame.get].state, State::Found { .. });
            if self.frames(run).iter().any(is_unread) {
                pending::<()>().await;
            }
        })
    }

    /// Plans second reads for `run`, if nodes without overdue reads have its values and the budget covers them.
    fn admit_hedge(&self, run: &Run, began: Instant) -> Option<Plan> {
        let Batch { fetcher, gets, .. } = self.batch;
        let session = &fetcher.session;
        let mut avoided = fetcher.avoided();
        avoided.extend(fetcher.hedging.lock().overdue_nodes().map(|node| (node, Trouble::Failed)));
        let preference = fetcher.preference();
        let plan = plan_hedge(self.frames(run), &gets.lock(), &session.control.view().read(), &avoided, preference)?;
        let sizes = || plan.runs.iter().map(|run| run.bytes);
        if !self.may_gain(run, began, &plan) || !fetcher.hedging.lock().admit(sizes()) {
            return None;
        }
        session.counters.hedges.add(1);
        session.counters.hedged_bytes.add(sizes().sum());
        Some(plan)
    }

    /// Whether `hedge` may overtake the read of `run`. It cannot if its own paths are about as slow.
    fn may_gain(&self, run: &Run, began: Instant, hedge: &Plan) -> bool {
        let endpoints = &self.batch.fetcher.endpoints;
        let heard_at = endpoints.last_read(self.node(run)).map_or(began, |at| at.max(began));
        let own =
            endpoints.slow_pace(self.node(run)).map_or_else(|| began.elapsed(), |pace| pace.max(heard_at.elapsed()));
        let mut paces = hedge.regions.iter().filter_map(|(region, _)| endpoints.expected_pace(region.node));
        paces.all(|other| other * HEDGE_GAIN_MIN < own)
    }

    /// Verifies a frame. On failure, records the error in `get`.
    fn verify_frame(&self, get: &mut PendingGet, run: &Run, frame: &Frame, head: &[u8], payload: Sum) -> bool {
        let State::Found { found, .. } = &get.state else { return false };
        let node = self.node(run);
        let (namespace, lease_end) = (self.batch.call.namespace, get.lease_end(frame.copy));
        let expected = Expected { namespace, key: &get.key, found, node, lease_end };
        let Err(error) = expected.check(head, payload, &*self.batch.fetcher.session.options.clock) else { return true };
        if matches!(error, CopyError::Corrupt { .. }) {
            self.batch.fetcher.session.counters.damaged.add(1);
            self.batch.fetcher.damage.report(namespace, &get.key, found, self.plan.regions[run.region], frame.offset);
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
        let (fetcher, deadline) = (self.batch.fetcher, self.batch.call.deadline);
        let read_at = || fetcher.endpoints.last_progress(Direction::Read);
        let held = window.take().filter(|held| held.len() >= bytes && held.len() <= bytes.max(length(RUN_BYTES)));
        let span = match held {
            Some(held) => held,
            // The old span is already released, so waiting workers cannot deadlock.
            None => Arc::new(match fetcher.window.try_take(bytes) {
                Some(span) => span,
                None => match deadline.in_queue(Duration::ZERO, read_at, fetcher.window.take(bytes)).await {
                    Some(Ok(span)) => span,
                    Some(Err(_)) | None => return Err(CopyError::WindowFull),
                },
            }),
        };
        Ok(window.insert(span))
    }

    fn frames(&self, run: &Run) -> &[Frame] {
        &self.plan.frames[run.frames.clone()]
    }

    pub(super) fn node(&self, run: &Run) -> NodeId {
        self.plan.regions[run.region].0.node
    }

    pub(super) fn unreachable(&self, run: &Run, last: &impl ToString) -> CopyError {
        CopyError::Unreachable { node: self.node(run), last: last.to_string() }
    }
}

fn copies_of<'a>(frames: &'a [Frame], gets: &'a [PendingGet]) -> impl Iterator<Item = &'a CopyLocation> {
    frames.iter().filter_map(|frame| match &gets[frame.get].state {
        State::Found { found, .. } => Some(&found.copies[frame.copy]),
        State::Unresolved { .. } | State::Done(_) => None,
    })
}

/// The contents of a worker's span. Its operation must have completed.
fn span_bytes(window: &mut Option<Arc<Span>>) -> &mut [u8] {
    let span = window.as_mut().and_then(Arc::get_mut);
    span.expect("an operation releases its span before it reports completion").bytes()
}

fn length(bytes: u64) -> usize {
    usize::try_from(bytes).expect("a slot's bytes fit in a usize")
}
