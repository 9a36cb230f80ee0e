//! Lends Python's memory to the client, and takes it back from a cancelled call.
//!
//! Transfers use Python's buffers in place: a put reads a *source*, and a get writes a *target*. A transfer can outlive
//! its cancelled future, so `Loans` tracks the buffers of one call until the client has let go of them.
//!
//! A `Region` here is memory that the application has registered, and to *pin* it is to lock it for an RDMA card.

use crate::{failure::Exception, memory::Exported};
use bytes::Bytes;
use parking_lot::Mutex;
use pyo3::Python;
use quarry_client::{Buffer, Buffers, Client, FabricError};
use quarry_fabric::Pool;
use std::{
    ops::Range,
    sync::{Arc, Weak},
    thread,
    time::{Duration, Instant},
};
use tokio::sync::OnceCell;

/// How long the reads of a cancelled call may take before they are aborted, which makes the client's other reads retry.
const READ_GRACE: Duration = Duration::from_millis(20);
/// How long an aborted task may take to finish copying a value.
const COPY_GRACE: Duration = Duration::from_secs(1);

/// Memory that is registered once instead of for each transfer.
#[derive(Default)]
pub(crate) struct Registry(Mutex<Vec<Region>>);

struct Region {
    addresses: Range<usize>,
    pool: Arc<Pool>,
    /// Set by the first use, because an engine may add memory before its client has connected.
    registration: Option<Buffers>,
    /// Set once [`Registry::try_pin_once`] has tried, whatever the outcome.
    tried: Arc<OnceCell<()>>,
}

impl Region {
    fn contains(&self, addresses: &Range<usize>) -> bool {
        self.addresses.start <= addresses.start && addresses.end <= self.addresses.end
    }

    fn register(&mut self, client: &Client) {
        self.registration.get_or_insert_with(|| client.register(Arc::clone(&self.pool)));
    }
}

impl Registry {
    pub(crate) fn add(&self, py: Python<'_>, memory: Exported) {
        let shared = memory.shared_pool(py);
        let mut regions = self.0.lock();
        if !regions.iter().any(|region| region.contains(&memory.addresses())) {
            regions.extend(shared.or_else(|| memory.into_pool()).map(|pool| {
                let start = pool.as_ptr().addr();
                Region { addresses: start..start + pool.capacity(), pool, registration: None, tried: Arc::default() }
            }));
        }
    }

    pub(crate) fn clear(&self) {
        self.0.lock().clear();
    }

    /// Lets the puts of `client` send from all regions.
    fn register(&self, client: &Client) {
        self.0.lock().iter_mut().for_each(|region| region.register(client));
    }

    /// Registers all regions, and pins them on the cards that `client` uses.
    pub(crate) async fn pin(&self, client: &Client) -> Result<(), FabricError> {
        self.register(client);
        let registered: Vec<Buffers> = self.0.lock().iter().filter_map(|region| region.registration.clone()).collect();
        for buffers in registered {
            buffers.pin().await?;
        }
        Ok(())
    }

    /// Like [`Self::pin`], but logs a failure and does not try again: the transfers then pin.
    pub(crate) async fn try_pin_once(&self, client: &Client) {
        self.register(client);
        let untried = |region: &Region| {
            if region.tried.initialized() {
                return None;
            }
            Some((region.registration.clone()?, Arc::clone(&region.tried)))
        };
        let regions: Vec<_> = self.0.lock().iter().filter_map(untried).collect();
        for (buffers, tried) in regions {
            tried.get_or_init(|| pin_or_warn(&buffers)).await;
        }
    }

    /// The pool that contains `addresses`, and their offset in it.
    fn find(&self, client: &Client, addresses: &Range<usize>) -> Option<(Arc<Pool>, usize)> {
        let mut regions = self.0.lock();
        let region = regions.iter_mut().find(|region| region.contains(addresses))?;
        region.register(client);
        Some((Arc::clone(&region.pool), addresses.start - region.addresses.start))
    }
}

async fn pin_or_warn(buffers: &Buffers) {
    if let Err(error) = buffers.pin().await {
        tracing::warn!(
            pool_mib = buffers.capacity().div_ceil(1 << 20),
            %error,
            "the engine's pool could not be registered with the RDMA NIC, so loads and stores may be slow or miss: \
             allow locked memory for the whole pool on each NIC (ulimit -l, LimitMEMLOCK), or make the pool smaller"
        );
    }
}

/// The memory that one call has lent. Clones share the list, which keeps no memory alive.
#[derive(Clone, Default)]
pub(crate) struct Loans(Arc<Mutex<Lent>>);

#[derive(Default)]
struct Lent {
    /// Counts the live [`Source`]s, each of which holds a clone.
    sources: Arc<()>,
    targets: Vec<LentRange>,
    reader: Option<Client>,
}

/// The bytes of a pool that a read of this call may write to.
struct LentRange {
    pool: Weak<Pool>,
    range: Range<usize>,
}

struct Source {
    memory: Exported,
    _loan: Arc<()>,
}

impl AsRef<[u8]> for Source {
    fn as_ref(&self) -> &[u8] {
        self.memory.as_ref()
    }
}

impl Loans {
    /// Lends `memory` to a put.
    pub(crate) fn source(&self, memory: Exported) -> Bytes {
        Bytes::from_owner(Source { memory, _loan: Arc::clone(&self.0.lock().sources) })
    }

    /// Lends `memory` to a get.
    pub(crate) fn target(&self, client: &Client, registry: &Registry, memory: Exported) -> Result<Buffer, Exception> {
        let length = memory.len();
        // A buffer outside the registered memory becomes a pool of its own.
        let found = registry.find(client, &memory.addresses()).or_else(|| Some((memory.into_pool()?, 0)));
        let (pool, start) = found.ok_or_else(|| Exception::invalid("the buffer is empty"))?;
        let range = start..start + length;
        let span =
            pool.take_range(range.clone()).ok_or_else(|| Exception::invalid("another read is using the buffer"))?;
        let mut lent = self.0.lock();
        lent.targets.push(LentRange { pool: Arc::downgrade(&pool), range });
        lent.reader.get_or_insert_with(|| client.clone());
        Ok(span.into())
    }

    /// Blocks until the client no longer accesses the memory. The call's future must have been dropped.
    pub(crate) fn reclaim(&self) {
        let lent = self.0.lock();
        poll_for(COPY_GRACE, || Arc::strong_count(&lent.sources) == 1);
        // A read owns its range of the pool, so the range can be taken again only after the read has ended.
        let is_free = |LentRange { pool, range }: &LentRange| {
            pool.upgrade().is_none_or(|pool| pool.take_range(range.clone()).is_some())
        };
        if let Some(client) = &lent.reader
            && !poll_for(READ_GRACE, || lent.targets.iter().all(is_free))
        {
            client.abort_reads();
        }
    }
}

/// Refuses overlapping targets: one read would overwrite bytes that another has verified.
pub(crate) fn check_disjoint<'a>(targets: impl IntoIterator<Item = &'a Exported>) -> Result<(), Exception> {
    let mut ranges: Vec<_> = targets.into_iter().map(Exported::addresses).filter(|it| !it.is_empty()).collect();
    ranges.sort_unstable_by_key(|range| range.start);
    if ranges.windows(2).any(|pair| pair[1].start < pair[0].end) {
        return Err(Exception::invalid("the buffers of one call must not overlap"));
    }
    Ok(())
}

#[expect(clippy::disallowed_methods, reason = "it runs on a Python thread, also while the runtime is busy")]
fn poll_for(timeout: Duration, is_done: impl Fn() -> bool) -> bool {
    let deadline = Instant::now() + timeout;
    while !is_done() {
        if Instant::now() >= deadline {
            return false;
        }
        thread::sleep(Duration::from_micros(200));
    }
    true
}
