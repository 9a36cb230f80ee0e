//! An in-memory fabric with fault injection, for tests.
//!
//! It can delay, reorder, stall and lose operations. It reproduces this behaviour, measured on `net` and `tcp`:
//!
//! - A key is checked once, on arrival. A started operation continues after its registration is closed, but stops
//!   immediately when the target's endpoint is closed.
//! - An invalid key or range tears down the connection, which fails all operations in flight on it.
//! - A completed write is in the target's memory. A failed one may have landed in part.
//! - Posting to an unreachable peer fails with `EAGAIN`.
//!
//! [`FakeNetwork::of_cards`] adds two traits of ConnectX cards: the key that was freed last is issued next, and peers
//! name memory by its virtual address.
//!
//! One lock guards the whole network, including the copies, so no bytes land after a close returns.

use crate::{
    Access, FabricAddress, FabricError,
    backend::raw::{BindAddress, Completion, CompletionError, Direction, Piece, PostRequest, strerror},
    memory::copy::copy_opaque,
};
use parking_lot::{Condvar, Mutex, MutexGuard};
use rustix::{
    event::{EventfdFlags, eventfd},
    fd::{AsRawFd, OwnedFd},
};
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    fmt,
    net::IpAddr,
    os::fd::RawFd,
    sync::{Arc, LazyLock, Weak},
    time::Duration,
};
use tokio::time::Instant;

/// The size of an endpoint's transmit queue.
pub(crate) const DEPTH: usize = 256;
/// Longest sleep of the network thread before it checks whether the network was dropped.
const IDLE_INTERVAL: Duration = Duration::from_millis(50);
/// How often a stalled operation is checked for release.
const HOLD_INTERVAL: Duration = Duration::from_millis(1);

/// The faults that a fake network injects.
#[derive(Debug, Clone)]
pub struct Faults {
    /// Minimum delay of an operation. Delays are random, so operations can be reordered.
    pub delay_least: Duration,
    /// Maximum delay of an operation.
    pub delay_most: Duration,
    /// Bytes transferred per step.
    pub step_bytes: usize,
    /// Time between two steps of one operation.
    pub step_gap: Duration,
    /// Per thousand operations, this many never arrive, and as many again arrive but never complete.
    pub lost_per_mille: u64,
    /// The number of polls needed to find a signalled completion, at least one. Earlier polls permit sleeping. This
    /// models `net` in libfabric 1.17, which reads a reply's header in one poll and its payload in the next.
    pub polls: usize,
    /// How long it blocks the calling thread to register memory, and to release it again.
    pub pinning: Duration,
}

impl Default for Faults {
    fn default() -> Self {
        Self {
            delay_least: Duration::ZERO,
            delay_most: Duration::from_micros(200),
            step_bytes: 64 << 10,
            step_gap: Duration::ZERO,
            lost_per_mille: 0,
            polls: 1,
            pinning: Duration::ZERO,
        }
    }
}

/// An in-process network, shared by its clones. Open endpoints on it with [`Provider::fake`](crate::Provider::fake).
#[derive(Clone)]
pub struct FakeNetwork(Arc<Shared>);

struct Shared {
    state: Mutex<State>,
    /// Notified when an operation is posted or released.
    changed: Condvar,
}

struct State {
    faults: Faults,
    rng_state: u64,
    last_number: u64,
    last_port: u16,
    /// The stack of freed remote keys, if the network imitates cards.
    freed_keys: Option<Vec<u64>>,
    /// Registrations, by domain and key.
    regions: HashMap<(u64, u64), RegisteredMemory>,
    endpoints: HashMap<u64, FakeEndpoint>,
    addresses: HashMap<FabricAddress, u64>,
    /// Operations in flight, by the time of their next step.
    transfers: BTreeMap<(Instant, u64), Transfer>,
    /// Operations to these peers stall after their first step.
    held: BTreeSet<FabricAddress>,
}

#[derive(Clone, Copy)]
struct RegisteredMemory {
    start: *mut u8,
    length: usize,
    access: Access,
}

// SAFETY: the pointer is used only under the network's lock, after checking that its endpoint is still open.
unsafe impl Send for RegisteredMemory {}

/// An open endpoint.
struct FakeEndpoint {
    domain: u64,
    address: FabricAddress,
    peers: HashMap<u64, FabricAddress>,
    /// Each completion, with the number of polls that will still miss it.
    completions: Vec<(usize, Completion)>,
    event: Arc<OwnedFd>,
}

/// Local bytes of a transfer.
struct Local {
    start: *mut u8,
    length: usize,
}

/// An operation in flight.
struct Transfer {
    from: u64,
    to: FabricAddress,
    direction: Direction,
    local: Vec<Local>,
    remote_address: u64,
    remote_key: u64,
    context: usize,
    length: usize,
    done: usize,
    delivery: Delivery,
    /// The target endpoint and memory, once the key was accepted.
    begun: Option<(u64, *mut u8)>,
}

// SAFETY: the initiator and the target keep this memory alive until they are closed. Each step checks under the
// network's lock that both are open.
unsafe impl Send for Transfer {}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Delivery {
    Whole,
    NeverArrives,
    NeverAnswered,
}

impl FakeNetwork {
    /// A network whose randomness is drawn from `seed`.
    ///
    /// # Errors
    /// [`FabricError::System`] if its thread cannot be started.
    pub fn new(seed: u64) -> Result<Self, FabricError> {
        let state = State {
            faults: Faults::default(),
            rng_state: seed,
            last_number: 0,
            last_port: 1024,
            freed_keys: None,
            regions: HashMap::new(),
            endpoints: HashMap::new(),
            addresses: HashMap::new(),
            transfers: BTreeMap::new(),
            held: BTreeSet::new(),
        };
        let shared = Arc::new(Shared { state: Mutex::new(state), changed: Condvar::new() });
        let weak = Arc::downgrade(&shared);
        let thread = std::thread::Builder::new().name("fabric-fake".to_owned());
        thread.spawn(move || run(&weak)).map_err(|error| FabricError::System {
            call: "starting the fake's thread",
            text: error.to_string(),
            hint: "",
        })?;
        Ok(Self(shared))
    }

    /// Like [`new`](Self::new), for a provider that [chooses its keys](crate::Provider::chooses_keys).
    ///
    /// # Errors
    /// As for [`new`](Self::new).
    pub fn of_cards(seed: u64) -> Result<Self, FabricError> {
        let network = Self::new(seed)?;
        network.state().freed_keys = Some(Vec::new());
        Ok(network)
    }

    /// The network of cards on which the provider named `fake` works.
    ///
    /// # Errors
    /// As for [`new`](Self::new).
    pub fn of_process() -> Result<&'static Self, FabricError> {
        static NETWORK: LazyLock<Result<FakeNetwork, FabricError>> = LazyLock::new(|| FakeNetwork::of_cards(0));
        NETWORK.as_ref().map_err(Clone::clone)
    }

    pub(crate) fn has_cards(&self) -> bool {
        self.state().freed_keys.is_some()
    }

    /// Sets the faults. Delays and losses apply only to new operations; the rest also applies to those in flight.
    pub fn set(&self, faults: Faults) {
        self.state().faults = faults;
    }

    /// Stalls operations to `peer` after their first step until [`release`](Self::release), as if their sender were
    /// stopped.
    pub fn hold(&self, peer: &FabricAddress) {
        self.state().held.insert(peer.clone());
    }

    /// Resumes the stalled operations to `peer`.
    pub fn release(&self, peer: &FabricAddress) {
        self.state().held.remove(peer);
        self.0.changed.notify_all();
    }

    /// The number of unfinished operations to `peer` that have transferred some bytes.
    #[must_use]
    pub fn transfers_in_flight(&self, peer: &FabricAddress) -> usize {
        self.state().transfers.values().filter(|transfer| transfer.to == *peer && transfer.done > 0).count()
    }

    pub(crate) fn open_domain(&self) -> Domain {
        let number = self.state().number();
        Domain { network: self.clone(), number }
    }

    #[expect(clippy::disallowed_methods, reason = "a card blocks the thread too")]
    fn wait_for_pinning(&self) {
        let pinning = self.state().faults.pinning;
        std::thread::sleep(pinning);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock()
    }
}

impl PartialEq for FakeNetwork {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for FakeNetwork {}

impl fmt::Debug for FakeNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FakeNetwork").field("faults", &self.state().faults).finish_non_exhaustive()
    }
}

/// Runs due steps until the network is dropped.
fn run(network: &Weak<Shared>) {
    while let Some(shared) = network.upgrade() {
        let mut state = shared.state.lock();
        let now = Instant::now();
        let next = state.transfers.first_key_value().map(|((due, _), _)| *due);
        match next {
            Some(due) if due <= now => {
                if let Some((_, transfer)) = state.transfers.pop_first() {
                    state.step(transfer, now);
                }
            }
            next => {
                let pause = next.map_or(IDLE_INTERVAL, |due| due.saturating_duration_since(now).min(IDLE_INTERVAL));
                shared.changed.wait_for(&mut state, pause);
            }
        }
    }
}

impl State {
    fn number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    fn draw(&mut self) -> u64 {
        // SplitMix64.
        self.rng_state = self.rng_state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let z = (self.rng_state ^ (self.rng_state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    fn delay(&mut self) -> Duration {
        let Faults { delay_least, delay_most, .. } = self.faults;
        let span = u64::try_from(delay_most.saturating_sub(delay_least).as_nanos()).unwrap_or(u64::MAX);
        delay_least + Duration::from_nanos(self.draw() % span.saturating_add(1).max(1))
    }

    fn put(&mut self, due: Instant, transfer: Transfer) {
        let number = self.number();
        self.transfers.insert((due, number), transfer);
    }

    fn complete(&mut self, endpoint: u64, completion: Completion) {
        let hidden = self.faults.polls.saturating_sub(1);
        let Some(endpoint) = self.endpoints.get_mut(&endpoint) else { return };
        endpoint.completions.push((hidden, completion));
        notify(&endpoint.event);
    }

    /// Fails `first` and all other operations in flight on its connection.
    fn tear_down(&mut self, first: Transfer) {
        let from = first.from;
        let to = first.to.clone();
        let same_connection = |transfer: &Transfer| {
            transfer.from == from && transfer.to == to && transfer.delivery != Delivery::NeverArrives
        };
        let others: Vec<Transfer> =
            self.transfers.extract_if(.., |_, transfer| same_connection(transfer)).map(|(_, it)| it).collect();
        for transfer in std::iter::once(first).chain(others) {
            let text = format!("{} (fake: the connection was torn down)", strerror(libc::ECANCELED));
            let failure = CompletionError { errno: libc::ECANCELED, provider_errno: libc::ENOTCONN, text };
            self.complete(transfer.from, Completion { context: transfer.context, outcome: Err(failure) });
        }
    }

    /// Checks an arriving operation's key, access and bounds, and returns its target memory.
    fn accept(&self, transfer: &Transfer, domain: u64) -> Option<*mut u8> {
        let registered = self.regions.get(&(domain, transfer.remote_key))?;
        let wanted = match transfer.direction {
            Direction::Write => Access::RemoteWrite,
            Direction::Read => Access::RemoteRead,
        };
        let base = if self.freed_keys.is_some() { registered.start.addr() } else { 0 };
        let start = usize::try_from(transfer.remote_address).ok()?.checked_sub(base)?;
        let end = start.checked_add(transfer.length)?;
        if [wanted, Access::RemoteReadWrite].contains(&registered.access) && end <= registered.length {
            Some(registered.start.wrapping_add(start))
        } else {
            None
        }
    }

    /// Transfers the next bytes of an operation. The first step also checks its key.
    fn step(&mut self, mut transfer: Transfer, now: Instant) {
        // The initiator was closed, so its buffer may have been reused.
        if !self.endpoints.contains_key(&transfer.from) {
            return;
        }
        if transfer.delivery == Delivery::NeverArrives {
            return self.put(now + IDLE_INTERVAL, transfer);
        }
        if transfer.done == transfer.length {
            // All bytes arrived, but the completion is lost.
            return self.put(now + IDLE_INTERVAL, transfer);
        }
        let listener = self.addresses.get(&transfer.to).copied();
        let remote = match (transfer.begun, listener) {
            (Some((target, memory)), Some(listener)) if target == listener => memory,
            (None, Some(listener)) => match self.accept(&transfer, self.endpoints[&listener].domain) {
                Some(memory) => {
                    transfer.begun = Some((listener, memory));
                    memory
                }
                None => return self.tear_down(transfer),
            },
            // The target's endpoint was closed or replaced.
            _ => return self.tear_down(transfer),
        };
        if transfer.done > 0 && self.held.contains(&transfer.to) {
            return self.put(now + HOLD_INTERVAL, transfer);
        }
        let bytes = self.faults.step_bytes.clamp(1, transfer.length - transfer.done);
        move_bytes(&transfer, remote, bytes);
        transfer.done += bytes;
        if transfer.done < transfer.length {
            self.put(now + self.faults.step_gap, transfer);
        } else if transfer.delivery == Delivery::NeverAnswered {
            self.put(now + IDLE_INTERVAL, transfer);
        } else {
            self.complete(transfer.from, Completion { context: transfer.context, outcome: Ok(()) });
        }
    }
}

/// Copies the next `bytes` bytes of a transfer. `remote` is the start of its target memory.
fn move_bytes(transfer: &Transfer, remote: *mut u8, bytes: usize) {
    let mut at = transfer.done;
    let end = transfer.done + bytes;
    let mut piece_start = 0;
    for piece in &transfer.local {
        let piece_end = piece_start + piece.length;
        if at < end && at < piece_end && at >= piece_start {
            let count = (end - at).min(piece_end - at);
            let local = piece.start.wrapping_add(at - piece_start);
            let there = remote.wrapping_add(at);
            let (from, to) = match transfer.direction {
                Direction::Write => (local, there),
                Direction::Read => (there, local),
            };
            // SAFETY: the open initiator keeps the piece alive and the open target its registered memory. The range was
            // checked on arrival, and the network's lock keeps both endpoints open.
            unsafe { copy_opaque(from, to, count) };
            at += count;
        }
        piece_start = piece_end;
    }
}

#[expect(clippy::host_endian_bytes, reason = "an event counter is in the host's order")]
fn notify(event: &OwnedFd) {
    if let Err(error) = rustix::io::write(event, &1_u64.to_ne_bytes()) {
        tracing::error!(%error, "failed to wake a fake endpoint");
    }
}

/// A protection domain: the scope in which memory keys are valid.
pub(crate) struct Domain {
    network: FakeNetwork,
    number: u64,
}

impl Domain {
    pub(crate) fn virtual_addresses(&self) -> bool {
        self.network.has_cards()
    }

    pub(crate) fn register(
        &self,
        start: *mut u8,
        length: usize,
        access: Access,
        key: u64,
    ) -> Result<Region, FabricError> {
        self.network.wait_for_pinning();
        let mut state = self.network.state();
        let key = match &mut state.freed_keys {
            Some(freed) if access != Access::Local => match freed.pop() {
                Some(reused) => reused,
                None => state.draw(),
            },
            _ => key,
        };
        if state.regions.contains_key(&(self.number, key)) {
            return Err(FabricError::KeyInUse { key });
        }
        state.regions.insert((self.number, key), RegisteredMemory { start, length, access });
        Ok(Region { network: self.network.clone(), domain: self.number, key })
    }

    pub(crate) fn open_endpoint(&self, source: &BindAddress) -> Result<RawEndpoint, FabricError> {
        let IpAddr::V4(ip) = source.ip else {
            let expected = "an IPv4 address".to_owned();
            let found = source.ip.to_string();
            return Err(FabricError::BadAddress { expected, found });
        };
        let system =
            |error: rustix::io::Errno| FabricError::System { call: "eventfd", text: error.to_string(), hint: "" };
        let event = Arc::new(eventfd(0, EventfdFlags::NONBLOCK | EventfdFlags::CLOEXEC).map_err(system)?);
        let mut state = self.network.state();
        let address = loop {
            let port = source.port.unwrap_or_else(|| {
                state.last_port = state.last_port.checked_add(1).unwrap_or(1025);
                state.last_port
            });
            let address = FabricAddress::of_socket(ip, port);
            if !state.addresses.contains_key(&address) {
                break address;
            }
            if source.port.is_some() {
                return Err(FabricError::AddressInUse { ip: source.ip, port });
            }
        };
        let number = state.number();
        state.addresses.insert(address.clone(), number);
        let endpoint = FakeEndpoint {
            domain: self.number,
            address: address.clone(),
            peers: HashMap::new(),
            completions: Vec::new(),
            event: Arc::clone(&event),
        };
        state.endpoints.insert(number, endpoint);
        drop(state);
        Ok(RawEndpoint { network: self.network.clone(), number, address, event })
    }
}

/// A registration. Closed on drop.
pub(crate) struct Region {
    network: FakeNetwork,
    domain: u64,
    key: u64,
}

impl Region {
    pub(crate) fn key(&self) -> u64 {
        self.key
    }
}

impl Drop for Region {
    fn drop(&mut self) {
        self.network.wait_for_pinning();
        let mut state = self.network.state();
        let is_remote = state.regions.remove(&(self.domain, self.key)).is_some_and(|it| it.access != Access::Local);
        if let Some(freed) = state.freed_keys.as_mut()
            && is_remote
        {
            freed.push(self.key);
        }
    }
}

/// An open endpoint; closed when dropped.
pub(crate) struct RawEndpoint {
    network: FakeNetwork,
    number: u64,
    address: FabricAddress,
    event: Arc<OwnedFd>,
}

impl RawEndpoint {
    pub(crate) fn descriptor(&self) -> RawFd {
        self.event.as_raw_fd()
    }

    pub(crate) fn address(&self) -> FabricAddress {
        self.address.clone()
    }

    fn with<R>(&self, work: impl FnOnce(&mut FakeEndpoint) -> R) -> R {
        let mut state = self.network.state();
        work(state.endpoints.get_mut(&self.number).expect("the endpoint exists until it is dropped"))
    }

    pub(crate) fn insert(&self, address: &FabricAddress) -> u64 {
        let number = self.network.state().number();
        self.with(|endpoint| endpoint.peers.insert(number, address.clone()));
        number
    }

    pub(crate) fn remove(&self, peer: u64) {
        self.with(|endpoint| endpoint.peers.remove(&peer));
    }

    pub(crate) fn post(&self, request: &PostRequest, pieces: impl Iterator<Item = Piece>) -> i32 {
        let mut state = self.network.state();
        let peers = &state.endpoints[&self.number].peers;
        let Some(to) = peers.get(&request.peer).cloned() else { return -libc::EINVAL };
        if !state.addresses.contains_key(&to) {
            return -libc::EAGAIN;
        }
        let local: Vec<Local> = pieces.map(|piece| Local { start: piece.start, length: piece.length }).collect();
        let lost = state.faults.lost_per_mille;
        let roll = state.draw() % 1_000;
        let transfer = Transfer {
            from: self.number,
            to,
            direction: request.direction,
            length: local.iter().map(|piece| piece.length).sum(),
            local,
            remote_address: request.remote_address,
            remote_key: request.remote_key,
            context: request.context.addr(),
            done: 0,
            delivery: match roll {
                roll if roll < lost => Delivery::NeverArrives,
                roll if roll < lost * 2 => Delivery::NeverAnswered,
                _ => Delivery::Whole,
            },
            begun: None,
        };
        #[expect(clippy::disallowed_methods, reason = "the network's thread does not share a caller's paused clock")]
        let due = Instant::from_std(std::time::Instant::now()) + state.delay();
        state.put(due, transfer);
        drop(state);
        self.network.0.changed.notify_all();
        0
    }

    pub(crate) fn progress(&self) -> Vec<Completion> {
        self.with(|endpoint| {
            let found = endpoint.completions.extract_if(.., |(hidden, _)| *hidden == 0);
            let found = found.map(|(_, completion)| completion).collect();
            endpoint.completions.iter_mut().for_each(|(hidden, _)| *hidden -= 1);
            found
        })
    }

    pub(crate) fn may_sleep(&self) -> bool {
        let reports_pending = self.network.state().faults.polls <= 1;
        self.with(|endpoint| {
            if reports_pending && !endpoint.completions.is_empty() {
                return false;
            }
            // Reset the eventfd. An error only means that it was not signalled.
            let _ = rustix::io::read(&endpoint.event, &mut [0; 8]);
            true
        })
    }
}

impl Drop for RawEndpoint {
    /// Stops all transfers through this endpoint.
    fn drop(&mut self) {
        let mut state = self.network.state();
        let Some(endpoint) = state.endpoints.remove(&self.number) else { return };
        state.addresses.remove(&endpoint.address);
        state.transfers.retain(|_, transfer| transfer.from != self.number);
    }
}
