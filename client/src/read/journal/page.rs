//! Reads one page, or a range of it, from one holder's journal and verifies it.
//!
//! The holder must sign exactly the expected page (*Nothing unsigned*), and the payload must have the signed length and
//! CRC (*No wrong value*). For a range, the holder verifies its blocks and also signs the CRC of the range. A stream
//! needs no lease, because a page never changes.
//!
//! The holder either *stages* the page in memory for a one-sided read (`staged.rs`), or *streams* it over gRPC. If a
//! staged read fails, the rest is requested as a stream.

use crate::{
    endpoints::buffers::Buffer,
    error::CallError,
    limits::deadline::Deadline,
    read::{
        check::CopyError,
        staged::{Partial, Staged, StagedRead, StagedReader},
        streamed::{Receiver, StreamError},
    },
    session::{control, control::Control},
};
use bytes::Bytes;
use quarry_cluster::with_timeout;
use quarry_fabric::Wait;
use quarry_proto::v1;
use quarry_wire::{
    attestation::{Attestation, AttestationBatch},
    ids::NodeId,
    page::Page,
};
use std::{ops::Range, sync::Arc, time::Duration};
use tokio::time::Instant;

/// A data node accepts no longer timeout.
const CALL_TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// One attempt to read `page` from `node`.
pub(crate) struct PageRead<'a> {
    pub(crate) control: &'a Control,
    pub(crate) staged: &'a Arc<StagedReader>,
    pub(crate) node: NodeId,
    pub(crate) page: &'a Page,
    /// Lies within the page. `None` for all of it.
    pub(crate) range: Option<Range<u64>>,
    /// How long the holder may show no progress.
    pub(crate) stall_timeout: Duration,
    /// This holder's share of the time without progress.
    pub(crate) share: Duration,
    /// The end of its share of the whole call. A read by RDMA may outlast it, because it pauses for other holders.
    pub(crate) until: Instant,
    pub(crate) deadline: &'a Deadline,
}

impl PageRead<'_> {
    /// Returns the verified bytes, or no bytes if it has read them `into` a buffer, which only a whole page may have.
    /// After an error that buffer holds only what `partial` says. Returns `None` if only a further part has arrived.
    pub(crate) async fn read(
        &self,
        partial: &mut Partial,
        mut into: Option<&mut Buffer>,
    ) -> Result<Option<Bytes>, CopyError> {
        if self.staged.is_preferred(self.node, self.wanted_bytes(), partial) {
            match self.attempt(true, partial, into.as_deref_mut()).await? {
                Staged::Done(bytes) => return Ok(Some(bytes)),
                Staged::Paused => return Ok(None),
                Staged::Failed => {}
            }
        }

        // A stream that continues damaged bytes fails. The second one has the whole page.
        for _ in 0..2 {
            if let Staged::Done(bytes) = self.attempt(false, partial, into.as_deref_mut()).await? {
                return Ok(Some(bytes));
            }
        }
        Err(self.unreachable(&"it staged the page instead of streaming it"))
    }

    fn wanted_bytes(&self) -> u64 {
        self.range.as_ref().map_or(self.page.content.payload_bytes, |range| range.end - range.start)
    }

    async fn attempt(
        &self,
        by_rdma: bool,
        partial: &mut Partial,
        into: Option<&mut Buffer>,
    ) -> Result<Staged<Bytes>, CopyError> {
        let (options, sent) = self.staged.begin(self.node, by_rdma, self.range.as_ref(), partial, self.deadline);
        let request = v1::ReadPageRequest { name: Some((&self.page.name).into()), options: Some(options) };
        let request = with_timeout(request, self.until.min(Instant::now() + CALL_TIMEOUT_MAX));
        let open = |link| async move { control::journal(link).read_page(request).await };
        let wait = Wait::until(self.until).or_stalled_for(self.stall_timeout.min(self.share));
        let receiver = Receiver::new(self.staged, self.node, self.deadline, wait);
        let stream =
            receiver.wait_for(Box::pin(self.control.open_stream(self.node, "ReadPage", self.until, open))).await;
        let mut stream = stream.map_err(|fault| self.unreachable(&fault))?;

        let first = receiver.next(&mut stream).await.map_err(|fault| self.unreachable(&fault))?;
        let first = first.ok_or_else(|| self.unreachable(&"the stream is empty"))?;
        if first.missing {
            return Err(CopyError::Missing { node: self.node });
        }
        if self.range.is_some() && first.range_crc.is_none() {
            return Err(self.corrupt("the holder sent no checksum of the range".to_owned()));
        }
        let range = self.range.clone().zip(first.range_crc);
        self.check_signature(&first, range.clone()).await?;
        let whole = (self.page.content.payload_bytes, self.page.content.payload_crc);
        let (bytes, crc) = range.map_or(whole, |(range, crc)| (range.end - range.start, crc));
        let len = index(bytes);
        if let Some(staged) = &first.staged {
            if !by_rdma {
                return Ok(Staged::Failed);
            }
            // A dead fabric must leave the stream half of this holder's time.
            let stall_timeout = self.stall_timeout.min(self.share.min(self.until - Instant::now()) / 2);
            let read = StagedRead { node: self.node, staged, sent, len, crc, deadline: self.deadline, stall_timeout };
            return Ok(self.staged.read(&read, partial, into).await);
        }

        match receiver.receive((first, stream), (len, crc), partial, into).await {
            Ok(received) => Ok(received),
            Err(StreamError::Broken(fault)) => Err(self.unreachable(&fault)),
            Err(StreamError::Corrupt(what)) => Err(self.corrupt(what)),
        }
    }

    async fn check_signature(&self, first: &v1::PagePart, range: Option<(Range<u64>, u32)>) -> Result<(), CopyError> {
        let until = self.until.min(Instant::now() + self.share);
        let signed = self.control.with_refreshed_view(until, |view| view.statement(&first.attested)).await;
        let signed: AttestationBatch = signed.map_err(|error| match error {
            CallError::Untrusted { why } => self.corrupt(why),
            other => self.unreachable(&other),
        })?;
        let leaves =
            first.incarnation.map(|it| Attestation::of_page(self.page, self.node, it.into()).leaves_of_read(range));
        if leaves.is_none_or(|leaves| signed != AttestationBatch::of(self.node, &leaves)) {
            return Err(self.corrupt(format!("the holder did not attest to {}", self.page.name)));
        }
        Ok(())
    }

    fn unreachable(&self, last: &impl ToString) -> CopyError {
        CopyError::Unreachable { node: self.node, last: last.to_string() }
    }

    const fn corrupt(&self, what: String) -> CopyError {
        CopyError::Corrupt { node: self.node, what }
    }
}

fn index(bytes: u64) -> usize {
    usize::try_from(bytes).expect("a slot's bytes fit in a usize")
}
