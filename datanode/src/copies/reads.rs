//! Reads pages from the journal for clients, loads, repairs and uploads. A remote caller gets an attestation, and
//! either a stream of the bytes or a ticket for the staging area.
//!
//! A range needs only its blocks, and a page that the client will verify goes straight into the staging area. Any other
//! read, and any of those that fails, verifies the whole page. Admission control accounts only for the first part of a
//! stream, so this module charges the bytes to a budget of its own.

use crate::{
    calls::{deadlines::DEADLINE_MAX, refusals},
    commit::confirm::Attestor,
    durable::{budget::ByteBudget, chunks, fetch, queued::QueuedRead, reporter::Reporter},
    journal::Journal,
    memory::store::Store,
    staging::{Delivery, PageKey, ReadPlan, Staging},
};
use bytes::Bytes;
use futures::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use quarry_proto::{convert::required, refusal::Refusal, v1};
use quarry_sharing::Host;
use quarry_wire::{
    attestation::Attestation,
    ids::Incarnation,
    page::{Content, Page, PageName},
};
use std::sync::Arc;
use tokio::{
    sync::OwnedSemaphorePermit,
    time::{Instant, timeout_at},
};
use tonic::Status;

/// Bytes of pages in memory for each kind of [`Requester`].
const BUDGET_BYTES: u32 = 128 << 20;

pub(crate) type PageStream = BoxStream<'static, Result<v1::PagePart, Status>>;

/// A reply, and its share of a budget if it holds memory.
type Answer = (Delivery, Option<OwnedSemaphorePermit>);

/// On whose behalf a page is read. Each kind has its own budget of memory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Requester {
    /// A client, which can name any page.
    Client,
    /// A load, a repair or an upload, which names only pages that the shard lists.
    Cluster,
}

/// A verified payload, charged to a budget until it is dropped.
pub(crate) struct Payload {
    pub(crate) content: Content,
    pub(crate) bytes: Bytes,
    permit: OwnedSemaphorePermit,
}

/// Reads pages, and reports those that turn out damaged or missing.
pub(crate) struct PageReader {
    journal: Journal,
    store: Arc<Store>,
    attestor: Arc<Attestor>,
    reporter: Arc<Reporter>,
    staging: Arc<Staging>,
    client_budget: ByteBudget,
    cluster_budget: ByteBudget,
}

impl PageReader {
    pub(crate) fn new(
        journal: Journal,
        store: Arc<Store>,
        attestor: Arc<Attestor>,
        reporter: Arc<Reporter>,
        staging: Arc<Staging>,
    ) -> Self {
        let client_budget = ByteBudget::new(BUDGET_BYTES);
        let cluster_budget = ByteBudget::new(BUDGET_BYTES);
        Self { journal, store, attestor, reporter, staging, client_budget, cluster_budget }
    }

    /// Streams the requested bytes, or a single part that says where they are staged or that the page is missing.
    pub(crate) async fn stream(
        self: &Arc<Self>,
        request: v1::ReadPageRequest,
        requester: Requester,
        host: Host,
        deadline: Instant,
    ) -> Result<PageStream, Refusal> {
        let name: PageName = required("name", request.name)?.try_into()?;
        let incarnation = self.store.journal_incarnation()?;
        let mut options = request.options.unwrap_or_default();
        if requester == Requester::Cluster {
            options = v1::ReadOptions { notice_ms: options.notice_ms, ..Default::default() };
        }
        self.staging.release_carried(&options);

        // The area may still have a page that the journal has forgotten or found damaged.
        let Some(content) = self.journal.content(&name) else {
            self.report_missing(&name, requester);
            return Ok(missing());
        };
        let key = PageKey::Journal { name: name.clone(), bytes: content.payload_bytes, crc: content.payload_crc };
        let plan = self.staging.plan((name.namespace, host), key, &options, deadline).await?;

        let queued = QueuedRead::new(Arc::clone(&self.journal.read_activity), &options, deadline);
        let read = Arc::clone(self).deliver(Page { name, content }, incarnation, plan, requester, queued.clone());
        let notice = v1::PagePart { queued: true, ..Default::default() };
        queued.reply(Box::pin(read), notice, timed_out, |refusal| Err(refusal.into())).await
    }

    async fn deliver(
        self: Arc<Self>,
        page: Page,
        incarnation: Incarnation,
        plan: ReadPlan,
        requester: Requester,
        queued: QueuedRead,
    ) -> Result<PageStream, Refusal> {
        // The turn comes first. A read that waits for it holds no memory, so small reads pass it.
        let turn = self.staging.take_turn(&plan, &[&queued.activity]).await;
        let answer = match self.answer_from_blocks(&page, &plan, queued.end).await? {
            Some(answer) => Some(answer),
            None => self.answer_from_page(&page, &plan, requester, queued.end).await?,
        };
        let Some((mut delivery, permit)) = answer else { return Ok(missing()) };

        let attestation = Attestation::of_page(&page, self.attestor.node(), incarnation);
        let stall_max = if requester == Requester::Client { chunks::STALL_MAX } else { fetch::STALL_MAX };
        let turn = delivery.send_in(turn);
        let (chunk, rest) = chunks::split(delivery.bytes, (permit, turn), queued, stall_max);
        let first = v1::PagePart {
            attested: self.attestor.sign_leaves(&attestation.leaves_of_read(plan.range().zip(delivery.range_crc))),
            incarnation: Some(incarnation.into()),
            missing: false,
            chunk,
            range_crc: delivery.range_crc,
            staged: delivery.staged,
            queued: false,
            skipped: delivery.skipped,
        };
        let rest = rest.map_ok(|chunk| v1::PagePart { chunk, ..Default::default() });
        Ok(stream::iter([Ok(first)]).chain(rest).boxed())
    }

    /// Answers a client's request for a range. Returns `None` if that needs the whole page, or if the area has it.
    async fn answer_from_blocks(&self, page: &Page, plan: &ReadPlan, end: Instant) -> Result<Option<Answer>, Refusal> {
        let Some((blocks, of_blocks)) = plan.of_blocks() else { return Ok(None) };
        if plan.is_cached() {
            return Ok(None);
        }
        let mut page_lock = self.staging.lock_page(&of_blocks, end).await?;
        if let Some(delivery) = of_blocks.answer_cached(&mut page_lock).await {
            return Ok(Some((delivery, None)));
        }
        let bytes = blocks.len() as u64;
        let permit = self.client_budget.take(bytes, end).await?;
        let read = self.journal.read_plain(page, bytes, move |page| page.read_blocks(blocks));
        let Some((bytes, crc)) = in_time(end, read).await? else { return Ok(None) };
        Ok(Some((of_blocks.answer(bytes, crc).await, Some(permit))))
    }

    /// Returns `None` if the journal does not have the page intact.
    async fn answer_from_page(
        &self,
        page: &Page,
        plan: &ReadPlan,
        requester: Requester,
        end: Instant,
    ) -> Result<Option<Answer>, Refusal> {
        let mut page_lock = self.staging.lock_page(plan, end).await?;
        if let Some(delivery) = plan.answer_cached(&mut page_lock).await {
            return Ok(Some((delivery, None)));
        }
        if let Some(delivery) = in_time(end, plan.answer_unverified(&self.journal, page)).await? {
            return Ok(Some((delivery, None)));
        }
        let payload = self.read(&page.name, requester, end).await?.filter(|it| it.content == page.content);
        let Some(Payload { bytes, permit, .. }) = payload else { return Ok(None) };
        Ok(Some((plan.answer(bytes, page.content.payload_crc).await, Some(permit))))
    }

    /// Reads a page. Returns `None` if the journal has no intact page of this name.
    pub(crate) async fn read(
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
            let read = in_time(deadline, self.journal.read(name)).await?;
            match read.map_err(|error| refusals::not_ready(&error.to_string(), 1_000))? {
                Some((content, bytes)) => return Ok(Some(Payload { content, bytes, permit })),
                None => self.reporter.check_damage(),
            }
        }
        self.report_missing(name, requester);
        Ok(None)
    }

    /// Tells the shard that a page is missing, unless a client has named it: that page may never have been here.
    fn report_missing(&self, name: &PageName, requester: Requester) {
        if requester == Requester::Cluster {
            self.reporter.missing(name.clone());
        }
    }
}

async fn in_time<T>(deadline: Instant, read: impl Future<Output = T>) -> Result<T, Refusal> {
    timeout_at(deadline.min(Instant::now() + DEADLINE_MAX), read).await.map_err(|_| timed_out())
}

fn missing() -> PageStream {
    stream::iter([Ok(v1::PagePart { missing: true, ..Default::default() })]).boxed()
}

fn timed_out() -> Refusal {
    refusals::not_ready("the page was not read before the deadline", 100)
}
