//! Knows the CRC that a page from an origin must have.
//!
//! For an object of several pages, the node asks the origin which version an ETag is, so it also verifies for clients of
//! 0.5.0. The CRC of a single page comes with the request. Every client compares that one itself too.
//!
//! An object of an earlier release has no page checksums. The node that is asked for its first page *scans* it in the
//! background, and stores the result for all nodes.

use super::{
    REQUEST_TIMEOUT,
    flights::Flights,
    lru::Lru,
    page_cache::PageId,
    scan::{Queues, scan},
};
use crate::origins::{
    failure::{OriginCallError, send},
    metrics::Operation,
    namespaces::{Namespace, Scope},
};
use parking_lot::Mutex;
use quarry_origin::{ChecksumFile, FailureKind, OriginError, PageChecksums, Stored};
use quarry_wire::object::{ObjectKey, PAGE_PAYLOAD_BYTES};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

const BYTES_MAX: u64 = 16 << 20;
/// Covers the longest key and the index.
const ENTRY_BYTES: u64 = 1 << 10;
/// After this long, the node looks again for the result of another node's scan.
const MISSING_FOR: Duration = Duration::from_secs(2);
/// How long the read of a cached page waits for that.
const RECHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// An object under one ETag.
type Revision = (Scope, ObjectKey, String);

/// What a caller says about the object, which saves requests to the origin.
#[derive(Clone, Copy)]
pub(super) struct Stated {
    /// Whether another program has written it.
    pub(super) is_foreign: bool,
    /// The CRC of its only page.
    pub(super) page_crc: Option<u32>,
}

#[derive(Clone)]
enum Known {
    /// Quarry did not upload it, or it has one page.
    NoChecksums,
    Checksums(Arc<PageChecksums>),
    Missing {
        object: Arc<Stored>,
        at: Instant,
    },
    Scanning,
    /// A scan has found another checksum, but cannot tell the page.
    Damaged,
}

/// The page checksums of the objects that were read last.
#[derive(Default)]
pub(super) struct Verifier {
    known: Mutex<Lru<Revision, Known>>,
    lookups: Flights<Revision, Known>,
    scans: Queues,
}

impl Verifier {
    /// Fails if a scan has found the page's object damaged. The page may have been cached before that.
    pub(super) async fn check_object(
        self: &Arc<Self>,
        namespace: &Arc<Namespace>,
        page: &PageId,
    ) -> Result<(), OriginError> {
        let id = revision(page);
        let mut known = self.known.lock().get(&id).cloned();
        if let Some(Known::Missing { object, at }) = &known
            && at.elapsed() >= MISSING_FOR
        {
            // During an outage, the other readers do not wait.
            self.record(id.clone(), Known::Missing { object: Arc::clone(object), at: Instant::now() });
            known = self.join_lookup(namespace, &id, RECHECK_TIMEOUT).await.ok();
            // An earlier scan may have failed, and the first page is cached by now.
            if let Some(Known::Missing { object, .. }) = &known {
                self.scan_if_first(namespace, page, object);
            }
        }
        if matches!(known, Some(Known::Damaged)) { Err(damaged_somewhere()) } else { Ok(()) }
    }

    /// The CRC that the upload has recorded for `page`, if any.
    pub(super) async fn expected(
        self: &Arc<Self>,
        namespace: &Arc<Namespace>,
        page: &PageId,
        stated: Stated,
    ) -> Result<Option<u32>, OriginCallError> {
        if stated.is_foreign || stated.page_crc.is_some() || page.offset == 0 && page.bytes < PAGE_PAYLOAD_BYTES {
            return Ok(stated.page_crc);
        }
        let id = revision(page);
        let cached = self.known.lock().get(&id).cloned();
        let known =
            if let Some(known) = cached { known } else { self.join_lookup(namespace, &id, REQUEST_TIMEOUT).await? };
        match known {
            Known::Checksums(checksums) => return Ok(checksums.of(page.offset..page.offset + page.bytes)),
            Known::Missing { object, .. } => self.scan_if_first(namespace, page, &object),
            Known::Damaged => return Err(damaged_somewhere().into()),
            Known::NoChecksums | Known::Scanning => {}
        }
        Ok(None)
    }

    async fn join_lookup(
        self: &Arc<Self>,
        namespace: &Arc<Namespace>,
        id: &Revision,
        timeout: Duration,
    ) -> Result<Known, OriginCallError> {
        let look_up = Arc::clone(self).look_up(Arc::clone(namespace), id.clone());
        self.lookups.join(id.clone(), |running| running == id, look_up, Instant::now() + timeout).await.0
    }

    async fn look_up(self: Arc<Self>, namespace: Arc<Namespace>, id: Revision) -> Result<Known, OriginCallError> {
        let (_, key, etag) = &id;
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        let origin = namespace.client.get(deadline).await?;
        let head = send(Operation::Head, deadline, origin.head(key)).await?;
        let Some(object) = head.object.filter(|object| object.etag == *etag) else {
            return Err(OriginError { kind: FailureKind::Changed, why: format!("{key} has changed or is gone") }.into());
        };
        let known = if object.uploaded_as.is_none() || object.length <= PAGE_PAYLOAD_BYTES {
            Known::NoChecksums
        } else {
            match send(Operation::Checksums, deadline, PageChecksums::load(&**origin, key, &object)).await {
                Ok(ChecksumFile::Valid(checksums)) => Known::Checksums(Arc::new(checksums)),
                Ok(ChecksumFile::ReportsDamage) => Known::Damaged,
                Err(error) if error.kind == FailureKind::Unavailable => return Err(error.into()),
                // Without the right to list, S3 denies the read of a missing file.
                Ok(ChecksumFile::Missing) | Err(_) => Known::Missing { object: Arc::new(object), at: Instant::now() },
            }
        };
        self.record(id, known.clone());
        Ok(known)
    }

    fn record(&self, id: Revision, known: Known) {
        let bytes = match &known {
            Known::Checksums(checksums) => checksums.bytes(),
            Known::Missing { object, .. } => object.metadata.bytes() as u64,
            Known::NoChecksums | Known::Scanning | Known::Damaged => 0,
        };
        let mut all = self.known.lock();
        let bytes = ENTRY_BYTES + id.2.len() as u64 + bytes;
        all.insert(id, known, bytes);
        all.shrink_to(BYTES_MAX);
    }

    /// Starts a scan if `page` is the first of `object`. All clients ask the same node for that page.
    fn scan_if_first(self: &Arc<Self>, namespace: &Arc<Namespace>, page: &PageId, object: &Arc<Stored>) {
        if page.offset > 0 || !namespace.uploads() {
            return;
        }
        let (id, object) = (revision(page), Arc::clone(object));
        let Some(queue) = self.scans.join(page.scope) else { return };
        self.record(id.clone(), Known::Scanning);
        let (verifier, namespace) = (Arc::clone(self), Arc::downgrade(namespace));
        tokio::spawn(async move {
            let _turn = queue.acquire().await;
            match scan(&namespace, &id.1, &object).await {
                Ok(Some(checksums)) => verifier.record(id, Known::Checksums(Arc::new(checksums))),
                Ok(None) => {
                    tracing::warn!(namespace = %id.0.1, key = %id.1, "object is damaged in the origin");
                    verifier.record(id, Known::Damaged);
                }
                Err(_) => verifier.record(id, Known::Missing { object, at: Instant::now() }),
            }
        });
    }
}

/// Fails unless `found` is the `expected` CRC of `page`.
pub(super) fn check_page(page: &PageId, expected: Option<u32>, found: u32) -> Result<(), OriginError> {
    let Some(expected) = expected.filter(|expected| *expected != found) else { return Ok(()) };
    let PageId { scope, key, offset, bytes, .. } = page;
    tracing::warn!(namespace = %scope.1, %key, offset, bytes, "object is damaged in the origin");
    Err(damaged(format!(
        "its {bytes} bytes from offset {offset} have the checksum {found:08x} in the origin, not {expected:08x}"
    )))
}

fn damaged_somewhere() -> OriginError {
    let why = "its bytes in the origin do not match the checksum of its upload; restore it as a new file, or delete it";
    damaged(why.to_owned())
}

const fn damaged(why: String) -> OriginError {
    OriginError { kind: FailureKind::Damaged, why }
}

fn revision(page: &PageId) -> Revision {
    (page.scope, page.key.clone(), page.etag.clone())
}
