//! Endpoints, peers, and the lifecycle of an operation.
//!
//! This module posts operations, limits their number and duration, and closes endpoints. `poller.rs` waits for network
//! events, `client.rs` reopens endpoints, and callers retry failed operations.
//!
//! Calls on the endpoint hold `gate` for reading and `close` takes it for writing, so no call overlaps or follows the
//! close. Code that could re-enter (wakers, peer destructors) never runs while `gate` is held.

use crate::{
    Access, FabricAddress, FabricError, LocalSpan, Memory, OperationError, Pieces, Pool, PoolRegistration, Provider,
    Registration, RemoteSpan, SharedDomains, Wait,
    backend::{Domain, RawEndpoint},
    locked,
    metrics::Meters,
    operation::{Op, Outcome, Pending, Permits},
    poller::{Poller, WakeReason, Watch},
    raw::{self, BindAddress, Direction, PostRequest},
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
    time::{Instant, sleep_until, timeout_at},
};

/// Maximum operations in flight per endpoint.
const DEPTH_MAX: usize = 192;
/// Maximum operations in flight per peer, so that an unresponsive peer cannot starve the others.
const PEER_DEPTH_MAX: usize = 64;
/// Bounds of the backoff after a post fails because the provider's queue is full or it is not yet connected.
const BACKOFF_MIN: Duration = Duration::from_millis(1);
const BACKOFF_MAX: Duration = Duration::from_millis(10);
/// Maximum consecutive polls of one endpoint before the poller serves the others.
const ROUNDS: usize = 64;
/// Consecutive empty polls after which an endpoint with operations in flight counts as idle.
///
/// One is not enough: `net` in libfabric 1.17 reads a message's header in one poll and its payload in the next, and
/// permits sleeping in between. If the socket buffer is full, no new data arrives to trigger another wake-up.
const EMPTY_POLLS_MAX: usize = 3;

/// Extra spin time per KiB: the transfer time at 2 GiB/s.
const SPIN_PER_KIB: Duration = Duration::from_nanos(480);
/// Upper bound of the extra spin time.
const SPIN_FOR_BYTES_MAX: Duration = Duration::from_millis(1);

/// After this many consecutive unsuccessful spins, only one operation in [`SPIN_PROBE_INTERVAL`] spins.
const SPIN_MISSES_MAX: u32 = 4;
const SPIN_PROBE_INTERVAL: u32 = 32;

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
    gate: RwLock<Option<RawEndpoint>>,
    closed: AtomicBool,
    domain: Arc<Domain>,
    address: FabricAddress,
    number: u64,
    spin: Duration,
    /// Spinning waits since the last successful spin, including skipped ones.
    spin_misses: AtomicU32,
    /// Whether the poller is watching the descriptor, for [`Watch::OnRequest`]. Locked while that changes. A task that
    /// finds it set may sleep, because it is cleared only when no operation is in flight.
    watched: Mutex<bool>,
    /// How often the poller has served this endpoint.
    polls: AtomicU64,
    /// Completions that the poller found by a periodic sweep rather than a wake-up.
    found_by_sweep: AtomicU64,
    /// Set once memory is registered for peers. The poller must then watch the endpoint permanently.
    serves: AtomicBool,
    /// Whether it spins or has had a peer. The poller cannot watch it [permanently](Watch::Always) then.
    initiates: AtomicBool,
    poller: &'static Poller,
    pending: Pending,
    /// Memory that peers may access until the endpoint is closed, by start address.
    exposed: Mutex<HashMap<usize, Arc<Memory>>>,
    depth: Arc<Semaphore>,
    /// Wakes tasks that are waiting to retry a post.
    progressed: Notify,
    next_local_key: AtomicU64,
    /// Receives the last byte of each write, on providers that need a read-back.
    echo: Option<Arc<Registration>>,
    /// The buffer bytes that a card has yet to lock for this endpoint's first operation. Zero once one has started.
    bytes_to_lock: AtomicU64,
    meters: Meters,
}

/// A peer of an endpoint. Removed from the address vector when no clone or operation refers to it.
#[derive(Clone)]
pub struct Peer {
    entry: Arc<PeerEntry>,
}

pub(crate) struct PeerEntry {
    core: Arc<Core>,
    number: u64,
    address: FabricAddress,
    depth: Arc<Semaphore>,
}

impl Endpoint {
    /// Opens an endpoint and starts serving it.
    ///
    /// # Errors
    /// [`FabricError::AddressInUse`], [`FabricError::BindUnspecified`], [`FabricError::NoProvider`],
    /// [`FabricError::Library`].
    pub fn open(config: EndpointConfig) -> Result<Self, FabricError> {
        Self::open_stripe(config, 0)
    }

    /// Like [`open`](Self::open). Different threads drive the endpoints of different [stripes](Provider::stripes).
    ///
    /// # Errors
    /// As for [`open`](Self::open).
    pub fn open_stripe(config: EndpointConfig, stripe: usize) -> Result<Self, FabricError> {
        Self::open_in(config, stripe, None)
    }

    /// Like [`open_stripe`](Self::open_stripe). An endpoint in one of the `shared` domains must not serve peers.
    pub(crate) fn open_in(
        config: EndpointConfig,
        stripe: usize,
        shared: Option<&SharedDomains>,
    ) -> Result<Self, FabricError> {
        let EndpointConfig { provider, bind, port, spin } = config;
        if bind.is_unspecified() {
            return Err(FabricError::BindUnspecified { ip: bind });
        }
        let poller = Poller::shared(stripe)?;
        let source = BindAddress { ip: bind, port };
        let (raw_endpoint, domain) = RawEndpoint::open(&provider, &source, shared)?;
        let descriptor = raw_endpoint.descriptor();
        let echo = || {
            let memory = Memory::allocate(ECHO_BYTES)?;
            Registration::new(&domain, &memory, 0..ECHO_BYTES, Access::Local, ECHO_KEY).map(Arc::new)
        };
        let echo = provider.reads_back().then(echo).transpose()?;
        let core = Arc::new(Core {
            echo,
            bytes_to_lock: AtomicU64::new(provider.endpoint_locked_bytes()),
            closed: AtomicBool::new(false),
            address: raw_endpoint.address()?,
            number: poller.number(),
            spin,
            spin_misses: AtomicU32::new(0),
            watched: Mutex::new(false),
            polls: AtomicU64::new(0),
            found_by_sweep: AtomicU64::new(0),
            serves: AtomicBool::new(false),
            initiates: AtomicBool::new(!spin.is_zero()),
            poller,
            pending: Pending::default(),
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
        let entry = PeerEntry { core: Arc::clone(core), number, address: peer.clone(), depth };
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

    pub(crate) fn domain(&self) -> &Arc<Domain> {
        &self.core().domain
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

/// The result of a post.
#[derive(PartialEq, Eq)]
enum Posted {
    Started,
    /// The provider's queue is full, or it is not yet connected.
    Again,
}

impl Core {
    async fn run(
        self: &Arc<Self>,
        direction: Direction,
        peer: &Peer,
        local: Pieces<LocalSpan>,
        remote: RemoteSpan,
        Wait { deadline, spins }: Wait,
    ) -> Result<(), OperationError> {
        self.check(peer, &local, &remote)?;
        let request = |op: &Op| PostRequest {
            direction,
            peer: op.peer.number,
            remote_address: remote.address,
            remote_key: remote.key,
            context: op.context(),
        };
        let op = Op::new(local.clone(), Arc::clone(&peer.entry), deadline);
        let mut pause = BACKOFF_MIN;
        loop {
            let permits = self.acquire_permits(&peer.entry, deadline).await?;
            // An operation posted after its deadline would needlessly close the endpoint.
            if Instant::now() >= deadline {
                return Err(OperationError::NotStarted);
            }
            if self.post(&op, &request(&op), &local, permits)? == Posted::Started {
                break;
            }
            // Check the locked-memory limit now, but report a shortage only if the next post is refused too. Another
            // task may be locking the buffers: that looks like a shortage, but lets the next post succeed.
            let shortage = self.lock_shortage();
            let permits = self.acquire_permits(&peer.entry, deadline).await?;
            let progressed = self.progressed.notified();
            tokio::pin!(progressed);
            // Subscribe before the retry, so that progress right after it is not missed.
            progressed.as_mut().enable();
            if self.post(&op, &request(&op), &local, permits)? == Posted::Started {
                break;
            }
            if let Some(shortage) = shortage.filter(|_| self.bytes_to_lock.load(Ordering::Relaxed) > 0) {
                return Err(shortage.into());
            }
            self.ensure_watched();
            // Use a timer as well: without a connection, no completion would wake this task.
            let retry = Instant::now() + pause;
            if retry >= deadline {
                sleep_until(deadline).await;
                return Err(OperationError::NotStarted);
            }
            let _ = timeout_at(retry, progressed).await;
            pause = (pause * 2).min(BACKOFF_MAX);
        }
        // From here on, only the operation holds the buffer.
        drop(local);
        if spins && let Some(outcome) = self.spin(&op, remote.len) {
            return outcome;
        }
        self.ensure_watched();
        if let Ok(outcome) = timeout_at(deadline, Outcome(&op)).await {
            return outcome;
        }
        // Only closing the endpoint releases the buffer.
        if let Some(outcome) = op.take() {
            return outcome;
        }
        tracing::warn!(peer = %peer.entry.address, "an operation did not complete by its deadline, closing its endpoint");
        self.close_overdue();
        op.take().unwrap_or(Err(OperationError::Deadline))
    }

    /// The error if the locked-memory limit leaves no room for the first operation's buffers. rxm reports that case
    /// only as a full queue, on every post.
    fn lock_shortage(&self) -> Option<FabricError> {
        let bytes = self.bytes_to_lock.load(Ordering::Relaxed);
        if bytes == 0 { None } else { locked::shortage(bytes) }
    }

    /// Polls briefly for the completion of `op`. Skipped if recent spins failed, or if other operations are in flight:
    /// the poller is then awake, and the two threads would contend.
    fn spin(&self, op: &Op, bytes: u64) -> Option<Result<(), OperationError>> {
        if self.spin.is_zero() || self.pending.len() > 1 {
            return None;
        }
        let spin_misses = self.spin_misses.fetch_add(1, Ordering::Relaxed);
        if spin_misses >= SPIN_MISSES_MAX && !spin_misses.is_multiple_of(SPIN_PROBE_INTERVAL) {
            return None;
        }
        let kib = u32::try_from(bytes >> 10).unwrap_or(u32::MAX);
        let until = Instant::now() + self.spin + SPIN_PER_KIB.saturating_mul(kib).min(SPIN_FOR_BYTES_MAX);
        loop {
            self.progress();
            if let Some(outcome) = op.take() {
                self.spin_misses.store(0, Ordering::Relaxed);
                return Some(outcome);
            }
            if Instant::now() >= until {
                return None;
            }
            std::hint::spin_loop();
        }
    }

    fn watch(&self) -> Watch {
        if self.initiates.load(Ordering::SeqCst) { Watch::OnRequest } else { Watch::Always }
    }

    /// Makes the poller watch this endpoint. A task must call this before it sleeps.
    fn ensure_watched(self: &Arc<Self>) {
        if self.watch() == Watch::Always || *self.watched.lock() {
            return;
        }
        // The descriptor signals events only after a call to `may_sleep`. If work is still pending after `drive`, the
        // descriptor is readable anyway.
        self.drive();
        let gate = self.gate.read();
        let Some(raw_endpoint) = gate.as_ref() else { return };
        let mut watched = self.watched.lock();
        if !*watched {
            self.poller.arm(self, self.number, raw_endpoint.descriptor());
            *watched = true;
        }
    }

    /// Serves the endpoint on the poller thread. Returns false if work remains for another turn.
    pub(crate) fn serve(&self, reason: WakeReason) -> bool {
        self.polls.fetch_add(1, Ordering::Relaxed);
        if reason == WakeReason::Sweep {
            let found = self.progress();
            self.found_by_sweep.fetch_add(u64::try_from(found).unwrap_or(u64::MAX), Ordering::Relaxed);
        }
        let idle = self.drive();
        if self.watch() == Watch::Always || !idle {
            return idle;
        }
        let gate = self.gate.read();
        let Some(raw_endpoint) = gate.as_ref() else { return true };
        let mut watched = self.watched.lock();
        // A task that posts after this check finds `watched` cleared and sets it again before it sleeps.
        if *watched && !self.serves.load(Ordering::SeqCst) && self.pending.len() == 0 {
            self.poller.disarm(self.number, raw_endpoint.descriptor());
            *watched = false;
        }
        true
    }

    fn check(
        self: &Arc<Self>,
        peer: &Peer,
        local: &Pieces<LocalSpan>,
        remote: &RemoteSpan,
    ) -> Result<(), OperationError> {
        if self.closed.load(Ordering::Acquire) {
            return Err(OperationError::Closed);
        }
        if !Arc::ptr_eq(self, &peer.entry.core) {
            return Err(FabricError::WrongEndpoint { what: "peer" }.into());
        }
        if local.iter().any(|piece| !piece.registration.belongs_to(&self.domain)) {
            return Err(FabricError::WrongEndpoint { what: "registration" }.into());
        }
        let (found, limit) = (local.count(), self.domain.pieces_max());
        if found > limit {
            return Err(FabricError::TooManyPieces { limit, found }.into());
        }
        let length = local.bytes();
        if length != remote.len || length == 0 {
            return Err(FabricError::LengthMismatch { local: length, remote: remote.len }.into());
        }
        if local.iter().any(|piece| piece.range.is_empty()) {
            return Err(FabricError::Empty { what: "a piece of an operation" }.into());
        }
        Ok(())
    }

    /// Waits for capacity in the peer's queue, then in the endpoint's.
    async fn acquire_permits(&self, peer: &PeerEntry, deadline: Instant) -> Result<Permits, OperationError> {
        let now = |depth: &Arc<Semaphore>| Arc::clone(depth).try_acquire_owned().ok();
        if let Some(peer) = now(&peer.depth)
            && let Some(own) = now(&self.depth)
        {
            return Ok((own, peer, self.meters.begin()));
        }
        let both = async {
            let peer = Arc::clone(&peer.depth).acquire_owned().await;
            let own = Arc::clone(&self.depth).acquire_owned().await;
            own.and_then(|own| Ok((own, peer?, self.meters.begin()))).map_err(|_| OperationError::Closed)
        };
        timeout_at(deadline, both).await.unwrap_or(Err(OperationError::NotStarted))
    }

    fn post(
        &self,
        op: &Arc<Op>,
        request: &PostRequest,
        local: &Pieces<LocalSpan>,
        permits: Permits,
    ) -> Result<Posted, OperationError> {
        let gate = self.gate.read();
        let raw_endpoint = gate.as_ref().ok_or(OperationError::Closed)?;
        op.hold(permits);
        // Insert first, because the completion may arrive before the post returns.
        self.pending.insert(op);
        let rc = raw_endpoint.post(request, local.iter().map(LocalSpan::piece));
        drop(gate);
        if rc == 0 {
            op.set_posted();
            self.bytes_to_lock.store(0, Ordering::Relaxed);
            return Ok(Posted::Started);
        }
        self.pending.forget(op);
        op.release();
        if rc == -libc::EAGAIN {
            // The provider may need a poll to make progress.
            self.progress();
            return Ok(Posted::Again);
        }
        if matches!(-rc, libc::ENOMEM | libc::EMFILE | libc::ENFILE) {
            return Err(raw::library_error("starting an operation", -rc).into());
        }
        Err(OperationError::Failed { errno: -rc, provider_errno: 0, text: raw::strerror(-rc) })
    }

    /// Polls the provider once and returns the number of operations that finished.
    fn progress(&self) -> usize {
        let completions = self.gate.read().as_ref().map(RawEndpoint::progress);
        self.pending.complete(completions.into_iter().flatten())
    }

    /// Polls until it is safe to block on the descriptor. Returns false if work remains after [`ROUNDS`] polls.
    pub(crate) fn drive(&self) -> bool {
        let mut idle = false;
        let mut empty_polls = 0;
        for _ in 0..ROUNDS {
            empty_polls = if self.progress() > 0 { 0 } else { empty_polls + 1 };
            // `may_sleep` also reports remaining completions, which saves the system calls of an extra poll.
            idle = self.gate.read().as_ref().is_none_or(RawEndpoint::may_sleep)
                && empty_polls >= self.empty_polls_needed();
            if idle {
                break;
            }
        }
        self.progressed.notify_waiters();
        idle
    }

    /// Empty polls needed before sleeping. [`Watch::Always`] needs none, because it is level-triggered.
    fn empty_polls_needed(&self) -> usize {
        if self.watch() == Watch::OnRequest && self.pending.len() > 0 { EMPTY_POLLS_MAX } else { 0 }
    }

    /// Whether an operation is still in flight after its deadline.
    pub(crate) fn overdue(&self, now: Instant) -> bool {
        self.pending.overdue(now)
    }

    /// Closes the endpoint because an operation is past its deadline.
    pub(crate) fn close_overdue(&self) {
        if !self.closed.load(Ordering::Acquire) {
            self.meters.closed_by_deadline.increment(1);
        }
        self.close();
    }

    pub(crate) fn close(&self) {
        {
            let mut gate = self.gate.write();
            let Some(raw_endpoint) = gate.take() else { return };
            self.closed.store(true, Ordering::Release);
            self.meters.closed.increment(1);
            self.poller.remove(self.number, raw_endpoint.descriptor());
            if let Err(error) = raw_endpoint.close() {
                tracing::error!(%error, address = %self.address, "failed to close an endpoint, aborting to preserve its fence");
                std::process::abort();
            }
        }
        self.depth.close();
        self.pending.abandon(Instant::now());
        self.progressed.notify_waiters();
        let exposed = std::mem::take(&mut *self.exposed.lock());
        drop(exposed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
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
    async fn writes_are_read_back_where_a_completion_does_not_mean_visible() {
        let (outcome, there) = write_to(Provider::detect().unwrap().reading_back()).await;
        assert_eq!((outcome, there), (Ok(()), vec![7; BYTES]));
        // A normal target's write key does not allow reads, so this failure proves that the read-back happens.
        let (outcome, _) = write_to(Provider::detect().unwrap()).await;
        assert!(matches!(outcome, Err(OperationError::Failed { .. })), "{outcome:?}");
    }
}
