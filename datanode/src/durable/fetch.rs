//! Fetches a page from another holder's journal, as a stream of parts. Repairs and uploads call it, and check the
//! payload's CRC themselves.

use crate::{
    calls::refusals,
    cluster::{
        meta_client,
        meta_client::{Channels, with_timeout},
    },
    journal::JournalError,
    membership::sync::ClusterSync,
};
use quarry_proto::{
    convert::{self, required},
    refusal::Refusal,
    v1,
};
use quarry_wire::{
    attestation::{Attestation, AttestationBatch},
    ids::NodeId,
    page::Page,
    signed::Signed,
};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tonic::{Status, Streaming};

/// How long a fetch may pause. All fetches from one node share a connection, which competes with every writer's.
pub(crate) const STALL_MAX: Duration = Duration::from_secs(20);
const NOTICE_MS: u32 = 2_000;

/// Why a page was not copied.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FetchError {
    #[error(transparent)]
    Journal(#[from] JournalError),
    #[error("{0}")]
    Refused(Refusal),
    #[error("the call to the source failed: {}", .0.message())]
    Call(#[from] Status),
    #[error("the source's address is not known")]
    NoAddress,
    #[error("the source has no intact copy")]
    Missing,
    #[error("the source attested or sent another page")]
    OtherPage,
    #[error("the page did not arrive before the deadline")]
    DeadlineExceeded,
    #[error("the copy was interrupted: {0}")]
    Interrupted(#[from] tokio::task::JoinError),
}

impl From<Refusal> for FetchError {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

pub(crate) async fn address(cluster: &ClusterSync, source: NodeId, deadline: Instant) -> Result<String, FetchError> {
    cluster.address_of(source, deadline).await.ok_or(FetchError::NoAddress)
}

/// A page whose first part has arrived. Its fetch outlasts the deadline while parts keep arriving.
pub(crate) struct Incoming<'a> {
    source: NodeId,
    page: &'a Page,
    first: v1::PagePart,
    rest: Streaming<v1::PagePart>,
    deadline: Instant,
}

impl<'a> Incoming<'a> {
    /// Requests the page and waits for its first part. The caller must already have the memory for the page, because a
    /// stream that waited for memory would block the other streams on its connection.
    pub(crate) async fn request(
        peers: &Channels,
        source: NodeId,
        address: &str,
        page: &'a Page,
        deadline: Instant,
    ) -> Result<Self, FetchError> {
        let options = Some(v1::ReadOptions { notice_ms: NOTICE_MS, ..Default::default() });
        let request = with_timeout(v1::ReadPageRequest { name: Some((&page.name).into()), options }, deadline);
        let mut rest = meta_client::journal(peers, source, address)?.fetch_page(request).await?.into_inner();
        let first = next_part(&mut rest, deadline).await?.filter(|part| !part.missing).ok_or(FetchError::Missing)?;
        Ok(Self { source, page, first, rest, deadline })
    }

    pub(crate) fn attestation(&self) -> Result<SourceAttestation, FetchError> {
        let incarnation = required("incarnation", self.first.incarnation)?.into();
        let leaf = Attestation::of_page(self.page, self.source, incarnation).leaf();
        let signed = convert::signed(&self.first.attested)?;
        Ok(SourceAttestation { signed, expected: AttestationBatch::of(self.source, &[leaf]) })
    }

    /// Fills `payload` exactly with the page.
    pub(crate) async fn receive(mut self, mut payload: &mut [u8]) -> Result<(), FetchError> {
        let mut next = Some(self.first);
        while let Some(part) = next {
            payload.split_off_mut(..part.chunk.len()).ok_or(FetchError::OtherPage)?.copy_from_slice(&part.chunk);
            next = next_part(&mut self.rest, self.deadline.max(Instant::now() + STALL_MAX)).await?;
        }
        if payload.is_empty() { Ok(()) } else { Err(FetchError::OtherPage) }
    }
}

/// The next part that is no notice.
async fn next_part(parts: &mut Streaming<v1::PagePart>, deadline: Instant) -> Result<Option<v1::PagePart>, FetchError> {
    loop {
        let part = timeout_at(deadline, parts.message()).await.map_err(|_| FetchError::DeadlineExceeded)??;
        if !part.as_ref().is_some_and(|part| part.queued) {
            return Ok(part);
        }
    }
}

/// What the source signed, and what it should have signed.
pub(crate) struct SourceAttestation {
    signed: Signed<AttestationBatch>,
    expected: AttestationBatch,
}

impl SourceAttestation {
    /// Checks that the source attests the page that the shard named.
    pub(crate) async fn verify(self, cluster: &ClusterSync, deadline: Instant) -> Result<(), FetchError> {
        let batch = cluster.verify(self.signed, deadline).await.map_err(|error| refusals::untrusted(&error))?;
        if batch == self.expected { Ok(()) } else { Err(FetchError::OtherPage) }
    }
}
