//! Reads pages by RDMA from the staging areas of data nodes, and returns their tickets.
//!
//! The bytes must have the expected CRC (*No wrong value*), and count only if their ticket is still valid after they
//! have arrived (*Leases hold*). On a slow path a page is read in parts, and continued under further tickets.
//! After any failure the caller requests the rest as a stream, which also tells whether the page is damaged.
//!
//! A *stream* carries the page in the gRPC reply instead, and needs no fabric.

use crate::{
    checksum,
    config::host::Clock,
    endpoints::{Direction, Endpoints, buffers::Buffer, transfer_time},
    limits::deadline::Deadline,
    metrics,
    read::{page_traffic::PageTraffic, value_pools::ValuePools},
    session::Session,
};
use bytes::Bytes;
use parking_lot::Mutex;
use quarry_fabric::{FabricError, LocalBuffer, OperationError, Pieces, Pool, Span, Wait};
use quarry_proto::{rpc, v1};
use quarry_wire::{ids::NodeId, limits::STREAMED_BYTES_MAX, object::PAGE_PAYLOAD_BYTES};
use std::{collections::BTreeMap, mem, ops::Range, sync::Arc, time::Duration};
use tokio::{
    runtime::Handle,
    time::{Instant, timeout},
};

/// No part begins after this time under one ticket. That leaves it half of the ticket's duration.
const TICKET_USE_MAX: Duration = Duration::from_millis(2500);
/// How long a ticket waits for a request that carries it back, before it gets a call of its own.
const RELEASE_DELAY: Duration = Duration::from_millis(50);
/// The timeout of that call. A ticket expires without it.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a node's pages are streamed after this host could not even start a read, as at its limit of locked memory.
const LOCAL_FAULT_PAUSE: Duration = Duration::from_secs(30);
/// A path is fast from about 500 MB/s on.
const STRIPED_PER_MIB_MAX: Duration = Duration::from_millis(2);

#[derive(Debug)]
pub(crate) struct StagedReader {
    session: Arc<Session>,
    endpoints: Arc<Endpoints>,
    window: Arc<Pool>,
    values: Arc<ValuePools>,
    /// Names this client in the queues of data nodes. Never 0.
    name: u64,
    /// The tickets to release. A node has an entry while a task waits to send them.
    finished: Mutex<BTreeMap<NodeId, Vec<u64>>>,
    local_faults: Mutex<BTreeMap<NodeId, Instant>>,
    /// Counts the requests on each rail that has been fast. A node takes the count modulo its stripes.
    striped_pages: Mutex<BTreeMap<(NodeId, u32), u32>>,
    pub(super) traffic: PageTraffic,
}

/// Staged bytes, and what they must be.
pub(crate) struct StagedRead<'a> {
    pub(crate) node: NodeId,
    pub(crate) staged: &'a v1::StagedPage,
    /// When the request was sent, by [`Clock::boot`].
    pub(crate) sent: Duration,
    pub(crate) len: usize,
    pub(crate) crc: u32,
    /// The deadline of this read and of the stream that may follow.
    pub(crate) deadline: &'a Deadline,
    /// How long the node may complete no read, excluding transfer time.
    pub(crate) stall_timeout: Duration,
}

/// The start of a page, as read by earlier attempts. Any node that has the page can supply the rest.
#[derive(Debug, Default)]
pub(crate) struct Partial {
    /// The length and the CRC of all wanted bytes.
    whole: (usize, u32),
    pub(crate) done: usize,
    /// The memory, unless it is the caller's buffer, and whether it is from a value pool.
    memory: Option<(Arc<Span>, bool)>,
    /// Takes the place of `memory` once a stream has begun.
    pub(super) streamed: Vec<u8>,
}

impl Partial {
    /// Prepares for a stream that omits the first `skipped` bytes. Returns false, and starts over, if it lacks them.
    pub(super) fn begin_stream(&mut self, whole: (usize, u32), skipped: u64) -> bool {
        if (self.whole, self.done as u64) != (whole, skipped) {
            *self = Self { whole, ..Self::default() };
            return skipped == 0;
        }
        if let Some((span, _)) = self.memory.take() {
            self.streamed = into_bytes(span)[..self.done].to_vec();
        }
        true
    }
}

/// The result of one request for a page.
#[derive(Debug)]
pub(crate) enum Staged<T> {
    Done(T),
    /// The [`Partial`] has grown, and the rest needs another ticket.
    Paused,
    /// The bytes must be streamed.
    Failed,
}

impl<T> Staged<T> {
    pub(crate) fn map<U>(self, map: impl FnOnce(T) -> U) -> Staged<U> {
        match self {
            Self::Done(done) => Staged::Done(map(done)),
            Self::Paused => Staged::Paused,
            Self::Failed => Staged::Failed,
        }
    }
}

/// Releases a ticket even if its read is cancelled, because other clients may be waiting for its turn.
struct Ticket<'a> {
    reader: &'a Arc<StagedReader>,
    node: NodeId,
    number: u64,
    /// Whether the release must not wait for a request that carries it.
    is_urgent: bool,
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        // Outside a runtime no call can start, and the ticket expires.
        if Handle::try_current().is_ok() {
            self.reader.release(self);
        }
    }
}

#[derive(PartialEq, Debug)]
enum ReadFailure {
    NoMemory,
    Fabric(OperationError),
    Mismatch,
    Expired,
}

impl From<FabricError> for ReadFailure {
    fn from(error: FabricError) -> Self {
        Self::Fabric(error.into())
    }
}

impl StagedReader {
    pub(super) fn new(
        session: Arc<Session>,
        endpoints: Arc<Endpoints>,
        window: Arc<Pool>,
        values: Arc<ValuePools>,
    ) -> Arc<Self> {
        Arc::new(Self {
            name: session.options.entropy.bits() | 1,
            session,
            endpoints,
            window,
            values,
            finished: Mutex::default(),
            local_faults: Mutex::default(),
            striped_pages: Mutex::default(),
            traffic: PageTraffic::default(),
        })
    }

    /// Loads libfabric if a read of `bytes` can use it. This precedes the attempts, whose timeouts count against nodes.
    pub(crate) async fn prepare(&self, bytes: u64, deadline: Instant) {
        if bytes > STREAMED_BYTES_MAX
            && !self.session.is_served()
            && let Err(error) = self.endpoints.ready(halfway_to(deadline)).await
        {
            tracing::debug!(?error, "libfabric is not ready, so the page is streamed");
        }
    }

    /// Whether to ask `node` to stage `bytes`. A stream needs no libfabric, working fabric or read key.
    pub(crate) fn is_preferred(&self, node: NodeId, bytes: u64, partial: &Partial) -> bool {
        let is_paused = self.local_faults.lock().get(&node).is_some_and(|at| at.elapsed() < LOCAL_FAULT_PAUSE);
        bytes > STREAMED_BYTES_MAX
            && partial.streamed.is_empty()
            && !is_paused
            && !self.session.is_served()
            && !self.endpoints.avoided(Direction::Read).contains(&node)
            && self.endpoints.is_ready()
            && !self.endpoints.rails.lacks_card_for(node)
    }

    /// The options of a request that is about to be sent to `node`, and the time from which its ticket counts.
    pub(crate) fn begin(
        &self,
        node: NodeId,
        by_rdma: bool,
        range: Option<&Range<u64>>,
        partial: &Partial,
        deadline: &Deadline,
    ) -> (v1::ReadOptions, Duration) {
        let released = self.finished.lock().get_mut(&node).map(mem::take).unwrap_or_default();
        let range = range.map(|range| v1::PageRange { offset: range.start, bytes: range.end - range.start });
        let bytes = range.map_or(PAGE_PAYLOAD_BYTES, |range| range.bytes);
        let rail = if by_rdma { self.endpoints.rails.for_page(node, bytes) } else { 0 };
        // Several notices fit into the silence after which the read would move on to another node.
        let period = self.session.options.attempt_timeout.min(deadline.left() / 2) / 4;
        let notice_ms = u32::try_from(period.as_millis()).unwrap_or(u32::MAX);
        let stripe = if by_rdma && range.is_none() { self.next_stripe(node, rail) } else { 0 };
        let received = partial.done as u64;
        // A value's timeout is hard, so it must not wait behind the pages of a checkpoint.
        let reader = if deadline.is_moving() { self.name } else { 0 };
        (
            v1::ReadOptions { by_rdma, range, released, rail, notice_ms, received, reader, stripe },
            self.session.options.clock.boot(),
        )
    }

    /// Deals pages over the stripes of a fast path, on which one connection is the limit. On a slow path, further
    /// connections would only add to the losses.
    fn next_stripe(&self, node: NodeId, rail: u32) -> u32 {
        let pace = self.endpoints.flow(node, rail, Direction::Read).pace();
        if pace.is_some_and(|pace| pace.per_mib <= STRIPED_PER_MIB_MAX) {
            let mut pages = self.striped_pages.lock();
            let pages = pages.entry((node, rail)).or_default();
            *pages = pages.wrapping_add(1);
            *pages
        } else {
            0
        }
    }

    /// Records that a read has advanced, also for the reads that wait behind it.
    pub(super) fn record_progress(&self, deadline: &Deadline) {
        deadline.record_progress();
        self.traffic.record_progress(deadline.elapsed());
    }

    /// Whether a silent node may be behind a full link, rather than dead.
    pub(crate) fn is_congested(&self) -> bool {
        self.traffic.is_congested()
    }

    /// Reads the staged bytes that `partial` lacks, and verifies all. They are empty if they went `into` a buffer.
    pub(crate) async fn read(
        self: &Arc<Self>,
        read: &StagedRead<'_>,
        partial: &mut Partial,
        into: Option<&mut Buffer>,
    ) -> Staged<Bytes> {
        if partial.whole != (read.len, read.crc) {
            *partial = Partial { whole: (read.len, read.crc), ..Partial::default() };
        }
        self.record_progress(read.deadline);

        let mut ticket = Ticket { reader: self, node: read.node, number: read.staged.ticket, is_urgent: false };
        // Boxed to keep the fabric's future out of those of all callers.
        let result = Box::pin(self.fetch(read, partial, into)).await;
        ticket.is_urgent = read.staged.is_awaited && matches!(result, Ok(Some(_)));
        drop(ticket);
        let Some(result) = result.transpose() else { return Staged::Paused };
        if matches!(result, Ok(_) | Err(ReadFailure::Mismatch)) {
            *partial = Partial::default();
        }
        metrics::record_staged_read(result.is_ok());
        if let Err(ReadFailure::Fabric(OperationError::Invalid(_))) = result {
            self.local_faults.lock().insert(read.node, Instant::now());
        }
        let result = result.inspect_err(|failure| tracing::debug!(node = %read.node, ?failure, "staged read failed"));
        result.map_or(Staged::Failed, Staged::Done)
    }

    /// Returns `None` if the rest needs another ticket.
    async fn fetch(
        &self,
        read: &StagedRead<'_>,
        partial: &mut Partial,
        into: Option<&mut Buffer>,
    ) -> Result<Option<Bytes>, ReadFailure> {
        if let Some(buffer) = into {
            self.transfer(read, buffer.span(), &mut partial.done).await?;
            if partial.done != read.len {
                return Ok(None);
            }
            read.check(&buffer.bytes()[..read.len])?;
            return Ok(Some(Bytes::new()));
        }
        let take = || {
            let pooled = self.values.try_take(read.len).map(|span| (Arc::new(span), true));
            pooled.or_else(|| Some((Arc::new(self.window.try_take(read.len)?), false)))
        };
        let (span, is_pooled) = partial.memory.take().or_else(take).ok_or(ReadFailure::NoMemory)?;
        let outcome = self.transfer(read, &span, &mut partial.done).await;
        if partial.done < read.len {
            partial.memory = Some((span, is_pooled));
            return outcome.map(|()| None);
        }
        let bytes = into_bytes(span);
        read.check(&bytes)?;
        // A caller may keep its bytes for ever, so they must leave the window.
        Ok(Some(if is_pooled { bytes } else { Bytes::copy_from_slice(&bytes) }))
    }

    /// Reads on under one ticket. `done` is the end of the valid bytes, and has grown unless this fails.
    async fn transfer(&self, read: &StagedRead<'_>, span: &Arc<Span>, done: &mut usize) -> Result<(), ReadFailure> {
        let source = self.endpoints.staged_source(read.node, read.staged)?;
        let flow = self.endpoints.flow(read.node, read.staged.rail, Direction::Read);
        let began = Instant::now();
        let start = *done;
        while *done < read.len && (*done == start || began.elapsed() < TICKET_USE_MAX) {
            let part = flow.next_part(*done..read.len);
            let bytes = part.len();
            let local = Pieces::one(LocalBuffer::of_span(span, part)?);
            let stall = read.stall_timeout.min(read.deadline.left() / 2).saturating_add(transfer_time(bytes));
            let wait = Wait::until(halfway_to(read.deadline.end())).or_stalled_for(stall);
            let operation = flow.begin(bytes);
            let outcome = self.endpoints.read(&source, 0, *done as u64, bytes as u64, local, wait).await;
            operation.end(outcome.as_ref().err());
            outcome.map_err(ReadFailure::Fabric)?;
            self.record_progress(read.deadline);
            if read.is_expired(&*self.session.options.clock) {
                // This part came too late and does not count. The earlier ones stay valid.
                return if *done > start { Ok(()) } else { Err(ReadFailure::Expired) };
            }
            *done += bytes;
        }
        Ok(())
    }

    fn release(self: &Arc<Self>, &Ticket { node, number, is_urgent, .. }: &Ticket<'_>) {
        if is_urgent {
            self.session.tasks.spawn(Arc::clone(self).send_release(node, vec![number]));
            return;
        }
        let mut finished = self.finished.lock();
        if !finished.contains_key(&node) {
            self.session.tasks.spawn(Arc::clone(self).release_soon(node));
        }
        finished.entry(node).or_default().push(number);
    }

    async fn release_soon(self: Arc<Self>, node: NodeId) {
        let _ = timeout(RELEASE_DELAY, self.session.closing()).await;
        let Some(tickets) = self.finished.lock().remove(&node).filter(|tickets| !tickets.is_empty()) else { return };
        self.send_release(node, tickets).await;
    }

    async fn send_release(self: Arc<Self>, node: NodeId, tickets: Vec<u64>) {
        let request = v1::ReleaseTicketsRequest { tickets };
        let until = Instant::now() + RELEASE_TIMEOUT;
        if let Err(fault) = self.session.control.try_node(node, rpc::release_tickets(&request), until).await {
            tracing::debug!(%node, ?fault, "tickets not released");
        }
    }
}

impl StagedRead<'_> {
    fn check(&self, bytes: &[u8]) -> Result<(), ReadFailure> {
        if checksum::of(bytes) == self.crc { Ok(()) } else { Err(ReadFailure::Mismatch) }
    }

    /// After the duration the buffer may have been reused, so bytes that arrive later are invalid even if they match.
    fn is_expired(&self, clock: &dyn Clock) -> bool {
        let duration = Duration::from_millis(self.staged.duration_ms);
        clock.boot().saturating_sub(self.sent) >= duration - duration / 100
    }
}

fn into_bytes(span: Arc<Span>) -> Bytes {
    Arc::into_inner(span).expect("an operation releases its span before it reports completion").into_bytes()
}

/// Leaves half of the time for a stream.
fn halfway_to(until: Instant) -> Instant {
    let now = Instant::now();
    now + until.saturating_duration_since(now) / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug)]
    struct StoppedClock(u64);

    impl Clock for StoppedClock {
        fn wall_ms(&self) -> u64 {
            0
        }
        fn boot(&self) -> Duration {
            Duration::from_millis(self.0)
        }
    }

    #[test]
    fn staged_bytes_need_their_crc_and_a_ticket_that_counts_from_sending() {
        let staged = &v1::StagedPage { duration_ms: 5_000, ..Default::default() };
        let (sent, crc) = (Duration::from_secs(1), checksum::of(b"page"));
        let read = StagedRead {
            node: NodeId(1),
            staged,
            sent,
            len: 4,
            crc,
            deadline: &Deadline::fixed(Instant::now()),
            stall_timeout: TICKET_USE_MAX,
        };
        assert_eq!([read.check(b"page"), read.check(b"pagf")], [Ok(()), Err(ReadFailure::Mismatch)]);
        assert_eq!([5_949, 5_950].map(|now| read.is_expired(&StoppedClock(now))), [false, true]);
    }
}
