//! Reads pages from the journal and streams them with an attestation.
//!
//! A page is read and verified as a whole. Admission control accounts only for the first part of a stream, so this
//! module charges each page to a budget of its own, and abandons a stream whose receiver stalls.

use super::{budget::ByteBudget, reporter::Reporter};
use crate::{confirm::Attestor, journal::Journal, refusals, store::Store};
use bytes::Bytes;
use futures::{
    Stream, StreamExt as _,
    stream::{self, BoxStream},
};
use quarry_proto::{convert::required, refusal::Refusal, v1};
use quarry_wire::{
    attestation::Attestation,
    page::{Content, Page, PageName},
};
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::{OwnedSemaphorePermit, mpsc},
    time::{Instant, timeout_at},
};
use tonic::Status;

/// Bytes of pages in memory for each kind of [`Requester`].
const BUDGET_BYTES: u32 = 128 << 20;
/// Payload bytes per message.
const PART_BYTES: usize = 256 << 10;
/// How long a receiver may take to accept one part.
const STALL_MAX: Duration = Duration::from_secs(5);

pub(crate) type PageStream = BoxStream<'static, Result<v1::PagePart, Status>>;

/// The origin of a read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Requester {
    /// A client, which can name any page.
    Client,
    /// A load or a repair, which names only pages that the shard lists.
    Cluster,
}

/// A verified payload, charged to a budget until it is dropped.
pub(super) struct Payload {
    content: Content,
    pub(super) bytes: Bytes,
    _permit: OwnedSemaphorePermit,
}

/// Reads pages, and reports those that turn out damaged or missing.
pub(crate) struct PageReader {
    journal: Journal,
    store: Arc<Store>,
    attestor: Arc<Attestor>,
    reporter: Arc<Reporter>,
    client_budget: ByteBudget,
    cluster_budget: ByteBudget,
}

impl PageReader {
    pub(crate) fn new(journal: Journal, store: Arc<Store>, attestor: Arc<Attestor>, reporter: Arc<Reporter>) -> Self {
        let (client_budget, cluster_budget) = (ByteBudget::new(BUDGET_BYTES), ByteBudget::new(BUDGET_BYTES));
        Self { journal, store, attestor, reporter, client_budget, cluster_budget }
    }

    /// Streams the requested page, or a single part that marks it as missing.
    pub(crate) async fn stream(
        &self,
        request: v1::ReadPageRequest,
        requester: Requester,
        deadline: Instant,
    ) -> Result<PageStream, Refusal> {
        let name: PageName = required("name", request.name)?.try_into()?;
        let incarnation = self.store.journal_incarnation()?;
        let Some(mut payload) = self.read(&name, requester, deadline).await? else {
            return Ok(stream::iter([Ok(v1::PagePart { missing: true, ..Default::default() })]).boxed());
        };
        let page = Page { name, content: payload.content };
        let first = v1::PagePart {
            attested: self.attestor.sign(&[Attestation::of_page(&page, self.attestor.node(), incarnation)]),
            incarnation: Some(incarnation.into()),
            ..payload.take_part()
        };
        Ok(stream::iter([Ok(first)]).chain(payload.into_parts(deadline)).boxed())
    }

    /// Reads a page. Returns `None` if the journal has no intact page of this name.
    pub(super) async fn read(
        &self,
        name: &PageName,
        requester: Requester,
        deadline: Instant,
    ) -> Result<Option<Payload>, Refusal> {
        let budget = match requester {
            Requester::Client => &self.client_budget,
            Requester::Cluster => &self.cluster_budget,
        };
        if let Some(content) = self.journal.content(name) {
            let permit = budget.take(content.payload_bytes, deadline).await?;
            let read = timeout_at(deadline, self.journal.read(name)).await;
            let read = read.map_err(|_| refusals::not_ready("the page was not read before the deadline", 100))?;
            match read.map_err(|error| refusals::not_ready(&error.to_string(), 1_000))? {
                Some((content, bytes)) => return Ok(Some(Payload { content, bytes, _permit: permit })),
                None => self.reporter.check_damage(),
            }
        }
        if requester == Requester::Cluster {
            self.reporter.missing(name.clone());
        }
        Ok(None)
    }
}

impl Payload {
    /// Splits off the next part. It is a copy, because a slice in a stalled stream would keep the whole page alive.
    fn take_part(&mut self) -> v1::PagePart {
        let chunk = self.bytes.split_to(self.bytes.len().min(PART_BYTES));
        v1::PagePart { chunk: Bytes::copy_from_slice(&chunk), ..Default::default() }
    }

    /// Streams the remaining bytes. A task feeds the stream, because a stalled stream is not polled and could not
    /// release the page itself.
    fn into_parts(mut self, deadline: Instant) -> impl Stream<Item = Result<v1::PagePart, Status>> {
        let parts = self.bytes.len().div_ceil(PART_BYTES);
        let (sender, mut receiver) = mpsc::channel(1);
        tokio::spawn(async move {
            for _ in 0..parts {
                let room = timeout_at(deadline.min(Instant::now() + STALL_MAX), sender.reserve()).await;
                let Ok(Ok(room)) = room else { return };
                room.send(Ok(self.take_part()));
            }
        });
        let abandoned = stream::once(async { Err(Status::deadline_exceeded("the page was not received in time")) });
        stream::poll_fn(move |context| receiver.poll_recv(context)).chain(abandoned).take(parts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_wire::frame::FrameKind;

    #[tokio::test(start_paused = true)]
    async fn a_stalled_stream_releases_its_budget_and_ends_with_an_error() {
        let (budget, deadline) = (ByteBudget::new(1 << 20), Instant::now() + 10 * STALL_MAX);
        let payload = Payload {
            content: Content { kind: FrameKind::Value, payload_bytes: 1 << 20, payload_crc: 0 },
            bytes: vec![0; 1 << 20].into(),
            _permit: budget.take(1 << 20, deadline).await.unwrap(),
        };
        let parts = payload.into_parts(deadline);
        assert!(budget.take(1, Instant::now() + STALL_MAX / 2).await.is_err());
        assert!(budget.take(1, Instant::now() + STALL_MAX).await.is_ok());
        assert_eq!(parts.map(|part| part.is_ok()).collect::<Vec<_>>().await, [true, false]);
    }
}
