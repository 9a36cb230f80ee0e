//! Reads and writes the memory of one server. A thread takes the server's replies, and drops all mappings as soon as the
//! channel ends, even if no runtime is running.
//!
//! A read needs the server only for the first mapping of a window. A write that returns an error has stopped at the
//! server, so the caller may repeat it on the fabric. One whose future is dropped may still land, as on the fabric.

use super::{
    channel::{Channel, DESCRIPTORS_MAX},
    handshake::{Invitation, LocalPathError},
    mappings::{MappedSpan, MappedWindow, Mappings},
    messages::{Action, MESSAGE_BYTES_MAX, Outcome, Reply, Request},
};
use crate::{FabricAddress, Memory, Pool, RemoteSpan, Span};
use parking_lot::Mutex;
use std::{
    collections::HashMap,
    fmt,
    future::pending,
    io::{self, ErrorKind},
    mem,
    ops::Range,
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
    sync::Arc,
    thread,
    time::Duration,
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, SetOnce, oneshot},
    time::{Instant, timeout_at},
};

/// The writes in flight. Their requests, and their replies, fit the socket's buffer.
const WRITES_MAX: usize = 64;
/// Reads wait this long for the first mapping of a window.
const MAPPING_WAIT: Duration = Duration::from_millis(100);
/// Once reads have touched this much, the client maps the server's memory anew. That bounds its page tables to 128 MiB.
const TOUCHED_BYTES_MAX: u64 = 64 << 30;

/// A client's local path to one server.
pub struct LocalPathClient {
    link: Arc<Link>,
    /// Has a permit for each further write.
    turns: Arc<Semaphore>,
    pub(super) touched_bytes_max: u64,
}

/// What the client shares with its thread.
struct Link {
    channel: Arc<Channel>,
    /// `None` once the channel has ended.
    state: Mutex<Option<State>>,
}

#[derive(Default)]
struct State {
    next_id: u64,
    /// The requests without a reply.
    pending: HashMap<u64, Pending>,
    /// The windows that are mapped, or asked for.
    lookups: Vec<Arc<Lookup>>,
    mappings: Mappings,
}

enum Pending {
    Map(Arc<Lookup>),
    Write {
        /// Gets whether the bytes have landed.
        done: oneshot::Sender<bool>,
        _sources: Vec<SharedBytes>,
        _turn: OwnedSemaphorePermit,
    },
}

/// The request for one window.
struct Lookup {
    endpoint: FabricAddress,
    key: u64,
    sent: Instant,
    /// `None` after a refusal.
    window: SetOnce<Option<MappedWindow>>,
}

/// Bytes of a [shared pool](Pool::shared), from which a server reads a write.
#[derive(Debug)]
pub struct SharedBytes {
    memory: Arc<Memory>,
    range: Range<usize>,
    /// Keeps the bytes unchanged until the server has answered.
    _span: Option<Span>,
}

impl SharedBytes {
    /// All of `span`. Returns `None` unless its pool is shared.
    #[must_use]
    pub fn of_span(mut span: Span) -> Option<Self> {
        let pool = Arc::clone(span.pool());
        let bytes = Self::within(&pool, span.bytes())?;
        Some(Self { _span: Some(span), ..bytes })
    }

    /// `None` unless `pool` is shared and contains `bytes`. The server may read them even after its write was dropped.
    #[must_use]
    pub fn within(pool: &Pool, bytes: &[u8]) -> Option<Self> {
        let memory = pool.memory();
        let range = memory.shared.as_ref().and_then(|_| memory.range_of(bytes))?;
        Some(Self { memory: Arc::clone(memory), range, _span: None })
    }

    fn file(&self) -> BorrowedFd<'_> {
        self.memory.shared.as_ref().expect("the constructors have checked that").descriptor.as_fd()
    }
}

impl LocalPathClient {
    /// Connects to the server that issued `invitation`. The caller sets the deadline.
    ///
    /// # Errors
    /// See [`LocalPathError`].
    pub async fn connect(invitation: &Invitation) -> Result<Self, LocalPathError> {
        Ok(Self::of(invitation.accept().await?)?)
    }

    pub(super) fn of(channel: Channel) -> io::Result<Self> {
        let link = Arc::new(Link { channel: Arc::new(channel), state: Mutex::new(Some(State::default())) });
        let own = Arc::clone(&link);
        thread::Builder::new().name("quarry-local".to_owned()).spawn(move || own.take_replies())?;
        Ok(Self { link, turns: Arc::new(Semaphore::new(WRITES_MAX)), touched_bytes_max: TOUCHED_BYTES_MAX })
    }

    /// Whether the channel has ended. The client then needs a new invitation.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.link.state.lock().is_none()
    }

    /// The bytes that [`Endpoint::read`](crate::Endpoint::read) would get from the server's endpoint `peer`. Returns
    /// `None` if the server refuses them, or has not answered the first request for that key in time.
    pub async fn map(&self, peer: &FabricAddress, remote: RemoteSpan) -> Option<MappedSpan> {
        let lookup = self.look_up(peer, remote.key)?;
        let window = match lookup.window.get() {
            Some(window) => window,
            None => timeout_at(lookup.sent + MAPPING_WAIT, lookup.window.wait()).await.ok()?,
        };
        window.as_ref()?.span(remote, &self.link.channel)
    }

    fn look_up(&self, peer: &FabricAddress, key: u64) -> Option<Arc<Lookup>> {
        let mut state = self.link.state.lock();
        let state = state.as_mut()?;
        if state.mappings.touched_bytes() >= self.touched_bytes_max {
            state.lookups.clear();
            state.mappings = Mappings::default();
        }
        if let Some(known) = state.lookups.iter().find(|it| it.key == key && it.endpoint == *peer) {
            return Some(Arc::clone(known));
        }
        let id = state.next_id();
        let request = Request { id, endpoint: peer.clone(), key, action: Action::Map };
        self.link.channel.send(&request.encode(), &[]).ok()?;
        let lookup = Arc::new(Lookup { endpoint: request.endpoint, key, sent: Instant::now(), window: SetOnce::new() });
        state.pending.insert(id, Pending::Map(Arc::clone(&lookup)));
        state.lookups.push(Arc::clone(&lookup));
        Some(lookup)
    }

    /// Writes one or two `sources` to the server's endpoint `peer`. On success they are in the server's memory. The
    /// caller sets the deadline.
    ///
    /// # Errors
    /// If the server refuses the write or ends the channel. No further byte of the write lands then.
    pub async fn write(&self, peer: &FabricAddress, sources: Vec<SharedBytes>, remote: RemoteSpan) -> io::Result<()> {
        let ranges = Vec::from_iter(sources.iter().map(|source| source.range.clone()));
        if ranges.len() > DESCRIPTORS_MAX || ranges.iter().map(|range| range.len() as u64).sum::<u64>() != remote.len {
            return Err(ErrorKind::InvalidInput.into());
        }
        let turn = Arc::clone(&self.turns).acquire_owned().await.expect("the semaphore is never closed");
        let (done, has_landed) = oneshot::channel();
        {
            let mut state = self.link.state.lock();
            let state = state.as_mut().ok_or(ErrorKind::ConnectionAborted)?;
            let id = state.next_id();
            let action = Action::Write { address: remote.address, sources: ranges };
            let request = Request { id, endpoint: peer.clone(), key: remote.key, action };
            self.link.channel.send(&request.encode(), &Vec::from_iter(sources.iter().map(SharedBytes::file)))?;
            state.pending.insert(id, Pending::Write { done, _sources: sources, _turn: turn });
        }
        match has_landed.await {
            Ok(true) => Ok(()),
            Ok(false) => Err(io::Error::other("the server has refused the write, or ended the channel")),
            // The server may still be copying, so only the caller's deadline may end the write.
            Err(_) => pending().await,
        }
    }
}

impl Drop for LocalPathClient {
    fn drop(&mut self) {
        self.link.channel.end();
    }
}

impl fmt::Debug for LocalPathClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalPathClient").field("is_closed", &self.is_closed()).finish_non_exhaustive()
    }
}

impl Link {
    /// Blocks until the channel ends.
    fn take_replies(&self) {
        let mut buffer = [0; MESSAGE_BYTES_MAX];
        let has_server_stopped = loop {
            let Ok((message, mut files)) = self.channel.receive(&mut buffer) else { break false };
            let Some(reply) = Reply::decode(message) else { break message.is_empty() };
            if let Some(state) = &mut *self.state.lock() {
                state.settle(reply, files.pop());
            }
        };
        self.channel.end();
        let state = self.state.lock().take();
        if has_server_stopped && let Some(mut state) = state {
            for request in mem::take(&mut state.pending).into_values() {
                state.finish(request, Outcome::Refused, None);
            }
        }
    }
}

impl State {
    fn next_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    fn settle(&mut self, Reply { id, outcome }: Reply, file: Option<OwnedFd>) {
        if let Some(request) = self.pending.remove(&id) {
            self.finish(request, outcome, file);
        }
    }

    fn finish(&mut self, request: Pending, outcome: Outcome, file: Option<OwnedFd>) {
        match request {
            Pending::Write { done, .. } => {
                // The write may have been dropped.
                let _ = done.send(outcome == Outcome::Written);
            }
            Pending::Map(lookup) => {
                let mapped = match (outcome, file) {
                    (Outcome::Mapped(place), Some(file)) => self.mappings.window(place, file),
                    _ => Err(ErrorKind::PermissionDenied.into()),
                };
                if let Err(error) = &mapped {
                    tracing::debug!(%error, "a window of the local path was not mapped");
                    self.lookups.retain(|known| !Arc::ptr_eq(known, &lookup));
                }
                assert!(lookup.window.set(mapped.ok()).is_ok(), "a request is finished once");
            }
        }
    }
}
