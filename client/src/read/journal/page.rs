//! Reads one page, or a range of it, from one holder's journal and verifies it.
//!
//! The holder must sign exactly the expected page (*Nothing unsigned*), and the payload must have the signed length and
//! CRC (*No wrong value*). For a range, the holder verifies the page and also signs the CRC of the range. A stream
//! needs no lease, because a page never changes.
//!
//! The holder either *stages* the page in memory for a one-sided read (`staged.rs`), or *streams* it over gRPC. If a
//! staged read fails, the request is repeated as a stream.

use crate::{
    endpoints::buffers::Buffer,
    error::CallError,
    read::{
        check::{CopyError, check_payload},
        staged::{Partial, Staged, StagedRead, StagedReader},
    },
    session::{control, control::Control, retry::Fault},
};
use bytes::Bytes;
use quarry_cluster::with_timeout;
use quarry_proto::v1;
use quarry_wire::{
    attestation::{Attestation, AttestationBatch},
    ids::NodeId,
    page::Page,
};
use std::{ops::Range, sync::Arc, time::Duration};
use tokio::time::{Instant, timeout_at};
use tonic::Streaming;

/// One attempt to read `page` from `node`.
pub(crate) struct PageRead<'a> {
    pub(crate) control: &'a Control,
    pub(crate) staged: &'a Arc<StagedReader>,
    pub(crate) node: NodeId,
    pub(crate) page: &'a Page,
    /// Lies within the page. `None` for all of it.
    pub(crate) range: Option<Range<u64>>,
    /// How long the holder may take for its reply, and then pause in its transfer.
    pub(crate) stall_timeout: Duration,
    /// The end of this holder's share of the time.
    pub(crate) until: Instant,
    /// The end of the call. A read by RDMA may outlast the share, because other holders can continue it.
    pub(crate) deadline: Instant,
}

impl PageRead<'_> {
    /// Returns the verified bytes, or no bytes if it has read them `into` a buffer, which only a whole page may have.
    /// After an error that buffer holds only what `partial` says. Returns `None` if only a further part has arrived.
    pub(crate) async fn read(
        &self,
        partial: &mut Partial,
        mut into: Option<&mut Buffer>,
    ) -> Result<Option<Bytes>, CopyError> {
        if self.staged.is_preferred(self.node, self.wanted_bytes()) {
            match self.attempt(true, partial, into.as_deref_mut()).await? {
                Staged::Done(bytes) => return Ok(Some(bytes)),
                Staged::Paused => return Ok(None),
                Staged::Failed => {}
            }
        }
        match self.attempt(false, partial, into).await? {
            Staged::Done(bytes) => Ok(Some(bytes)),
            Staged::Paused | Staged::Failed => Err(self.unreachable(&"it staged the page instead of streaming it")),
        }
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
        let (options, sent) = self.staged.begin(self.node, by_rdma, self.range.as_ref());
        let request = v1::ReadPageRequest { name: Some((&self.page.name).into()), options: Some(options) };
        let request = with_timeout(request, self.until);
        let open = |link| async move { control::journal(link).read_page(request).await };
        let stream = self.control.open_stream(self.node, "ReadPage", self.until, open);
        let stream = timeout_at(self.next_deadline(), stream).await.unwrap_or(Err(Fault::TimedOut));
        let mut stream = stream.map_err(|fault| self.unreachable(&fault))?;
        let first = self.next(&mut stream).await?.ok_or_else(|| self.unreachable(&"the stream is empty"))?;
        if first.missing {
            return Err(CopyError::Missing { node: self.node });
        }
        let range = self.range.clone().zip(first.range_crc);
        self.check_signature(&first, range.clone()).await?;
        let whole = (self.page.content.payload_bytes, self.page.content.payload_crc);
        let (bytes, crc) = range.map_or(whole, |(range, crc)| (range.end - range.start, crc));
        let len = index(bytes);
        if let Some(staged) = &first.staged {
            if !by_rdma || bytes != self.wanted_bytes() {
                return Ok(Staged::Failed);
            }
            // A dead fabric must leave the stream half of this holder's time.
            let stall_timeout = self.stall_timeout.min(self.until.saturating_duration_since(Instant::now()) / 2);
            let read = StagedRead { node: self.node, staged, sent, len, crc, until: self.deadline, stall_timeout };
            return Ok(self.staged.read(&read, partial, into).await);
        }
        *partial = Partial::default();
        if let Some(buffer) = into {
            self.receive(first, &mut stream, &mut buffer.bytes()[..len], crc).await?;
            return Ok(Staged::Done(Bytes::new()));
        }
        let is_whole = first.range_crc.is_none();
        let mut owned = vec![0; len];
        self.receive(first, &mut stream, &mut owned, crc).await?;
        // An older holder ignores the range.
        let kept = match &self.range {
            Some(range) if is_whole => index(range.start)..index(range.end),
            _ => 0..len,
        };
        Ok(Staged::Done(Bytes::from(owned).slice(kept)))
    }

    /// Fills `payload`, which has the signed length, and compares it with the signed `crc`.
    async fn receive(
        &self,
        first: v1::PagePart,
        stream: &mut Streaming<v1::PagePart>,
        payload: &mut [u8],
        crc: u32,
    ) -> Result<(), CopyError> {
        let mut part = Some(first);
        let mut filled = 0;
        while let Some(v1::PagePart { chunk, .. }) = part {
            let Some(target) = payload.get_mut(filled..filled + chunk.len()) else {
                return Err(self.corrupt(format!("the page is longer than the signed {} bytes", payload.len())));
            };
            target.copy_from_slice(&chunk);
            filled += chunk.len();
            part = self.next(stream).await?;
        }
        check_payload(&payload[..filled], payload.len() as u64, crc).map_err(|what| self.corrupt(what))
    }

    async fn next(&self, stream: &mut Streaming<v1::PagePart>) -> Result<Option<v1::PagePart>, CopyError> {
        match timeout_at(self.next_deadline(), stream.message()).await {
            Ok(part) => part.map_err(|status| self.unreachable(&Fault::of(&status))),
            Err(_) => Err(self.unreachable(&Fault::TimedOut)),
        }
    }

    fn next_deadline(&self) -> Instant {
        self.until.min(Instant::now() + self.stall_timeout)
    }

    async fn check_signature(&self, first: &v1::PagePart, range: Option<(Range<u64>, u32)>) -> Result<(), CopyError> {
        let signed = self.control.with_refreshed_view(self.until, |view| view.statement(&first.attested)).await;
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
