//! Reads pages by RDMA from the staging areas of data nodes, and returns their tickets.
//!
//! The bytes must have the expected CRC (*No wrong value*), and the ticket's duration is checked last (*Leases hold*).
//! After any failure the caller repeats its request as a stream, which also tells whether the page is damaged.

use crate::{
    checksum,
    client::host::Clock,
    endpoints::{Direction, Endpoints, transfer_time},
    metrics,
    namespace::buffers::Buffer,
    read::value_pools::ValuePools,
    session::{Session, control},
};
use bytes::Bytes;
use parking_lot::Mutex;
use quarry_fabric::{FabricError, LocalBuffer, OperationError, Pieces, Pool, Span, Wait};
use quarry_proto::v1;
use quarry_wire::{ids::NodeId, limits::STREAMED_BYTES_MAX};
use std::{collections::BTreeMap, mem, ops::Range, sync::Arc, time::Duration};
use tokio::time::{Instant, timeout};

/// How long a ticket waits for a request that carries it back, before it gets a call of its own.
const RELEASE_DELAY: Duration = Duration::from_millis(50);
/// The timeout of that call. A ticket expires without it.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a node's pages are streamed after this host could not even start a read, as at its limit of locked memory.
const LOCAL_FAULT_PAUSE: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(crate) struct StagedReader {
    session: Arc<Session>,
    endpoints: Arc<Endpoints>,
    window: Arc<Pool>,
    values: Arc<ValuePools>,
    /// The tickets to release. A node has an entry while a task waits to send them.
    finished: Mutex<BTreeMap<NodeId, Vec<u64>>>,
    local_faults: Mutex<BTreeMap<NodeId, Instant>>,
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
    pub(crate) until: Instant,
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
            session,
            endpoints,
            window,
            values,
            finished: Mutex::default(),
            local_faults: Mutex::default(),
        })
    }

    /// Loads libfabric if a read of `bytes` can use it. This precedes the attempts, whose timeouts count against nodes.
    pub(crate) async fn prepare(&self, bytes: u64, deadline: Instant) {
        if bytes > STREAMED_BYTES_MAX
            && let Err(error) = self.endpoints.ready(halfway_to(deadline)).await
        {
            tracing::debug!(?error, "libfabric is not ready, so the page is streamed");
        }
    }

    /// Whether to ask `node` to stage `bytes`. A stream needs neither libfabric nor a working fabric.
    pub(crate) fn is_preferred(&self, node: NodeId, bytes: u64) -> bool {
        let is_paused = self.local_faults.lock().get(&node).is_some_and(|at| at.elapsed() < LOCAL_FAULT_PAUSE);
        bytes > STREAMED_BYTES_MAX
            && !is_paused
            && !self.endpoints.avoided(Direction::Read).contains(&node)
            && self.endpoints.is_ready()
    }

    /// The options of a request that is about to be sent to `node`, and the time from which its ticket counts.
    pub(crate) fn begin(&self, node: NodeId, by_rdma: bool, range: Option<&Range<u64>>) -> (v1::ReadOptions, Duration) {
        let released = self.finished.lock().get_mut(&node).map(mem::take).unwrap_or_default();
        let range = range.map(|range| v1::PageRange { offset: range.start, bytes: range.end - range.start });
        (v1::ReadOptions { by_rdma, range, released }, self.session.options.clock.boot())
    }

    /// Reads and verifies staged bytes. They are empty if they went `into` a buffer, and `None` after a failure.
    pub(crate) async fn read(self: &Arc<Self>, read: &StagedRead<'_>, into: Option<&mut Buffer>) -> Option<Bytes> {
        // Boxed to keep the fabric's future out of those of all callers.
        let result = Box::pin(self.fetch(read, into)).await;
        self.release(read.node, read.staged.ticket);
        metrics::record_staged_read(result.is_ok());
        if let Err(ReadFailure::Fabric(OperationError::Invalid(_))) = result {
            self.local_faults.lock().insert(read.node, Instant::now());
        }
        result.inspect_err(|failure| tracing::debug!(node = %read.node, ?failure, "staged read failed")).ok()
    }

    async fn fetch(&self, read: &StagedRead<'_>, into: Option<&mut Buffer>) -> Result<Bytes, ReadFailure> {
        let clock = &*self.session.options.clock;
        if let Some(buffer) = into {
            self.transfer(read, buffer.span()).await?;
            return read.check(&buffer.bytes()[..read.len], clock).map(|()| Bytes::new());
        }
        let pooled = self.values.try_take(read.len);
        let is_pooled = pooled.is_some();
        let span = Arc::new(pooled.or_else(|| self.window.try_take(read.len)).ok_or(ReadFailure::NoMemory)?);
        self.transfer(read, &span).await?;
        let span = Arc::into_inner(span).expect("an operation releases its span before it reports completion");
        let bytes = span.into_bytes();
        read.check(&bytes, clock)?;
        // A caller may keep its bytes for ever, so they must leave the window.
        Ok(if is_pooled { bytes } else { Bytes::copy_from_slice(&bytes) })
    }

    async fn transfer(&self, read: &StagedRead<'_>, span: &Arc<Span>) -> Result<(), ReadFailure> {
        let source = self.endpoints.staged_source(read.node, read.staged)?;
        let local = Pieces::one(LocalBuffer::of_span(span, 0..read.len)?);
        // A read from an origin has a long deadline, and a dead fabric must not take half of it.
        let usual = self.session.options.attempt_timeout + transfer_time(read.len);
        let wait = Wait::until(halfway_to(read.until).min(Instant::now() + usual));
        self.endpoints.read(&source, 0, 0, read.len as u64, local, wait).await.map_err(ReadFailure::Fabric)
    }

    fn release(self: &Arc<Self>, node: NodeId, ticket: u64) {
        let mut finished = self.finished.lock();
        if !finished.contains_key(&node) {
            self.session.tasks.spawn(Arc::clone(self).release_soon(node));
        }
        finished.entry(node).or_default().push(ticket);
    }

    async fn release_soon(self: Arc<Self>, node: NodeId) {
        let _ = timeout(RELEASE_DELAY, self.session.closing()).await;
        let Some(tickets) = self.finished.lock().remove(&node).filter(|tickets| !tickets.is_empty()) else { return };
        let send = |link, request| async move { control::journal(link).release_tickets(request).await };
        let request = v1::ReleaseTicketsRequest { tickets };
        let until = Instant::now() + RELEASE_TIMEOUT;
        if let Err(fault) = self.session.control.try_node_over(node, "ReleaseTickets", request, until, send).await {
            tracing::debug!(%node, ?fault, "tickets not released");
        }
    }
}

impl StagedRead<'_> {
    fn check(&self, bytes: &[u8], clock: &dyn Clock) -> Result<(), ReadFailure> {
        let is_intact = checksum::of(bytes) == self.crc;
        let duration = Duration::from_millis(self.staged.duration_ms);
        // After the duration the buffer may have been reused, so the bytes are invalid even if they match.
        if clock.boot().saturating_sub(self.sent) >= duration - duration / 100 {
            return Err(ReadFailure::Expired);
        }
        if is_intact { Ok(()) } else { Err(ReadFailure::Mismatch) }
    }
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
        let read = StagedRead { node: NodeId(1), staged, sent, len: 4, crc, until: Instant::now() };
        assert_eq!(read.check(b"page", &StoppedClock(5_949)), Ok(()));
        assert_eq!(read.check(b"pagf", &StoppedClock(5_949)), Err(ReadFailure::Mismatch));
        assert_eq!(read.check(b"page", &StoppedClock(5_950)), Err(ReadFailure::Expired));
    }
}
