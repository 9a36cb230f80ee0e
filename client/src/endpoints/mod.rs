//! Fabric endpoints. Each data node gets a write endpoint and a read endpoint per stripe, opened
//! on first use and closed when idle.
//!
//! Writes and reads are separate because a rejected write tears down its connection. Nodes are separate because an
//! unresponsive peer closes the endpoint for all its users. On an RDMA card they share one domain, which pins each window
//! once. A [local fault](FabricError::is_local) never counts against a node.

pub(crate) mod buffers;
pub(crate) mod flow;
pub(crate) mod monitor;
pub(crate) mod peer_settings;
pub(crate) mod probe;
pub(crate) mod provider;
pub(crate) mod upkeep;

pub(crate) use crate::session::paths::Direction;

use crate::{
    session::{
        Session,
        paths::{Paths, Traffic},
    },
    stats::Counters,
};
use bytes::Bytes;
use flow::{Flow, Pace};
use futures::future::Either;
use parking_lot::Mutex;
use peer_settings::PeerSettings;
use provider::{LazyProvider, NotReady};
use quarry_fabric::{
    ClientEndpoint, CongestionControl, EndpointConfig, FabricAddress, FabricError, LocalBuffer, OperationError, Pieces,
    Pool, Provider, RemoteSpan, SharedDomains, Wait, has_card,
};
use quarry_proto::v1;
use quarry_wire::{
    ids::{NodeId, RegionEpoch},
    region::RegionRecord,
};
use std::{
    collections::{BTreeSet, HashMap},
    convert::Infallible,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket},
    pin::{Pin, pin},
    sync::{Arc, LazyLock},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// How soon a transfer on a skipped path is aborted again if it has reopened its endpoint.
const ABORT_PAUSE: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub(crate) struct Endpoints {
    provider: LazyProvider,
    /// The local address to bind. If unset, the route to each peer determines it.
    bind: Option<IpAddr>,
    write_window: Arc<Pool>,
    /// Pools that stay registered: the client's own and those created by callers.
    readers: Mutex<Vec<Arc<Pool>>>,
    session: Arc<Session>,
    counters: Arc<Counters>,
    domains: Arc<SharedDomains>,
    settings: PeerSettings,
    flows: Mutex<HashMap<(NodeId, Direction), Arc<Flow>>>,
    /// By node, direction and stripe.
    open: Mutex<HashMap<(NodeId, Direction, usize), Arc<ClientEndpoint>>>,
    /// Counts the aborts of reads, and is locked during each.
    aborts: Mutex<u64>,
    /// How many slabs are armed through each lane.
    lanes: Mutex<HashMap<(NodeId, FabricAddress), usize>>,
}

/// The remote side of a write.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Target<'a> {
    pub(crate) node: NodeId,
    pub(crate) address: &'a FabricAddress,
    pub(crate) provider: &'a str,
    /// Remote address of the first byte.
    pub(crate) at: u64,
    pub(crate) key: u64,
    /// The local endpoint that connects to `address`.
    pub(crate) stripe: usize,
}

/// A region to read from.
#[derive(Debug)]
pub(crate) struct Source {
    node: NodeId,
    /// The epoch of the region record that supplied the address and key.
    pub(crate) epoch: RegionEpoch,
    /// The local endpoint and the remote address of each stripe.
    stripes: Vec<(Arc<ClientEndpoint>, FabricAddress)>,
    /// Remote address of the region's first byte.
    base: u64,
    key: u64,
}

impl Endpoints {
    pub(crate) fn new(
        provider: LazyProvider,
        bind: Option<IpAddr>,
        write_window: Arc<Pool>,
        readers: [Arc<Pool>; 2],
        session: &Arc<Session>,
    ) -> Self {
        let readers = Mutex::new(readers.into());
        Self {
            provider,
            bind,
            write_window,
            readers,
            session: Arc::clone(session),
            counters: Arc::clone(&session.counters),
            domains: Arc::default(),
            settings: PeerSettings::new(Arc::clone(session)),
            flows: Mutex::default(),
            open: Mutex::default(),
            aborts: Mutex::default(),
            lanes: Mutex::default(),
        }
    }

    /// Waits until libfabric is loaded. Every transfer calls this first because loading blocks.
    pub(crate) async fn ready(&self, deadline: Instant) -> Result<(), NotReady> {
        self.provider.ready(deadline).await
    }

    /// Whether [`Self::ready`] has succeeded.
    pub(crate) fn is_ready(&self) -> bool {
        self.provider.is_ready()
    }

    /// Writes `pieces` and then `lent`, `bytes` in total, to `target`. On success the data is visible there.
    ///
    /// A failure does not mark the node as failed: the caller must first rule out a closed lane.
    pub(crate) async fn write(
        &self,
        target: &Target<'_>,
        pieces: Option<&Pieces<LocalBuffer>>,
        lent: Option<&Bytes>,
        bytes: usize,
        wait: Wait,
    ) -> Result<(), OperationError> {
        let bytes = bytes as u64;
        let remote = RemoteSpan { address: target.at, key: target.key, len: bytes };
        let outcome = match self.endpoint(target.node, target.address, target.provider, Direction::Write, target.stripe)
        {
            Ok(endpoint) => {
                let write = pin!(match (pieces.cloned(), lent) {
                    (head, Some(lent)) => Either::Left(endpoint.write_lent(target.address, head, lent, remote, wait)),
                    (Some(local), None) => Either::Right(endpoint.write(target.address, local, remote, wait)),
                    (None, None) => unreachable!("a write has bytes"),
                });
                let outcome = self.guard(target.node, Direction::Write, &endpoint, write).await;
                // `net` waits forever on a lane that closed during the handshake, even once a new lane has its port.
                let is_stuck = outcome == Err(OperationError::NotStarted) && endpoint.in_flight() == 0;
                if is_stuck && !endpoint.provider().is_card() {
                    // Writes that still wait keep the old endpoint until they end.
                    self.open.lock().retain(|_, open| !Arc::ptr_eq(open, &endpoint));
                }
                outcome
            }
            Err(error) => Err(error.into()),
        };
        if outcome.is_ok() {
            self.paths().record_success(target.node, Direction::Write);
            self.counters.writes.add(1);
            self.counters.written_bytes.add(bytes);
        }
        outcome
    }

    /// The transfers with `node` in one direction.
    pub(crate) fn flow(&self, node: NodeId, direction: Direction) -> Arc<Flow> {
        Arc::clone(self.flows.lock().entry((node, direction)).or_default())
    }

    /// The speed of each path that has carried large transfers in `direction`.
    pub(crate) fn paces(&self, direction: Direction) -> Vec<(NodeId, Pace)> {
        let flows = self.flows.lock();
        let flows = flows.iter().filter(|((_, of), _)| *of == direction);
        flows.filter_map(|((node, _), flow)| Some((*node, flow.pace()?))).collect()
    }

    /// When an operation in `direction` last succeeded at `node`.
    pub(crate) fn last_completion(&self, node: NodeId, direction: Direction) -> Option<Instant> {
        self.flows.lock().get(&(node, direction))?.activity.last_completion()
    }

    /// Over how many stripes this client can reach a node that uses `provider`.
    pub(crate) fn stripes(&self, provider: &str) -> usize {
        let own = self.provider.get().ok().filter(|own| is_same_provider(own, provider));
        own.map_or(1, |own| own.stripes())
    }

    /// Prepares to read the region that `record` describes, also through its `further` stripes.
    pub(crate) fn source(&self, record: &RegionRecord, further: Vec<FabricAddress>) -> Result<Source, FabricError> {
        let node = record.region.node;
        let first = FabricAddress::from_bytes(record.address.as_bytes())?;
        let open = |(stripe, address)| {
            Ok((self.endpoint(node, &address, &record.provider, Direction::Read, stripe)?, address))
        };
        let stripes = [first].into_iter().chain(further).enumerate().map(open).collect::<Result<_, FabricError>>()?;
        Ok(Source { node, epoch: record.epoch, stripes, base: record.base, key: record.read_key })
    }

    /// Prepares to read the bytes that `node` has staged. They begin at offset 0, and belong to no region record.
    pub(crate) fn staged_source(&self, node: NodeId, staged: &v1::StagedPage) -> Result<Source, FabricError> {
        let address = FabricAddress::from_bytes(&staged.address)?;
        let stripes = vec![(self.endpoint(node, &address, &staged.provider, Direction::Read, 0)?, address)];
        Ok(Source { node, epoch: RegionEpoch(0), stripes, base: staged.start, key: staged.read_key })
    }

    /// Whether many reads can target `pool`. A card would register all of it for each, unless it is kept.
    pub(crate) fn is_cheap_target(&self, pool: &Arc<Pool>) -> bool {
        let is_kept = self.readers.lock().iter().any(|kept| Arc::ptr_eq(kept, pool));
        is_kept || !has_card()
    }

    /// Whether a write can send `bytes` from where they are. A card would register them first, unless their pool is kept.
    pub(crate) fn is_cheap_source(&self, bytes: &[u8]) -> bool {
        static HAS_CARD: LazyLock<bool> = LazyLock::new(has_card);
        !*HAS_CARD || self.readers.lock().iter().any(|kept| kept.contains(bytes))
    }

    /// Reads `bytes` bytes at `offset` into `local`, which must have that length. The data is not verified.
    /// Workers with consecutive numbers use different stripes.
    pub(crate) async fn read(
        &self,
        source: &Source,
        worker: usize,
        offset: u64,
        bytes: u64,
        local: Pieces<LocalBuffer>,
        wait: Wait,
    ) -> Result<(), OperationError> {
        let remote = RemoteSpan { address: source.base + offset, key: source.key, len: bytes };
        let (endpoint, address) = &source.stripes[worker % source.stripes.len()];
        let began = Instant::now();
        let outcome = loop {
            let aborts = *self.aborts.lock();
            let read = pin!(endpoint.read(address, local.clone(), remote, wait));
            let outcome = self.guard(source.node, Direction::Read, endpoint, read).await;
            if outcome.is_ok() || *self.aborts.lock() == aborts {
                break outcome;
            }
        };
        match &outcome {
            Ok(()) => {
                self.paths().record_success(source.node, Direction::Read);
                self.counters.reads.add(1);
                self.counters.read_bytes.add(bytes);
            }
            Err(error) => self.record_failed_read(source.node, began, error),
        }
        outcome
    }

    fn record_failed_read(&self, node: NodeId, began: Instant, error: &OperationError) {
        self.counters.failures.add(1);
        if error.local_cause().is_some() || self.paths().skips(node, Traffic::Transfer(Direction::Read)) {
            return;
        }
        self.settings.forget(node);
        if matches!(error, OperationError::Deadline | OperationError::NotStarted) {
            self.paths().record_read_timeout(node, began);
        } else {
            self.paths().record_refused_read(node);
        }
    }

    /// Awaits a `transfer` of `endpoint`, and ends it early if its path is skipped or `node` would never accept the
    /// connection. To the caller, a skip is an early timeout.
    async fn guard(
        &self,
        node: NodeId,
        direction: Direction,
        endpoint: &ClientEndpoint,
        transfer: Pin<&mut impl Future<Output = Result<(), OperationError>>>,
    ) -> Result<(), OperationError> {
        let traffic = Traffic::Transfer(direction);
        if self.paths().skips(node, traffic) {
            return Err(OperationError::NotStarted);
        }
        let abort = async { Box::pin(self.abort_when_skipped(node, traffic, endpoint)).await };
        let outcome = tokio::select! {
            biased;
            outcome = self.settings.guard(node, endpoint, transfer) => outcome,
            never = abort, if self.paths().limits().is_some() => match never {},
        };
        match outcome {
            Err(OperationError::Closed) if self.paths().skips(node, traffic) => Err(OperationError::Deadline),
            outcome => outcome,
        }
    }

    /// Dropping a transfer would not do: only closing its endpoint releases its buffer.
    async fn abort_when_skipped(&self, node: NodeId, traffic: Traffic, endpoint: &ClientEndpoint) -> Infallible {
        loop {
            self.paths().until_skipped(node, traffic).await;
            endpoint.abort();
            sleep(ABORT_PAUSE).await;
        }
    }

    fn paths(&self) -> &Paths {
        &self.session.control.paths
    }

    /// Registers a caller's pool with all current and future endpoints.
    pub(crate) fn keep_pool(&self, pool: &Arc<Pool>) {
        let mut readers = self.readers.lock();
        readers.push(Arc::clone(pool));
        for endpoint in self.matching(|_, _| true) {
            endpoint.keep_pool(pool);
        }
    }

    /// Undoes [`keep_pool`](Self::keep_pool).
    pub(crate) fn forget_pool(&self, pool: &Arc<Pool>) {
        let mut readers = self.readers.lock();
        readers.retain(|kept| !Arc::ptr_eq(kept, pool));
        for endpoint in self.matching(|_, _| true) {
            endpoint.forget_pool(pool);
        }
    }

    fn all_readers(&self) -> Vec<Arc<ClientEndpoint>> {
        self.matching(|_, direction| direction == Direction::Read)
    }

    fn matching(&self, is_wanted: impl Fn(NodeId, Direction) -> bool) -> Vec<Arc<ClientEndpoint>> {
        let open = self.open.lock();
        let wanted = open.iter().filter(|((node, direction, _), _)| is_wanted(*node, *direction));
        wanted.map(|(_, it)| Arc::clone(it)).collect()
    }

    /// Backs off from a node after a failed write or Arm.
    pub(crate) fn mark_failed(&self, node: NodeId) {
        self.settings.forget(node);
        self.paths().record_failed_write(node);
    }

    /// Ends the backoff after failed reads, because a new read key explains them.
    pub(crate) fn clear_failures(&self, node: NodeId) {
        self.paths().forgive_reads(node);
    }

    /// Nodes to avoid now.
    pub(crate) fn avoided(&self, direction: Direction) -> BTreeSet<NodeId> {
        self.paths().avoided(direction)
    }

    pub(crate) fn set_congestion_control(&self, algorithm: CongestionControl) {
        *self.provider.congestion_control.lock() = Some(algorithm);
    }

    /// Ends the reads in flight. Those that are still awaited start again.
    pub(crate) fn abort_reads(&self) {
        let mut aborts = self.aborts.lock();
        *aborts += 1;
        self.all_readers().iter().for_each(|endpoint| endpoint.abort());
    }

    /// Like [`Self::abort_reads`], for one node.
    pub(crate) fn abort_reads_from(&self, source: &Source) {
        let mut aborts = self.aborts.lock();
        *aborts += 1;
        source.stripes.iter().for_each(|(endpoint, _)| endpoint.abort());
    }

    /// Records that a slab is armed through this lane.
    pub(crate) fn retain_lane(&self, node: NodeId, lane: &FabricAddress) {
        *self.lanes.lock().entry((node, lane.clone())).or_default() += 1;
    }

    /// Undoes [`Self::retain_lane`]. Disconnects only when no slab uses the lane, because new connections start slowly.
    pub(crate) fn release_lane(&self, node: NodeId, lane: &FabricAddress) {
        let unused = {
            let mut lanes = self.lanes.lock();
            let name = (node, lane.clone());
            let uses = lanes.get_mut(&name).map_or(0, |uses| {
                *uses -= 1;
                *uses
            });
            uses == 0 && lanes.remove(&name).is_some()
        };
        if unused {
            self.forget_lane(node, lane);
        }
    }

    /// Disconnects from a closed or unused lane.
    pub(crate) fn forget_lane(&self, node: NodeId, lane: &FabricAddress) {
        for endpoint in self.matching(|to, direction| (to, direction) == (node, Direction::Write)) {
            endpoint.disconnect(lane);
        }
    }

    pub(crate) fn close(&self) {
        let all: Vec<_> = self.open.lock().drain().map(|(_, endpoint)| endpoint).collect();
        for endpoint in all {
            endpoint.close();
        }
    }

    fn endpoint(
        &self,
        node: NodeId,
        address: &FabricAddress,
        provider: &str,
        direction: Direction,
        stripe: usize,
    ) -> Result<Arc<ClientEndpoint>, FabricError> {
        // Always lock `readers` before `open`, so that a new endpoint cannot miss a concurrently registered pool.
        let readers = self.readers.lock();
        let mut open = self.open.lock();
        if let Some(endpoint) = open.get(&(node, direction, stripe)) {
            return Ok(Arc::clone(endpoint));
        }
        let used = open.values().map(|endpoint| endpoint.provider()).find(|used| used.name() == provider);
        let provider = used.cloned().map_or_else(|| self.provider_for(provider), Ok)?;
        let config = self.config(provider, address);
        let endpoint = ClientEndpoint::of_stripe(config, stripe).sharing(&self.domains);
        let endpoint = Arc::new(endpoint.reporting_to(&self.flow(node, direction).activity));
        if direction == Direction::Write {
            endpoint.keep_pool(&self.write_window);
        }
        readers.iter().for_each(|pool| endpoint.keep_pool(pool));
        open.insert((node, direction, stripe), Arc::clone(&endpoint));
        upkeep::make_room_for(open.len());
        Ok(endpoint)
    }

    /// An endpoint that carries no transfer and belongs to the caller.
    fn separate_endpoint(&self, address: &FabricAddress, provider: &str) -> Result<ClientEndpoint, FabricError> {
        Ok(ClientEndpoint::new(self.config(self.provider_for(provider)?, address)).sharing(&self.domains))
    }

    fn config(&self, provider: Provider, address: &FabricAddress) -> EndpointConfig {
        EndpointConfig {
            provider: provider.with_congestion_control(self.provider.congestion_control.lock().clone()),
            bind: self.bind.or_else(|| address.ip().and_then(local_address_towards)).unwrap_or(LOOPBACK),
            port: None,
            spin: EndpointConfig::SPIN,
        }
    }

    /// Maps a peer's provider name to a local provider.
    fn provider_for(&self, named: &str) -> Result<Provider, FabricError> {
        let own = self.provider.get()?;
        if is_same_provider(&own, named) { Ok(own) } else { Provider::named(named) }
    }
}

/// libfabric 1.18 renamed `net` to `tcp`, so the two are equivalent.
fn is_same_provider(own: &Provider, named: &str) -> bool {
    let sockets = ["net", "tcp"];
    named == own.name() || sockets.contains(&named) && sockets.contains(&own.name())
}

const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// The local address that routes to `peer`. Sends no packets.
fn local_address_towards(peer: IpAddr) -> Option<IpAddr> {
    let any = if peer.is_ipv4() { IpAddr::V4(Ipv4Addr::UNSPECIFIED) } else { IpAddr::V6(Ipv6Addr::UNSPECIFIED) };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    // The port does not matter: connecting a datagram socket only chooses a route.
    socket.connect((peer, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// The minimum throughput that operation timeouts allow for.
const SLOWEST_BYTES_PER_SECOND: u64 = 32 << 20;

/// How long `bytes` may take on the slowest fabric.
pub(crate) fn transfer_time(bytes: usize) -> Duration {
    Duration::from_millis(bytes as u64 * 1000 / SLOWEST_BYTES_PER_SECOND)
}
