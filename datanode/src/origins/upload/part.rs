//! Streams one part to an origin, page by page, on the background threads.
//!
//! To *stage* a part is to upload it without completing the object. The origin returns a *receipt*, which the
//! completion names. If a client has put the object in parts of its own, the pages do not line up with the parts of
//! this upload, and the request names a *slice* of each page.
//!
//! A part has one verified page in memory at a time. It hands every step that needs a lock of the journal or of the
//! cluster view to the node's main runtime.

use super::{page_crcs::PageCrcs, rate_limiter::RateLimiter, throttle::Throttle};
use crate::{
    cluster::meta_client::Channels,
    copies::reads::{PageReader, Requester},
    durable::{
        fetch,
        fetch::{FetchError, Incoming},
    },
    journal,
    journal::{Journal, Located},
    membership::sync::ClusterSync,
    origins::metrics,
};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use quarry_origin::{Origin, OriginError, Part, Upload};
use quarry_proto::{convert::required, refusal::Refusal, v1};
use quarry_trust::Trust;
use quarry_wire::{
    ids::{NamespaceId, NodeId},
    object::{Checksum, PAGE_PAYLOAD_BYTES, PART_PAGES_START},
    page::Page,
};
use std::{
    io, mem,
    ops::Range,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
    vec,
};
use tokio::{
    runtime::Handle,
    time::{Instant, sleep_until, timeout_at},
};

/// How long one holder may take to supply a page. S3 closes a connection after 20 idle seconds.
const HOLDER_TIMEOUT: Duration = Duration::from_secs(8);
/// The last holder gets more time, because the part fails without it.
const LAST_HOLDER_TIMEOUT: Duration = Duration::from_secs(40);

/// Why a part was not staged.
#[derive(Clone, Debug)]
pub(crate) enum PartError {
    Origin(OriginError),
    /// No holder supplied the page with this index in the part.
    PageUnavailable(u32),
}

/// The copies of one page of a part.
#[derive(Clone)]
pub(crate) struct Copies {
    /// The bytes of the page that belong to the part, unless all do.
    slice: Option<Range<usize>>,
    /// This node comes first.
    holders: Vec<(NodeId, Page)>,
    /// Where this node's journal has its copy, if it has one.
    located: Option<Located>,
}

/// A validated part whose pages all have a holder.
pub(crate) struct PartPlan {
    pub(crate) upload: Upload,
    pub(crate) number: u32,
    /// Set if the origin has the part, so that only the CRCs of its pages are wanted.
    pub(crate) receipt: Option<String>,
    pages: Vec<Copies>,
    /// Whether `pages` differ from the pages in the origin.
    is_sliced: bool,
}

impl PartPlan {
    pub(crate) fn bytes(&self) -> u64 {
        let range = self.upload.layout.bytes_of(self.upload.layout.part(self.number));
        range.end - range.start
    }
}

/// What limits the rate of a part: its namespace's rate if there is one, and else the node's throttle.
pub(crate) struct Pace {
    pub(crate) namespace: Arc<Mutex<RateLimiter>>,
    pub(crate) node: Arc<Throttle>,
}

/// How far a part has come.
#[derive(Default)]
pub(crate) struct Progress {
    sent_bytes: AtomicU64,
    unavailable: OnceLock<u32>,
}

impl Progress {
    pub(crate) fn sent_bytes(&self) -> u64 {
        self.sent_bytes.load(Ordering::Relaxed)
    }
}

/// Supplies pages from this node's journal and from other holders.
pub(crate) struct PageSources {
    node: NodeId,
    journal: Journal,
    reader: Arc<PageReader>,
    cluster: Arc<ClusterSync>,
    /// The background threads drive these connections, so nothing else may use them.
    peers: Channels,
    main: Handle,
}

impl PageSources {
    /// Must be called on the node's main runtime.
    pub(crate) fn new(
        node: NodeId,
        journal: Journal,
        reader: Arc<PageReader>,
        cluster: Arc<ClusterSync>,
        trust: Trust,
    ) -> Self {
        // Client channels send no keepalive pings, whose short timeout a busy upload thread could miss.
        let peers = Channels::for_client(trust, HOLDER_TIMEOUT);
        Self { node, journal, reader, cluster, peers, main: Handle::current() }
    }

    /// Checks that `sources` are the pages of this part, and finds this node's copies. The outer error means
    /// a malformed request, the inner one a page without a holder.
    pub(crate) fn plan(
        &self,
        (namespace, upload): (NamespaceId, Upload),
        number: u32,
        sources: Vec<v1::stage_part_request::Source>,
    ) -> Result<Result<PartPlan, PartError>, Refusal> {
        let layout = upload.layout;
        let numbers = upload.layout.part(number);
        if number >= layout.parts() {
            return Err(Refusal::malformed("number", format_args!("below {}", layout.parts()), number));
        }
        let is_sliced = sources.iter().any(|source| source.slice.is_some());
        if is_sliced {
            check_slices(&sources, layout.bytes_of(numbers.clone()))?;
        } else if sources.len() != numbers.len() {
            return Err(Refusal::malformed("pages", numbers.len(), sources.len()));
        }
        let mut pages = Vec::new();
        for (index, source) in (0..).zip(sources) {
            let page_number = source.slice.map_or(numbers.start + index, |slice| slice.page);
            let parse = |held: v1::HeldPage| Ok((NodeId(held.node), required("page", held.page)?.try_into()?));
            let mut holders = source.holders.into_iter().map(parse).collect::<Result<Vec<(_, Page)>, Refusal>>()?;
            holders.sort_by_key(|(node, _)| *node != self.node);
            let Some((node, first)) = holders.first() else {
                return Ok(Err(PartError::PageUnavailable(index)));
            };
            let key = upload.key.page(upload.version, page_number).to_key();
            let range = layout.page(page_number);
            let wanted = source.slice.map_or(0..range.end - range.start, |slice| slice.start..slice.end);
            // A whole page must have exactly the expected length. A sliced one must reach the end of the slice.
            let lengths = wanted.end..=if is_sliced { PAGE_PAYLOAD_BYTES } else { wanted.end };
            let fits = |page: &Page| {
                (page.name.namespace, &page.name.key, page.content) == (namespace, &key, first.content)
                    && lengths.contains(&page.content.payload_bytes)
            };
            if let Some((_, other)) = holders.iter().find(|(_, page)| !fits(page)) {
                return Err(Refusal::malformed("pages", format_args!("page {page_number} of the object"), &other.name));
            }
            let offset = |at: u64| usize::try_from(at).expect("a page fits in memory");
            let slice = if wanted != (0..first.content.payload_bytes) {
                Some(offset(wanted.start)..offset(wanted.end))
            } else {
                None
            };
            let located = if *node == self.node { self.journal.locate(first) } else { None };
            pages.push(Copies { slice, holders, located });
        }
        Ok(Ok(PartPlan { upload, number, receipt: None, pages, is_sliced }))
    }

    /// Stages a part, unless the origin has it.
    pub(crate) async fn stage(
        self: Arc<Self>,
        origin: Arc<dyn Origin>,
        plan: PartPlan,
        pace: Pace,
        progress: Arc<Progress>,
    ) -> Result<v1::StagedPart, PartError> {
        let sent = Arc::<Mutex<PageCrcs>>::default();
        let receipt = if let Some(receipt) = plan.receipt.clone() {
            receipt
        } else {
            let crc = self.checksum(&plan.pages).await?;
            let pages = (0..).zip(plan.pages.clone()).collect::<Vec<_>>().into_iter();
            let sources = Arc::clone(&self);
            let body = Body { sources, pages, page: Bytes::new(), pace, progress: Arc::clone(&progress) };
            let body = stream::try_unfold(body, |mut body| async { Ok(body.next().await?.map(|chunk| (chunk, body))) });
            let crcs = if plan.is_sliced { Some(Arc::clone(&sent)) } else { None };
            let body = body.inspect_ok(move |chunk| crcs.iter().for_each(|crcs| crcs.lock().add(chunk)));
            let part = Part { number: plan.number, crc: crc.0, body: body.fuse().boxed() };
            origin.stage(&plan.upload, part).await.map_err(|error| match progress.unavailable.get() {
                Some(index) => PartError::PageUnavailable(*index),
                None => PartError::Origin(error),
            })?
        };
        let sent = mem::take(&mut *sent.lock()).finish(plan.bytes());
        let page_crcs = match sent {
            Some(crcs) => crcs,
            None if plan.is_sliced => self.read_crcs(&plan, &progress).await?,
            // The leader knows them.
            None => Vec::new(),
        };
        Ok(v1::StagedPart { number: plan.number, receipt, page_crcs })
    }

    /// Reads a part that the origin has already, for the CRCs of its pages there.
    async fn read_crcs(&self, plan: &PartPlan, progress: &Progress) -> Result<Vec<u32>, PartError> {
        let mut crcs = PageCrcs::default();
        for (index, copies) in (0..).zip(&plan.pages) {
            let bytes = self.load(copies.clone()).await.ok_or(PartError::PageUnavailable(index))?;
            progress.sent_bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
            crcs.add(&bytes);
        }
        Ok(crcs.finish(plan.bytes()).expect("the slices were checked"))
    }

    /// Reads the only part of a small object at the pace of an upload. `None` unless the holders supply its bytes.
    pub(super) async fn collect(self: Arc<Self>, plan: PartPlan, pace: Pace) -> Option<Bytes> {
        let pages = (0..).zip(plan.pages).collect::<Vec<_>>().into_iter();
        let mut body = Body { sources: self, pages, page: Bytes::new(), pace, progress: Arc::default() };
        let mut bytes = Vec::new();
        while let Some(chunk) = body.next().await.ok()? {
            bytes.extend_from_slice(&chunk);
        }
        if journal::checksum(&bytes) == plan.upload.checksum.0 { Some(bytes.into()) } else { None }
    }

    /// The checksum of a part, which the origin needs first. The pages that it shares with other parts are read for it.
    async fn checksum(&self, pages: &[Copies]) -> Result<Checksum, PartError> {
        let mut sum = Checksum::default();
        for (index, copies) in (0..).zip(pages) {
            let content = copies.holders[0].1.content;
            sum = if copies.slice.is_some() {
                let bytes = self.load(copies.clone()).await.ok_or(PartError::PageUnavailable(index))?;
                sum.append(journal::checksum(&bytes), bytes.len() as u64)
            } else {
                sum.append(content.payload_crc, content.payload_bytes)
            };
        }
        Ok(sum)
    }

    /// Returns the bytes of a page that belong to the part.
    async fn load(&self, mut copies: Copies) -> Option<Bytes> {
        let slice = copies.slice.take();
        let page = self.load_page(copies).await?;
        Some(slice.map_or_else(|| page.clone(), |slice| page.slice(slice)))
    }

    /// Returns the page from the first holder that has it intact.
    async fn load_page(&self, copies: Copies) -> Option<Bytes> {
        if let Some(located) = copies.located
            && let Some(bytes) = located.read().await
        {
            return Some(bytes);
        }
        let mut holders = copies.holders.into_iter().peekable();
        while let Some((node, page)) = holders.next() {
            let deadline = Instant::now() + holders.peek().map_or(LAST_HOLDER_TIMEOUT, |_| HOLDER_TIMEOUT);
            let copy = async {
                if node == self.node {
                    self.read(&page, deadline).await
                } else {
                    self.fetch(node, &page, deadline).await
                }
            };
            match timeout_at(deadline, copy).await.unwrap_or(Err(FetchError::DeadlineExceeded)) {
                Ok(bytes) => return Some(bytes),
                Err(error) => {
                    // Logging may take a lock that foreground calls need.
                    let log = async move { tracing::debug!(%node, page = %page.name, %error, "page not supplied") };
                    self.main.spawn(log);
                }
            }
        }
        None
    }

    /// Reads this node's copy on the main runtime. Unlike [`Located::read`], it finds a page that cleaning has moved,
    /// and reports one that is damaged or missing.
    async fn read(&self, page: &Page, deadline: Instant) -> Result<Bytes, FetchError> {
        let reader = Arc::clone(&self.reader);
        let page = page.clone();
        let read = self.main.spawn(async move {
            let payload = reader.read(&page.name, Requester::Cluster, deadline).await?.ok_or(FetchError::Missing)?;
            if payload.content != page.content {
                return Err(FetchError::OtherPage);
            }
            // Copy here: dropping the journal's buffer takes a lock, which a background thread must not do.
            Ok(Bytes::copy_from_slice(&payload.bytes))
        });
        read.await?
    }

    async fn fetch(&self, node: NodeId, page: &Page, deadline: Instant) -> Result<Bytes, FetchError> {
        let cluster = Arc::clone(&self.cluster);
        let address = self.main.spawn(async move { fetch::address(&cluster, node, deadline).await }).await??;
        let incoming = Incoming::request(&self.peers, node, &address, page, deadline).await?;
        let cluster = Arc::clone(&self.cluster);
        let attestation = incoming.attestation()?;
        let bytes = page.content.payload_bytes;
        let verify = async move {
            let verified = attestation.verify(&cluster, deadline).await;
            if verified.is_ok() {
                metrics::fetched(bytes);
            }
            verified
        };
        self.main.spawn(verify).await??;
        let mut payload = vec![0; usize::try_from(bytes).expect("a page fits in memory")];
        incoming.receive(&mut payload).await?;
        if journal::checksum(&payload) == page.content.payload_crc {
            Ok(payload.into())
        } else {
            Err(FetchError::OtherPage)
        }
    }
}

/// Checks that every source names bytes of a multipart object's page, and that together they have the length of `part`.
fn check_slices(sources: &[v1::stage_part_request::Source], part: Range<u64>) -> Result<(), Refusal> {
    let length = |source: &v1::stage_part_request::Source| {
        let slice = source.slice.filter(|it| it.page >= PART_PAGES_START && it.end <= PAGE_PAYLOAD_BYTES)?;
        slice.end.checked_sub(slice.start).filter(|length| *length > 0)
    };
    let expected = part.end - part.start;
    if sources.iter().map(length).sum::<Option<u64>>() == Some(expected) {
        return Ok(());
    }
    Err(Refusal::malformed("pages", format_args!("slices of {expected} bytes together"), "others"))
}

/// The state of a part's stream.
struct Body {
    sources: Arc<PageSources>,
    /// The pages after the current one, with their indexes.
    pages: vec::IntoIter<(u32, Copies)>,
    /// The rest of the current page.
    page: Bytes,
    pace: Pace,
    progress: Arc<Progress>,
}

impl Body {
    async fn next(&mut self) -> io::Result<Option<Bytes>> {
        if self.page.is_empty() {
            // Free the previous page before loading the next: an empty `Bytes` may still own its allocation.
            self.page = Bytes::new();
            let Some((index, copies)) = self.pages.next() else { return Ok(None) };
            let Some(page) = self.sources.load(copies).await else {
                self.progress.unavailable.get_or_init(|| index);
                return Err(io::Error::other("no holder supplied a page of the part"));
            };
            self.page = page;
        }
        let now = Instant::now();
        let (bytes, due) = {
            let mut limiter = self.pace.namespace.lock();
            let bytes = limiter.chunk_bytes().min(self.page.len());
            (bytes, if limiter.has_rate() { limiter.admit(now, bytes) } else { self.pace.node.admit(now, bytes) })
        };
        if due > now {
            sleep_until(due).await;
        }
        self.progress.sent_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        // A copy, because a slice in the connection's buffer would keep this page in memory beside the next.
        Ok(Some(Bytes::copy_from_slice(&self.page.split_to(bytes))))
    }
}
