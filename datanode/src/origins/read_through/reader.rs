//! Answers clients' reads of an origin's metadata and pages, which `origins/service.rs` routes here. It tries the
//! caches first, and sends the origin one request for all concurrent callers. That shared request is a *flight*.

use super::{
    REQUEST_TIMEOUT,
    flights::Flights,
    metadata::{MetadataCache, MissMark, Requested},
    page_cache::{PageCache, PageId},
    verification::{Stated, Verifier, check_page},
};
use crate::{
    calls::refusals,
    durable::{
        budget::ByteBudget,
        chunks,
        queued::{QueuedRead, WAIT_MAX},
    },
    journal,
    origins::{
        failure::{OriginCallError, respond, send, timed_out},
        messages,
        metrics::{self, Lookup, Operation},
        namespaces::{Namespace, Namespaces, Scope},
    },
    staging::{Delivery, PageKey, ReadPlan, Staging},
};
use bytes::Bytes;
use futures::{
    StreamExt as _, TryFutureExt as _, TryStreamExt as _,
    future::try_join,
    stream::{self, BoxStream},
};
use parking_lot::Mutex;
use quarry_fabric::Wait;
use quarry_origin::{FailureKind, HeadReply, OriginError, OriginTime};
use quarry_proto::{objects, refusal::Refusal, v1};
use quarry_sharing::Host;
use quarry_wire::{ids::NamespaceId, object::ObjectKey};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::{
    sync::OwnedSemaphorePermit,
    task::spawn_blocking,
    time::{Instant, timeout},
};
use tonic::{Response, Status};

/// Bytes of pages in memory that come from the cache. They have their own budget, so a slow origin does not delay them.
const CACHE_BUDGET_BYTES: u32 = 16 << 20;
/// How long a flight waits in a queue that stands still. Its callers have their own deadlines.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a flight waits for the cache's disk before it goes on without it.
const DISK_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) type PageStream = BoxStream<'static, Result<v1::OriginPagePart, Status>>;

/// A page in memory. It is charged to its budgets until the last caller has it.
#[derive(Clone)]
struct LoadedPage {
    bytes: Bytes,
    crc: u32,
    permits: Arc<[OwnedSemaphorePermit]>,
}

/// Reads origins for clients.
pub(crate) struct ReadThrough {
    metadata: Mutex<MetadataCache<(Scope, ObjectKey)>>,
    pages: Arc<PageCache>,
    staging: Arc<Staging>,
    heads: Flights<(Scope, ObjectKey, MissMark), HeadReply>,
    loads: Flights<PageId, LoadedPage>,
    verifier: Arc<Verifier>,
    origin_budget: ByteBudget,
    cache_budget: ByteBudget,
}

impl ReadThrough {
    /// `origin_budget_bytes` limits the pages in memory that come from origins.
    pub(crate) fn new(pages: Arc<PageCache>, staging: Arc<Staging>, origin_budget_bytes: u32) -> Self {
        Self {
            metadata: Mutex::default(),
            pages,
            staging,
            heads: Flights::default(),
            loads: Flights::default(),
            verifier: Arc::default(),
            origin_budget: ByteBudget::new(origin_budget_bytes),
            cache_budget: ByteBudget::new(CACHE_BUDGET_BYTES),
        }
    }

    /// Removes the cached pages of all namespaces but the `present` ones. It does so in the background, so that a slow
    /// disk delays no change of a policy.
    pub(crate) fn retain_pages(&self, present: BTreeSet<Scope>) {
        let pages = Arc::clone(&self.pages);
        spawn_blocking(move || pages.retain(&present));
    }

    /// Answers a HEAD. The request's *mark* is the shard's count of deletes when the caller missed the key there. Only
    /// callers with equal marks share a reply, so that none sees an object that was deleted before its miss.
    pub(crate) async fn stat(
        self: &Arc<Self>,
        namespaces: &Namespaces,
        request: v1::StatOriginRequest,
        deadline: Instant,
    ) -> Result<v1::LookReply, OriginCallError> {
        let key = objects::key(&request.key)?;
        let mark = messages::mark(request.mark)?;
        let namespace = namespaces.get(NamespaceId(request.namespace), deadline).await?;
        if request.fresh {
            return self.fresh_head(&namespace, key, mark).await.map(messages::head_reply);
        }
        if let Some(head) = self.cached_head(&namespace, &key, mark) {
            return Ok(messages::head_reply(head));
        }
        let flight = (namespace.scope, key.clone(), mark);
        let head = Arc::clone(self).head(namespace, key, mark);
        let (head, is_shared) = self.heads.join(flight.clone(), |running| *running == flight, head, deadline).await;
        if is_shared {
            metrics::metadata_lookup(Lookup::Shared);
        }
        head.map(messages::head_reply)
    }

    fn cached_head(&self, namespace: &Namespace, key: &ObjectKey, mark: MissMark) -> Option<HeadReply> {
        let key = (namespace.scope, key.clone());
        let caller = Requested { at: Instant::now(), mark };
        let (object, origin_ms) = self.metadata.lock().get(&key, caller, namespace.revalidate_after)?;
        metrics::metadata_lookup(Lookup::Hit);
        Some(HeadReply { object: Some(object), at: OriginTime(origin_ms) })
    }

    async fn head(
        self: Arc<Self>,
        namespace: Arc<Namespace>,
        key: ObjectKey,
        mark: MissMark,
    ) -> Result<HeadReply, OriginCallError> {
        // Another flight may have ended since the caller missed the cache.
        if let Some(head) = self.cached_head(&namespace, &key, mark) {
            return Ok(head);
        }
        self.fresh_head(&namespace, key, mark).await
    }

    async fn fresh_head(
        &self,
        namespace: &Namespace,
        key: ObjectKey,
        mark: MissMark,
    ) -> Result<HeadReply, OriginCallError> {
        metrics::metadata_lookup(Lookup::Miss);
        let queued_until = Instant::now() + QUEUE_TIMEOUT;
        let origin = namespace.client.get(queued_until).await?;
        let _permit = namespace.admit_lookup(queued_until).await?;
        let requested = Requested { at: Instant::now(), mark };
        let head = send(Operation::Head, requested.at + REQUEST_TIMEOUT, origin.head(&key)).await?;
        self.metadata.lock().record((namespace.scope, key), requested, head.object.as_ref(), head.at.0);
        Ok(head)
    }

    /// Reads one page of an object from the first place that has it: the staging area, the cache on disk, the origin.
    pub(crate) async fn read(
        self: &Arc<Self>,
        namespaces: &Namespaces,
        request: v1::ReadOriginRequest,
        host: Host,
        deadline: Instant,
    ) -> Result<PageStream, OriginCallError> {
        let key = objects::key(&request.key)?;
        let options = request.options.unwrap_or_default();
        self.staging.release_carried(&options);
        let layout = objects::layout(request.length)?;
        messages::check_token("etag", &request.etag)?;
        if request.page >= layout.pages() {
            return Err(Refusal::malformed("page", format_args!("below {}", layout.pages()), request.page).into());
        }
        let namespace = namespaces.get(NamespaceId(request.namespace), deadline).await?;
        let range = layout.page(request.page);
        let offset = range.start;
        let bytes = range.end - range.start;
        let scope = namespace.scope;
        let etag = request.etag;
        let id = PageId { scope, key: key.clone(), etag: etag.clone(), offset, bytes };
        self.verifier.check_object(&namespace, &id).await?;
        let page = PageKey::Origin { scope, key, etag, offset, bytes };
        let plan = self.staging.plan((NamespaceId(request.namespace), host), page, &options, deadline).await?;
        // Hits of the cache say nothing about a queue for the origin.
        let queue = if self.pages.find(&id).is_some() { &self.cache_budget } else { &namespace.read_share };
        let queued = QueuedRead::new(Arc::clone(&queue.activity), &options, deadline);

        let stated = Stated { is_foreign: request.is_foreign, page_crc: request.page_crc };
        let read = Arc::clone(self).deliver(namespace, id, stated, plan, queued.clone());
        let notice = v1::OriginPagePart { queued: true, ..Default::default() };
        queued.reply(Box::pin(read), notice, || timed_out().into(), failed_part).await
    }

    async fn deliver(
        self: Arc<Self>,
        namespace: Arc<Namespace>,
        id: PageId,
        stated: Stated,
        plan: ReadPlan,
        queued: QueuedRead,
    ) -> Result<PageStream, OriginCallError> {
        // A cached page waits for its turn before it takes memory, so that reads without turns pass it. Any other page
        // waits after its load, so that a slow origin delays no reader of the cache or of another origin.
        let mut turn = None;
        if plan.is_cached() || self.pages.find(&id).is_some() {
            turn = self.staging.take_turn(&plan, &[&queued.activity]).await;
            if let Some(mut delivery) = plan.answer_cached(&mut None).await {
                metrics::page_lookup(Lookup::Hit);
                let turn = delivery.send_in(turn);
                return Ok(into_stream(delivery, turn, queued));
            }
            if self.pages.find(&id).is_none() {
                turn = None;
            }
        }

        let load = Arc::clone(&self).load(namespace, id.clone(), stated);
        let (page, is_shared) = self.loads.join(id.clone(), |running| *running == id, load, queued.end).await;
        if is_shared {
            metrics::page_lookup(Lookup::Shared);
        }
        let LoadedPage { bytes, crc, permits } = page?;
        if turn.is_none() {
            // The page holds memory meanwhile, for which the reads of other namespaces may be waiting.
            turn = self.staging.take_turn(&plan, &[&queued.activity, &self.origin_budget.activity]).await;
        }

        // The first caller of the flight copies the page into the area, and the others find it there.
        let mut page_lock = self.staging.lock_page(&plan, queued.end).await?;
        let mut delivery = match plan.answer_cached(&mut page_lock).await {
            Some(delivery) => delivery,
            None => plan.answer(bytes, crc).await,
        };
        let turn = delivery.send_in(turn);
        Ok(into_stream(delivery, (permits, turn), queued))
    }

    async fn load(
        self: Arc<Self>,
        namespace: Arc<Namespace>,
        id: PageId,
        stated: Stated,
    ) -> Result<LoadedPage, OriginCallError> {
        if let Some(page) = self.load_cached(&id).await? {
            self.cache_budget.activity.record();
            metrics::page_lookup(Lookup::Hit);
            return Ok(page);
        }
        metrics::page_lookup(Lookup::Miss);
        let page = self.fetch(&namespace, &id, stated).await?;
        let cache = Arc::clone(&self.pages);
        let stored = page.clone();
        let write = spawn_blocking(move || {
            let _permits = stored.permits;
            cache.write(id, &stored.bytes, stored.crc);
        });
        // The flight lasts until the page is cached, so that the next caller finds one or the other.
        drop(timeout(DISK_TIMEOUT, write).await);
        Ok(page)
    }

    async fn load_cached(&self, id: &PageId) -> Result<Option<LoadedPage>, Refusal> {
        let Some(page) = self.pages.find(id) else { return Ok(None) };
        let permit = self.take_room(&self.cache_budget, id).await?;
        // The allocator keeps freed memory per thread, and there are many more blocking threads than workers.
        let buffer = Vec::with_capacity(usize::try_from(id.bytes).expect("a page fits in memory"));
        let cache = Arc::clone(&self.pages);
        let id = id.clone();
        let read = spawn_blocking(move || {
            let bytes = cache.read(&id, page, buffer)?;
            Some(LoadedPage { bytes, crc: page.crc, permits: Arc::new([permit]) })
        });
        Ok(timeout(DISK_TIMEOUT, read).await.ok().and_then(Result::ok).flatten())
    }

    async fn fetch(
        &self,
        namespace: &Arc<Namespace>,
        id: &PageId,
        stated: Stated,
    ) -> Result<LoadedPage, OriginCallError> {
        let origin = namespace.client.get(Instant::now() + QUEUE_TIMEOUT).await?;
        let share = self.take_room(&namespace.read_share, id).await?;
        let permit = self.take_room(&self.origin_budget, id).await?;
        let read = origin.read(&id.key, &id.etag, id.offset..id.offset + id.bytes);
        let read = send(Operation::Read, Instant::now() + REQUEST_TIMEOUT, read).err_into();
        let fetched = try_join(read, self.verifier.expected(namespace, id, stated)).await;
        let (bytes, expected) = fetched.inspect_err(|error| {
            if matches!(error, OriginCallError::Origin(OriginError { kind: FailureKind::Changed, .. })) {
                self.metadata.lock().changed(&(id.scope, id.key.clone()), &id.etag);
            }
        })?;
        metrics::read(bytes.len() as u64);
        if bytes.len() as u64 != id.bytes {
            let why = format!("the origin sent {} bytes of a page of {}", bytes.len(), id.bytes);
            return Err(OriginError { kind: FailureKind::Unavailable, why }.into());
        }

        namespace.read_share.activity.record();
        self.origin_budget.activity.record();
        let crc = journal::checksum(&bytes);
        check_page(id, expected, crc)?;
        Ok(LoadedPage { crc, bytes, permits: Arc::new([share, permit]) })
    }

    /// Waits for room in `budget` while its queue advances. Fails if the flight's callers have all left by then.
    async fn take_room(&self, budget: &ByteBudget, id: &PageId) -> Result<OwnedSemaphorePermit, Refusal> {
        let permit =
            budget.take(id.bytes, Wait::until(Instant::now() + WAIT_MAX).or_stalled_for(QUEUE_TIMEOUT)).await?;
        if self.loads.is_awaited(id) { Ok(permit) } else { Err(refusals::not_ready("the read was abandoned", 0)) }
    }
}

fn failed_part(error: OriginCallError) -> Result<v1::OriginPagePart, Status> {
    respond(Err(error), |failure| v1::OriginPagePart { failure, ..Default::default() }).map(Response::into_inner)
}

/// `permits` are dropped once the bytes are sent.
fn into_stream(delivery: Delivery, permits: impl Send + 'static, queued: QueuedRead) -> PageStream {
    let Delivery { page_crc: crc, range_crc, bytes, skipped, staged } = delivery;
    let (chunk, rest) = chunks::split(bytes, permits, queued, chunks::STALL_MAX);
    let rest = rest.map_ok(|chunk| v1::OriginPagePart { chunk, ..Default::default() });
    let first = v1::OriginPagePart { failure: None, crc, chunk, range_crc, staged, queued: false, skipped };
    stream::iter([Ok(first)]).chain(rest).boxed()
}
