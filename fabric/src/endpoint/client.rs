//! An endpoint that opens on first use and reopens after a missed deadline has closed it.
//!
//! It caches registrations and peers. It repeats only a read's handshake: a failed operation returns its error, and the
//! next one gets a new endpoint.
//!
//! One unresponsive peer closes the endpoint for all peers, so callers should keep one per peer. They should also
//! separate reads from writes, because a refused write tears down its connection.

use crate::{
    Access, Activity, Endpoint, EndpointConfig, FabricAddress, FabricError, LocalSpan, Memory, OperationError, Peer,
    Pieces, Pool, Provider, Registration, RemoteSpan, SharedDomains, Span, Wait,
};
use bytes::Bytes;
use parking_lot::Mutex;
use std::{
    collections::HashMap,
    fmt,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};
use tokio::time::Instant;

/// Maximum number of cached peers. The least recently used one is evicted.
const PEERS_MAX: usize = 64;
/// The time for a read's handshake over sockets. It doubles until a read succeeds, so that a slow peer still connects.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(200);
const HANDSHAKE_DOUBLINGS_MAX: u32 = 5;

/// The local buffer of an operation on a [`ClientEndpoint`]. Held until the operation completes or its endpoint closes.
#[derive(Clone)]
pub struct LocalBuffer {
    pub(crate) memory: Arc<Memory>,
    pub(crate) range: Range<usize>,
    /// Prevents other access to the span's bytes.
    span: Option<Arc<Span>>,
}

impl LocalBuffer {
    /// The bytes `range` of `memory`. The operation checks the bounds.
    #[must_use]
    pub fn new(memory: &Arc<Memory>, range: Range<usize>) -> Self {
        Self { memory: Arc::clone(memory), range, span: None }
    }

    /// The bytes `range` of `span`, relative to its start. The operation holds the span until it ends.
    ///
    /// # Errors
    /// [`FabricError::OutOfRange`].
    pub fn of_span(span: &Arc<Span>, range: Range<usize>) -> Result<Self, FabricError> {
        let range = span.place(&range)?;
        Ok(Self { memory: Arc::clone(span.pool().memory()), range, span: Some(Arc::clone(span)) })
    }
}

impl Pieces<LocalBuffer> {
    /// Does the work of a read whose `bytes` have arrived in another way.
    ///
    /// # Errors
    /// [`FabricError::OutOfRange`] unless they are exactly as long as the pieces.
    pub fn fill(self, mut bytes: &[u8]) -> Result<(), FabricError> {
        let length = self.iter().map(|piece| piece.range.len()).sum();
        if bytes.len() != length {
            return Err(FabricError::OutOfRange { start: 0, end: bytes.len(), length });
        }
        for piece in self.iter() {
            let own;
            (own, bytes) = bytes.split_at(piece.range.len());
            piece.memory.copy_in(piece.range.start, own)?;
        }
        Ok(())
    }

    /// Does the work of a write whose bytes leave in another way.
    ///
    /// # Errors
    /// [`FabricError::OutOfRange`] unless `into` is exactly as long as the pieces.
    pub fn copy_out(&self, mut into: &mut [u8]) -> Result<(), FabricError> {
        let length = self.iter().map(|piece| piece.range.len()).sum();
        if into.len() != length {
            return Err(FabricError::OutOfRange { start: 0, end: into.len(), length });
        }
        for piece in self.iter() {
            let own;
            (own, into) = into.split_at_mut(piece.range.len());
            piece.memory.copy_out(piece.range.start, own)?;
        }
        Ok(())
    }

    /// The pieces that hold `range` of these bytes, or `None` if they hold none of it.
    #[must_use]
    pub fn slice(&self, range: Range<usize>) -> Option<Self> {
        let mut next = 0;
        let mut parts = self.iter().filter_map(|piece| {
            let offset = next;
            next += piece.range.len();
            let place = |at: usize| piece.range.start + (at.clamp(offset, next) - offset);
            let part = place(range.start)..place(range.end);
            if part.is_empty() {
                return None;
            }
            Some(LocalBuffer { range: part, ..piece.clone() })
        });
        let first = Self::one(parts.next()?);
        parts.try_fold(first, Self::and).ok()
    }
}

impl fmt::Debug for LocalBuffer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalBuffer").field("range", &self.range).finish_non_exhaustive()
    }
}

/// An endpoint for outgoing operations that reopens after a missed deadline.
pub struct ClientEndpoint {
    config: EndpointConfig,
    stripe: usize,
    /// Set only on an RDMA card.
    shared: Option<Arc<SharedDomains>>,
    activity: Arc<Activity>,
    state: Mutex<State>,
    /// Handshakes given up since the last successful read.
    abandoned: AtomicU32,
}

#[derive(Default)]
struct State {
    /// Set permanently by `close`.
    closed: bool,
    /// Memory whose registration is cached, by [`identity`].
    kept: HashMap<usize, Arc<Memory>>,
    live: Option<Live>,
    opened: u64,
    /// Counts operations, to find the least recently used peer.
    uses: u64,
    /// `uses` at the last call of `close_if_unused`.
    uses_seen: u64,
}

struct Live {
    endpoint: Endpoint,
    registrations: HashMap<usize, Arc<Registration>>,
    /// Each peer, with the value of `State::uses` at its last use.
    peers: HashMap<FabricAddress, (Peer, u64)>,
}

impl ClientEndpoint {
    /// Creates a client. The first operation opens the endpoint.
    #[must_use]
    pub fn new(config: EndpointConfig) -> Self {
        Self::of_stripe(config, 0)
    }

    /// Like [`new`](Self::new); see [`Endpoint::open_stripe`].
    #[must_use]
    pub fn of_stripe(config: EndpointConfig, stripe: usize) -> Self {
        Self {
            config,
            stripe,
            shared: None,
            activity: Arc::default(),
            state: Mutex::default(),
            abandoned: AtomicU32::new(0),
        }
    }

    /// On an RDMA card, shares registrations with the other endpoints that use `domains`.
    #[must_use]
    pub fn sharing(self, domains: &Arc<SharedDomains>) -> Self {
        let shared = if self.config.provider.is_card() { Some(Arc::clone(domains)) } else { None };
        Self { shared, ..self }
    }

    /// Records successful operations in `activity`. Endpoints to one peer share it, see [`Wait::or_stalled_for`].
    #[must_use]
    pub fn reporting_to(self, activity: &Arc<Activity>) -> Self {
        Self { activity: Arc::clone(activity), ..self }
    }

    /// The provider of this endpoint.
    #[must_use]
    pub fn provider(&self) -> &Provider {
        &self.config.provider
    }

    /// The local address of this endpoint.
    #[must_use]
    pub fn bind(&self) -> std::net::IpAddr {
        self.config.bind
    }

    /// Keeps `memory` registered on the current and all later endpoints. Other memory is registered per operation,
    /// which costs a microsecond on `net` and `tcp` and milliseconds on RDMA hardware.
    pub fn keep_registered(&self, memory: &Arc<Memory>) {
        self.state.lock().kept.insert(identity(memory), Arc::clone(memory));
    }

    /// Like [`keep_registered`](Self::keep_registered), for a pool.
    pub fn keep_pool(&self, pool: &Arc<Pool>) {
        self.keep_registered(pool.memory());
    }

    /// Undoes [`keep_pool`](Self::keep_pool); operations in flight still hold the pool.
    pub fn forget_pool(&self, pool: &Arc<Pool>) {
        self.forget_memory(pool.memory());
    }

    /// Undoes [`keep_registered`](Self::keep_registered); operations in flight still hold the memory.
    pub fn forget_memory(&self, memory: &Arc<Memory>) {
        let mut state = self.state.lock();
        state.kept.remove(&identity(memory));
        if let Some(live) = &mut state.live {
            live.registrations.remove(&identity(memory));
        }
    }

    /// See [`Endpoint::write`]. Connects to the peer if necessary.
    ///
    /// # Errors
    /// See [`OperationError`]; after [`OperationError::Deadline`] the next operation opens another endpoint.
    pub async fn write(
        &self,
        peer: &FabricAddress,
        local: impl Into<Pieces<LocalBuffer>>,
        remote: RemoteSpan,
        wait: impl Into<Wait>,
    ) -> Result<(), OperationError> {
        let (endpoint, peer, local) = self.prepare(peer, local.into())?;
        endpoint.write(&peer, local, remote, wait).await
    }

    /// Like [`write`](Self::write), for `head` followed by `payload`, which is sent from where it is. That costs a
    /// registration unless it lies in [kept](Self::keep_registered) memory.
    ///
    /// The payload is not read after this future ends. Dropping the future therefore closes the endpoint, and other
    /// operations on it fail with [`OperationError::Closed`].
    ///
    /// # Errors
    /// As for [`write`](Self::write).
    pub async fn write_in_place(
        &self,
        peer: &FabricAddress,
        head: impl Into<Pieces<LocalBuffer>>,
        payload: &Bytes,
        remote: RemoteSpan,
        wait: impl Into<Wait>,
    ) -> Result<(), OperationError> {
        self.write_lent(peer, Some(head.into()), payload, remote, wait.into()).await
    }

    /// Like [`write_in_place`](Self::write_in_place), where the head is optional.
    ///
    /// # Errors
    /// As for [`write`](Self::write).
    pub async fn write_lent(
        &self,
        peer: &FabricAddress,
        head: Option<Pieces<LocalBuffer>>,
        payload: &Bytes,
        remote: RemoteSpan,
        wait: Wait,
    ) -> Result<(), OperationError> {
        let kept = self.state.lock().kept.values().find_map(|kept| Some((Arc::clone(kept), kept.range_of(payload)?)));
        // SAFETY: the memory becomes the local buffer of this write, and of no other operation.
        let own = || unsafe { Memory::source(payload) }.map(|memory| (memory, 0..payload.len()));
        let (memory, range) = kept.or_else(own).ok_or(FabricError::Empty { what: "a payload" })?;
        let body = LocalBuffer { memory, range, span: None };
        let local = match head {
            Some(head) => head.and(body)?,
            None => body.into(),
        };
        let (endpoint, peer, local) = self.prepare(peer, local)?;
        let loan = Loan { endpoint: &endpoint, payload: Arc::new(payload.clone()) };
        let local =
            local.try_map(|piece| Ok::<_, FabricError>(piece.guarded_by(Arc::<Bytes>::clone(&loan.payload))))?;
        endpoint.write(&peer, local, remote, wait).await
    }

    /// See [`Endpoint::read`]. Connects to the peer if necessary, and starts again if the handshake stalls.
    ///
    /// A target that closes after it has accepted a socket, but before it has read the connection request, leaves that
    /// socket open. `net` would wait on it forever, even after the target has reopened at the same address. Only
    /// endpoints that serve reads reopen at their old port.
    ///
    /// # Errors
    /// See [`OperationError`]. After [`OperationError::Deadline`] the next operation opens another endpoint, and also
    /// after [`OperationError::NotStarted`] if no operation is in flight.
    pub async fn read(
        &self,
        peer: &FabricAddress,
        local: impl Into<Pieces<LocalBuffer>>,
        remote: RemoteSpan,
        wait: impl Into<Wait>,
    ) -> Result<(), OperationError> {
        let local: Pieces<LocalBuffer> = local.into();
        let wait: Wait = wait.into();
        loop {
            let (endpoint, target, spans) = self.prepare(peer, local.clone())?;
            let handshake = self.handshake_timeout();
            let outcome = endpoint.read(&target, spans, remote, wait.with_handshake(handshake)).await;
            let has_time = || Instant::now() < wait.end(&self.activity);
            match outcome {
                Ok(()) => {
                    self.abandoned.store(0, Ordering::Relaxed);
                    return Ok(());
                }
                // The handshake has stalled. Close the endpoint and try a new one; only the first task to do so counts
                // it.
                Err(OperationError::NotStarted) if handshake.is_some() && has_time() => {
                    self.abandoned.fetch_add(u32::from(endpoint.abandon()), Ordering::Relaxed);
                }
                Err(OperationError::NotStarted) => {
                    self.retire_if_idle();
                    return outcome;
                }
                // Another read has given up its handshake and closed the endpoint, so this one starts again too.
                Err(OperationError::Closed) if endpoint.is_abandoned() => {}
                Err(_) => return outcome,
            }
        }
    }

    /// `None` on a card, whose connection manager has its own timeouts and whose endpoints are expensive.
    fn handshake_timeout(&self) -> Option<Duration> {
        let doublings = self.abandoned.load(Ordering::Relaxed).min(HANDSHAKE_DOUBLINGS_MAX);
        if self.config.provider.is_card() {
            return None;
        }
        Some(HANDSHAKE_TIMEOUT * (1 << doublings))
    }

    /// Gives up the connection attempts of an idle endpoint. Tasks that still wait to post keep it until they end.
    fn retire_if_idle(&self) {
        let retired = self.state.lock().live.take_if(|live| live.endpoint.in_flight() == 0);
        drop(retired);
    }

    /// Closes the endpoint and its connections if no operation has begun since the previous call, and none is in
    /// progress. The next operation opens another.
    pub fn close_if_unused(&self) {
        let mut state = self.state.lock();
        let is_unused = state.uses == state.uses_seen;
        state.uses_seen = state.uses;
        // An operation holds a clone of the endpoint, which it got under this lock.
        let is_idle = |live: &Live| !live.endpoint.has_clones() && live.endpoint.in_flight() == 0;
        let Some(live) = state.live.as_ref().filter(|live| is_unused && is_idle(live)) else { return };
        live.endpoint.close();
        if self.shared.is_none() {
            // On a card the registrations stay, because pinning the memory again takes far longer than connecting.
            state.live = None;
        }
    }

    /// Removes a peer, such as a closed lane, from the cache. Operations in flight to it continue.
    pub fn disconnect(&self, peer: &FabricAddress) {
        let forgotten = self.state.lock().live.as_mut().and_then(|live| live.peers.remove(peer));
        drop(forgotten);
    }

    /// The number of operations that have started and not ended.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.state.lock().live.as_ref().map_or(0, |live| live.endpoint.in_flight())
    }

    /// The number of endpoints opened so far.
    #[must_use]
    pub fn times_opened(&self) -> u64 {
        self.state.lock().opened
    }

    /// Ends the operations in flight with [`OperationError::Closed`]. The next one opens another endpoint.
    pub fn abort(&self) {
        let endpoint = self.state.lock().live.as_ref().map(|live| live.endpoint.clone());
        if let Some(endpoint) = endpoint {
            endpoint.close();
        }
    }

    /// Closes the client permanently. Operations in flight and all later ones fail with [`OperationError::Closed`].
    pub fn close(&self) {
        let live = {
            let mut state = self.state.lock();
            state.closed = true;
            state.live.take()
        };
        if let Some(live) = live {
            live.endpoint.close();
        }
    }

    /// Opens the endpoint, connects the peer and registers the buffers, as far as necessary.
    fn prepare(
        &self,
        address: &FabricAddress,
        local: Pieces<LocalBuffer>,
    ) -> Result<(Endpoint, Peer, Pieces<LocalSpan>), OperationError> {
        let mut state = self.state.lock();
        let State { closed, kept, live, opened, uses, .. } = &mut *state;
        if *closed {
            return Err(OperationError::Closed);
        }
        // The registrations in a shared domain outlive their endpoint, which saves pinning the memory again.
        let mut ended = live.take_if(|live| live.endpoint.is_closed());
        if self.shared.is_none() {
            ended = None;
        }
        let mut registrations = ended.map(|ended| ended.registrations).unwrap_or_default();
        let live = match live {
            Some(live) => live,
            None => {
                let activity = Arc::clone(&self.activity);
                let endpoint = Endpoint::open_in(self.config.clone(), self.stripe, self.shared.as_deref(), activity)?;
                registrations.retain(|_, registration| registration.belongs_to(endpoint.domain()));
                *opened += 1;
                live.insert(Live { endpoint, registrations, peers: HashMap::new() })
            }
        };
        *uses += 1;
        let peer = live.peer(address, *uses)?;
        let local = local.try_map(|LocalBuffer { memory, range, span }| {
            let registration = live.registration(&memory, self.shared.as_deref(), kept)?;
            LocalSpan::held(&registration, range, span)
        })?;
        Ok((live.endpoint.clone(), peer, local))
    }
}

/// Lends a payload to a write. On drop, it closes the endpoint if the write still holds the payload.
struct Loan<'a> {
    endpoint: &'a Endpoint,
    /// Only the pieces of the operation hold clones.
    payload: Arc<Bytes>,
}

impl Drop for Loan<'_> {
    fn drop(&mut self) {
        if Arc::strong_count(&self.payload) > 1 {
            self.endpoint.close();
        }
    }
}

/// Identifies memory while it is alive. Its start address would not: two borrowed pools can share one.
fn identity(memory: &Arc<Memory>) -> usize {
    Arc::as_ptr(memory).addr()
}

impl Live {
    /// Finds or makes the registration of `memory`. Only that of `kept` memory is cached.
    fn registration(
        &mut self,
        memory: &Arc<Memory>,
        shared: Option<&SharedDomains>,
        kept: &HashMap<usize, Arc<Memory>>,
    ) -> Result<Arc<Registration>, FabricError> {
        if let Some(registration) = self.registrations.get(&identity(memory)) {
            return Ok(Arc::clone(registration));
        }
        let registration = match shared {
            Some(shared) => shared.register(self.endpoint.domain(), memory)?,
            None => Arc::new(self.endpoint.register(memory, 0..memory.len(), Access::Local, None)?),
        };
        if kept.contains_key(&identity(memory)) {
            self.registrations.insert(identity(memory), Arc::clone(&registration));
        }
        Ok(registration)
    }

    fn peer(&mut self, address: &FabricAddress, use_number: u64) -> Result<Peer, FabricError> {
        if let Some((peer, last_use)) = self.peers.get_mut(address) {
            *last_use = use_number;
            return Ok(peer.clone());
        }
        if self.peers.len() >= PEERS_MAX {
            let oldest =
                self.peers.iter().min_by_key(|(_, (_, last_use))| *last_use).map(|(address, _)| address.clone());
            if let Some(oldest) = oldest {
                self.peers.remove(&oldest);
            }
        }
        let peer = self.endpoint.connect(address)?;
        self.peers.insert(address.clone(), (peer.clone(), use_number));
        Ok(peer)
    }
}

impl fmt::Debug for ClientEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientEndpoint").field("config", &self.config).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slice_keeps_the_parts_of_the_pieces_that_it_covers() {
        let memory = Memory::allocate(100).unwrap();
        let pieces = Pieces::from([LocalBuffer::new(&memory, 90..100), LocalBuffer::new(&memory, 20..50)]);
        let slice = |range| {
            let parts = pieces.slice(range)?;
            Some(parts.iter().map(|piece| (piece.range.start, piece.range.end)).collect::<Vec<_>>())
        };
        assert_eq!(slice(2..10), Some(vec![(92, 100)]));
        assert_eq!(slice(5..15), Some(vec![(95, 100), (20, 25)]));
        assert_eq!(slice(30..70), Some(vec![(40, 50)]));
        assert_eq!(slice(40..70), None);
    }
}
