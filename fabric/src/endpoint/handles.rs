//! `Endpoint` and `Peer`, through which clients and data nodes register memory and start operations. Both refer to a
//! `Core`, the endpoint's state, which `post`, `progress` and the poller thread also use.
//!
//! Calls hold `Core::gate` for reading and `close` takes it for writing, so no call overlaps or follows the close.

use super::{operation::Pending, poller::Poller, sockets::SocketOptions};
use crate::{
    Access, Activity, FabricAddress, FabricError, LocalSpan, Memory, OperationError, Pieces, Pool, PoolRegistration,
    Provider, Registration, RemoteSpan, SharedDomains, Wait,
    backend::{
        Domain, RawEndpoint,
        raw::{BindAddress, Direction},
    },
    local_path::windows::Windows,
    metrics::Meters,
};
use parking_lot::{Mutex, RwLock};
use std::{
    collections::HashMap,
    fmt,
    net::IpAddr,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::{Notify, Semaphore},
    time::Instant,
};

/// Maximum operations in flight per endpoint.
const DEPTH_MAX: usize = 192;
/// Maximum operations in flight per peer, so that an unresponsive peer cannot starve the others.
const PEER_DEPTH_MAX: usize = 64;

/// Size and key of the registration that receives the read-back after a write.
const ECHO_BYTES: usize = 1;
const ECHO_KEY: u64 = 0;

// One unresponsive peer must leave capacity for at least two others.
const _: () = assert!(PEER_DEPTH_MAX * 3 <= DEPTH_MAX);

/// The configuration of an endpoint.
#[derive(Debug, Clone)]
pub struct EndpointConfig {
    /// Checked provider, see [`Provider::detect`].
    pub provider: Provider,
    /// The local address, which peers must be able to reach.
    pub bind: IpAddr,
    /// The port, or none to let the system choose.
    pub port: Option<u16>,
    /// How long a [spinning](Wait::spinning_until) operation polls before it sleeps, plus an allowance for its size.
    /// Use zero for endpoints that serve peers.
    pub spin: Duration,
}

impl EndpointConfig {
    /// The recommended [`spin`](Self::spin) for latency-sensitive endpoints.
    pub const SPIN: Duration = Duration::from_micros(100);
}

/// A libfabric endpoint with its own domain. A poller thread drives it until it is closed.
///
/// Clones share the endpoint. Dropping the last clone closes it.
#[derive(Clone)]
pub struct Endpoint {
    owner: Arc<Owner>,
}

/// Closes the endpoint when the last clone is dropped. `Core` cannot, because the poller and peers also hold it.
struct Owner {
    core: Arc<Core>,
}

impl Drop for Owner {
    fn drop(&mut self) {
        self.core.close();
    }
}

/// State shared by the endpoint's clones, the poller and the peers.
pub(crate) struct Core {
    /// None once closed.
    pub(super) gate: RwLock<Option<RawEndpoint>>,
    pub(super) closed: AtomicBool,
    /// Whether it was closed to give up a handshake.
    pub(super) abandoned: AtomicBool,
    pub(super) domain: Arc<Domain>,
    pub(super) address: FabricAddress,
    pub(super) number: u64,
    pub(super) spin: Duration,
    /// Spinning waits since the last successful spin, including skipped ones.
    pub(super) spin_misses: AtomicU32,
    /// Whether the poller is watching the descriptor, for `Watch::OnRequest`. Locked while that changes. A task that
    /// finds it set may sleep, because it is cleared only when no operation is in flight.
    pub(super) watched: Mutex<bool>,
    /// How often the poller has served this endpoint.
    pub(super) polls: AtomicU64,
    /// Completions that the poller found by a periodic sweep rather than a wake-up.
    pub(super) found_by_sweep: AtomicU64,
    /// Set once memory is registered for peers. The poller then never clears `watched`.
    pub(super) serves: AtomicBool,
    /// Whether it spins or has had a peer. If so, its mode is `Watch::OnRequest` instead of `Watch::Always`.
    pub(super) initiates: AtomicBool,
    pub(super) poller: &'static Poller,
    pub(super) pending: Pending,
    /// Memory that peers may access until the endpoint is closed, by start address.
    pub(super) exposed: Mutex<HashMap<usize, Arc<Memory>>>,
    /// The registrations for remote access, as the local path finds them.
    pub(super) windows: Arc<Windows>,
    pub(super) depth: Arc<Semaphore>,
    /// Wakes tasks that are waiting to retry a post.
    pub(super) progressed: Notify,
    next_local_key: AtomicU64,
    /// Receives the last byte of each write, on providers that need a read-back.
    echo: Option<Arc<Registration>>,
    /// The buffer bytes that a card has yet to lock for this endpoint's first operation. Zero once one has started.
    pub(super) bytes_to_lock: AtomicU64,
    pub(super) socket_options: Option<SocketOptions>,
    pub(super) meters: Meters,
}

/// A peer of an endpoint. Removed from the address vector when no clone or operation refers to it.
#[derive(Clone)]
pub struct Peer {
    pub(super) entry: Arc<PeerEntry>,
}

pub(crate) struct PeerEntry {
    pub(super) core: Arc<Core>,
    pub(super) number: u64,
    pub(super) address: FabricAddress,
    pub(super) depth: Arc<Semaphore>,
    /// When the provider began to refuse posts to this peer. Like the handshake, it outlasts cancelled operations.
    pub(super) connecting_since: Mutex<Option<Instant>>,
}

impl Endpoint {
    /// Opens an endpoint and starts serving it.
    ///
    /// # Errors
    /// [`FabricError::AddressInUse`], [`FabricError::BindUnspecified`], [`FabricError::NoProvider`],
    /// [`FabricError::AddressNotAvailable`], [`FabricError::Library`].
    pub fn open(config: EndpointConfig) -> Result<Self, FabricError> {
        Self::open_stripe(config, 0)
    }

    /// Like [`open`](Self::open). Different threads drive the endpoints of different [stripes](Provider::stripes).
    ///
    /// # Errors
    /// As for [`open`](Self::open).
    pub fn open_stripe(config: EndpointConfig, stripe: usize) -> Result<Self, FabricError> {
        Self::open_in(config, stripe, None, Arc::default())
    }

    /// Like [`open_stripe`](Self::open_stripe). An endpoint in one of the `shared` domains must not serve peers.
    pub(crate) fn open_in(
        config: EndpointConfig,
        stripe: usize,
        shared: Option<&SharedDomains>,
        activity: Arc<Activity>,
    ) -> Result<Self, FabricError> {
        let EndpointConfig { provider, bind, port, spin } = config;
        if bind.is_unspecified() {
            return Err(FabricError::BindUnspecified { ip: bind });
        }
        let poller = Poller::shared(stripe)?;
        let source = BindAddress { ip: bind, port };
        let (raw_endpoint, domain) = RawEndpoint::open(&provider, &source, shared)?;
        let descriptor = raw_endpoint.descriptor();
        let socket_options = SocketOptions::set_on_listener(&provider, bind, descriptor);
        let echo = || {
            let memory = Memory::allocate(ECHO_BYTES)?;
            Registration::new(&domain, &memory, 0..ECHO_BYTES, Access::Local, ECHO_KEY).map(Arc::new)
        };
        let echo = if provider.reads_back() { Some(echo()?) } else { None };
        let core = Arc::new(Core {
            echo,
            socket_options,
            bytes_to_lock: AtomicU64::new(provider.endpoint_locked_bytes()),
            closed: AtomicBool::new(false),
            abandoned: AtomicBool::new(false),
            address: raw_endpoint.address()?,
            number: poller.number(),
            windows: Windows::new(),
            spin,
            spin_misses: AtomicU32::new(0),
            watched: Mutex::new(false),
            polls: AtomicU64::new(0),
            found_by_sweep: AtomicU64::new(0),
            serves: AtomicBool::new(false),
            initiates: AtomicBool::new(!spin.is_zero()),
            poller,
            pending: Pending::new(activity),
            exposed: Mutex::default(),
            // Stay below the provider's depth, so that tasks wait on the semaphore instead of retrying posts.
            depth: Arc::new(Semaphore::new((domain.transmit_depth() * 3 / 4).clamp(1, DEPTH_MAX))),
            progressed: Notify::new(),
            next_local_key: AtomicU64::new(ECHO_KEY + 1),
            meters: Meters::new(),
            gate: RwLock::new(Some(raw_endpoint)),
            domain,
        });
        let endpoint = Self { owner: Arc::new(Owner { core: Arc::clone(&core) }) };
        core.meters.opened.increment(1);
        poller.add(&core, core.number, descriptor, core.watch())?;
        // The descriptor signals events only after a call to `may_sleep`.
        core.drive();
        Ok(endpoint)
    }

    /// The address that peers connect to.
    #[must_use]
    pub fn address(&self) -> FabricAddress {
        self.core().address.clone()
    }

    /// Registers a range of memory. Pass a random `key` for remote access. `None` selects a sequential key, which suits
    /// only [`Access::Local`]. Hardware providers choose their own keys: see [`Registration::key`].
    ///
    /// # Errors
    /// [`FabricError::OutOfRange`], [`FabricError::KeyInUse`], [`FabricError::Closed`], [`FabricError::Library`].
    pub fn register(
        &self,
        memory: &Arc<Memory>,
        range: Range<usize>,
        access: Access,
        key: Option<u64>,
    ) -> Result<Registration, FabricError> {
        let core = self.core();
        let key = key.unwrap_or_else(|| core.next_local_key.fetch_add(1, Ordering::Relaxed));
        // A card takes milliseconds to register. A fence must not wait for that, so the gate is checked afterwards.
        let registration = Registration::new(&core.domain, memory, range, access, key);
        let gate = core.gate.read();
        if gate.is_none() {
            return Err(FabricError::Closed { what: "endpoint" });
        }
        let registration = registration?;
        if access != Access::Local {
            core.exposed.lock().entry(memory.start().addr()).or_insert_with(|| Arc::clone(memory));
            core.windows.insert(registration.key(), registration.window());
            core.serves.store(true, Ordering::SeqCst);
            drop(gate);
            core.ensure_watched();
        }
        Ok(registration)
    }

    /// Registers a pool for local use, with a sequential key.
    ///
    /// # Errors
    /// [`FabricError::Closed`], [`FabricError::Library`].
    pub fn register_pool(&self, pool: &Arc<Pool>) -> Result<PoolRegistration, FabricError> {
        let core = self.core();
        let key = core.next_local_key.fetch_add(1, Ordering::Relaxed);
        // As in `register`, the gate is checked afterwards.
        let registration = PoolRegistration::new(&core.domain, pool, key);
        if core.gate.read().is_none() {
            return Err(FabricError::Closed { what: "endpoint" });
        }
        registration
    }

    /// The provider's limit of local pieces per operation, at most [`PIECES_MAX`](crate::PIECES_MAX).
    #[must_use]
    pub fn pieces_max(&self) -> usize {
        self.core().domain.pieces_max()
    }

    /// Adds a peer without sending anything. The first operation connects. After a disconnect the next operation
    /// reconnects, even if another process now has the address.
    ///
    /// # Errors
    /// [`FabricError::BadAddress`], [`FabricError::Closed`], [`FabricError::Library`].
    pub fn connect(&self, peer: &FabricAddress) -> Result<Peer, FabricError> {
        let core = self.core();
        core.address.check_kind_of(peer)?;
        let gate = core.gate.read();
        let raw_endpoint = gate.as_ref().ok_or(FabricError::Closed { what: "endpoint" })?;
        let number = raw_endpoint.insert(peer)?;
        drop(gate);
        if !core.initiates.swap(true, Ordering::SeqCst) {
            core.ensure_watched();
        }
        let depth = Arc::new(Semaphore::new(PEER_DEPTH_MAX));
        let entry = PeerEntry {
            core: Arc::clone(core),
            number,
            address: peer.clone(),
            depth,
            connecting_since: Mutex::default(),
        };
        Ok(Peer { entry: Arc::new(entry) })
    }

    /// Writes one or more local pieces to a peer. `Ok` means that the bytes are visible in the target's memory.
    ///
    /// Needs a tokio runtime with its timer. Dropping the future does not cancel the write.
    ///
    /// # Errors
    /// See [`OperationError`]. [`OperationError::Deadline`] closed this endpoint.
    pub async fn write(
        &self,
        peer: &Peer,
        local: impl Into<Pieces<LocalSpan>>,
        remote: RemoteSpan,
        wait: impl Into<Wait>,
    ) -> Result<(), OperationError> {
        let wait = wait.into();
        self.core().run(Direction::Write, peer, local.into(), remote, wait).await?;
        // On a card, a completed write may not be in memory yet. Reading its last byte back flushes it.
        let Some(echo) = &self.core().echo else { return Ok(()) };
        let last = RemoteSpan { address: remote.address + remote.len - 1, key: remote.key, len: 1 };
        match self.core().run(Direction::Read, peer, LocalSpan::new(echo, 0..1)?.into(), last, wait).await {
            // `NotStarted` promises that no bytes moved, but the write has gone out.
            Err(OperationError::NotStarted) => Err(OperationError::Failed {
                errno: libc::ETIMEDOUT,
                provider_errno: 0,
                text: "the read that confirms the write did not start by its deadline".to_owned(),
            }),
            result => result,
        }
    }

    /// Reads a peer's bytes into one or more local pieces. The caller must validate the contents.
    ///
    /// Needs a tokio runtime with its timer. Dropping the future does not cancel the read.
    ///
    /// # Errors
    /// See [`OperationError`]. [`OperationError::Deadline`] closed this endpoint.
    pub async fn read(
        &self,
        peer: &Peer,
        local: impl Into<Pieces<LocalSpan>>,
        remote: RemoteSpan,
        wait: impl Into<Wait>,
    ) -> Result<(), OperationError> {
        self.core().run(Direction::Read, peer, local.into(), remote, wait.into()).await
    }

    /// Closes the endpoint, which fences its peers. Once any call returns, no more bytes move through the endpoint.
    /// Operations in flight fail with [`OperationError::Closed`] and release their buffers.
    ///
    /// Takes tens of microseconds and may be called from async code. If libfabric fails to close the endpoint, the
    /// process aborts, because a fenced writer could otherwise reach memory that was granted to another.
    pub fn close(&self) {
        self.core().close();
    }

    pub(crate) fn has_clones(&self) -> bool {
        Arc::strong_count(&self.owner) > 1
    }

    /// Whether [`close`](Self::close) or a missed deadline has closed the endpoint.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.core().closed.load(Ordering::Acquire)
    }

    /// The number of operations in flight, including those whose futures were dropped.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.core().pending.len()
    }

    /// How often the poller thread has served this endpoint. Spinning operations do not need the poller.
    #[must_use]
    pub fn times_polled(&self) -> u64 {
        self.core().polls.load(Ordering::Relaxed)
    }

    /// The number of completions that only a periodic sweep found. Each is a wake-up that the provider missed, and cost
    /// about a millisecond.
    #[must_use]
    pub fn found_by_sweep(&self) -> u64 {
        self.core().found_by_sweep.load(Ordering::Relaxed)
    }

    /// Closes the endpoint to give up a handshake. Returns false if another task has already done so.
    pub(crate) fn abandon(&self) -> bool {
        let is_first = !self.core().abandoned.swap(true, Ordering::SeqCst);
        self.close();
        is_first
    }

    pub(crate) fn is_abandoned(&self) -> bool {
        self.core().abandoned.load(Ordering::SeqCst)
    }

    pub(crate) fn domain(&self) -> &Arc<Domain> {
        &self.core().domain
    }

    pub(crate) fn windows(&self) -> &Arc<Windows> {
        &self.core().windows
    }

    fn core(&self) -> &Arc<Core> {
        &self.owner.core
    }
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Endpoint").field("address", &self.core().address).field("closed", &self.is_closed()).finish()
    }
}

impl Peer {
    /// The peer's address.
    #[must_use]
    pub fn address(&self) -> &FabricAddress {
        &self.entry.address
    }
}

impl fmt::Debug for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Peer").field(&self.entry.address).finish()
    }
}

impl Drop for PeerEntry {
    fn drop(&mut self) {
        if let Some(raw_endpoint) = self.core.gate.read().as_ref() {
            raw_endpoint.remove(self.number);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{CongestionControl, endpoint::sockets};
    use std::net::Ipv4Addr;

    const BYTES: usize = 4096;

    fn open(provider: Provider) -> Endpoint {
        let bind = IpAddr::V4(Ipv4Addr::LOCALHOST);
        Endpoint::open(EndpointConfig { provider, bind, port: None, spin: Duration::ZERO }).unwrap()
    }

    /// Writes with read-back to a target that uses the provider `there`.
    async fn write_to(there: Provider) -> (Result<(), OperationError>, Vec<u8>) {
        let (target, writer) = (open(there), open(Provider::detect().unwrap().reading_back()));
        let memory = Memory::allocate(BYTES).unwrap();
        let writable = target.register(&memory, 0..BYTES, Access::RemoteWrite, Some(77)).unwrap();
        let ours = Memory::allocate(BYTES).unwrap();
        ours.copy_in(0, &[7; BYTES]).unwrap();
        let ours = Arc::new(writer.register(&ours, 0..BYTES, Access::Local, None).unwrap());
        let (local, remote) = (LocalSpan::new(&ours, 0..BYTES).unwrap(), writable.remote_span(0..BYTES).unwrap());
        let peer = writer.connect(&target.address()).unwrap();
        let outcome = writer.write(&peer, local, remote, Instant::now() + Duration::from_secs(60)).await;
        (outcome, memory.copy_to_vec(0, BYTES).unwrap())
    }

    #[tokio::test]
    async fn listening_accepted_and_connected_sockets_use_the_chosen_algorithm_and_detect_a_silent_host() {
        let reno = Provider::detect().unwrap().with_congestion_control(Some(CongestionControl::named("reno").unwrap()));
        let (target, reader) = (open(reno.clone()), open(reno));
        let memory = Memory::allocate(2).unwrap();
        let readable = target.register(&memory, 0..1, Access::RemoteRead, Some(77)).unwrap();
        let ours = Arc::new(reader.register(&memory, 1..2, Access::Local, None).unwrap());
        let (local, remote) = (LocalSpan::new(&ours, 0..1).unwrap(), readable.remote_span(0..1).unwrap());
        let peer = reader.connect(&target.address()).unwrap();
        reader.read(&peer, local, remote, Instant::now() + Duration::from_secs(60)).await.unwrap();
        for endpoint in [target, reader] {
            let queue = endpoint.core().gate.read().as_ref().unwrap().descriptor();
            assert_eq!(sockets::in_use(queue), vec![("reno".to_owned(), true); 2]);
        }
    }

    #[tokio::test]
    async fn writes_are_read_back_where_a_completion_does_not_mean_visible() {
        let (outcome, there) = write_to(Provider::detect().unwrap().reading_back()).await;
        assert_eq!((outcome, there), (Ok(()), vec![7; BYTES]));
        // A normal target's write key does not allow reads, so this failure proves that the read-back happens.
        let (outcome, _) = write_to(Provider::detect().unwrap()).await;
        assert!(matches!(outcome, Err(OperationError::Failed { .. })), "{outcome:?}");
    }
}
