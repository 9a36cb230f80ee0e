//! What all object handles of one client share. The budgets bound its memory however many transfers run.

use crate::{
    error::PutError,
    limits::{TimeLimit, page_buffers::PageBuffers, queues::Queues},
    stats::Counters,
};
use parking_lot::Mutex;
use quarry_wire::{
    ids::{NamespaceId, NodeId},
    object::ObjectPolicy,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, timeout_at},
};

/// Maximum bytes of pages in flight. They also take at most half of the write window.
const PUT_BYTES_MAX: usize = 64 << 20;
/// Pages that all streams together may read ahead, beyond those that each stream always gets.
const READ_AHEAD_PAGES: usize = 12;

#[derive(Debug)]
pub(crate) struct Resources {
    /// One permit per byte of a page in flight.
    put_bytes: Arc<Semaphore>,
    /// Counts stored pages, so that a put that waits for permits can tell progress from a stall.
    stored_pages: AtomicU64,
    pub(crate) page_buffers: PageBuffers,
    read_ahead: Arc<Semaphore>,
    /// The queues of the namespaces that have a handle.
    queues: Mutex<BTreeMap<NamespaceId, Weak<Queues>>>,
    /// The policy of each durable namespace.
    pub(crate) policies: Mutex<BTreeMap<NamespaceId, CachedPolicy>>,
    /// The namespaces that have the option overwrite.
    pub(crate) overwriting: Mutex<BTreeSet<NamespaceId>>,
    /// When each data node last failed to answer a call about an origin.
    pub(crate) silent_nodes: Mutex<BTreeMap<NodeId, Instant>>,
}

/// A namespace's policy, as it was last fetched from the directory.
#[derive(Debug)]
pub(crate) struct CachedPolicy {
    /// The namespace's revision in the view before the fetch. A later revision needs another fetch.
    pub(crate) revision: u64,
    /// `None` for a namespace of values.
    pub(crate) policy: Option<ObjectPolicy>,
}

impl Resources {
    pub(crate) fn new(window_bytes: usize) -> Self {
        Self {
            put_bytes: Arc::new(Semaphore::new(PUT_BYTES_MAX.min(window_bytes / 2))),
            stored_pages: AtomicU64::new(0),
            page_buffers: PageBuffers::default(),
            read_ahead: Arc::new(Semaphore::new(READ_AHEAD_PAGES)),
            queues: Mutex::default(),
            policies: Mutex::default(),
            overwriting: Mutex::default(),
            silent_nodes: Mutex::default(),
        }
    }

    /// The queues that all handles of `namespace` share.
    pub(crate) fn queues(&self, namespace: NamespaceId, attempt_timeout: Duration) -> Arc<Queues> {
        let mut all = self.queues.lock();
        all.get(&namespace).and_then(Weak::upgrade).unwrap_or_else(|| {
            let queues = Arc::new(Queues::new(attempt_timeout));
            all.retain(|_, it| it.strong_count() > 0);
            all.insert(namespace, Arc::downgrade(&queues));
            queues
        })
    }

    /// Waits in FIFO order until a page of `bytes` may be in flight. Times out only if no page is stored, no
    /// write completes and no queue advances meanwhile.
    pub(crate) async fn admit_page(
        &self,
        bytes: u32,
        limit: TimeLimit,
        counters: &Counters,
    ) -> Result<OwnedSemaphorePermit, PutError> {
        let mut permit = pin!(Arc::clone(&self.put_bytes).acquire_many_owned(bytes));
        let progress = || {
            (
                self.stored_pages.load(Ordering::Relaxed),
                counters.written_bytes.read(),
                counters.queue_advances.load(Ordering::Relaxed),
            )
        };
        loop {
            let before = progress();
            if let Ok(permit) = timeout_at(limit.step(), &mut permit).await {
                return Ok(permit.expect("the semaphore is never closed"));
            }
            if progress() == before {
                return Err(PutError::Deadline { last: "waiting for earlier pages to be stored".to_owned() });
            }
        }
    }

    pub(crate) fn record_stored_page(&self) {
        self.stored_pages.fetch_add(1, Ordering::Relaxed);
    }

    /// A permit to read one more page ahead, if one is free. Waiting could last forever: an idle stream keeps its own.
    pub(crate) fn try_read_ahead(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.read_ahead).try_acquire_owned().ok()
    }
}
