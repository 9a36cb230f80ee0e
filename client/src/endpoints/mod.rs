//! Fabric endpoints. Each data node gets a write endpoint and a read endpoint per rail and stripe, opened
//! on first use and closed when idle.
//!
//! Writes and reads are separate because a rejected write tears down its connection. Nodes are separate because an
//! unresponsive peer closes the endpoint for all its users. On an RDMA card they share one domain, which pins each window
//! once. A [local fault](FabricError::is_local) never counts against a node.

pub(crate) mod buffers;
pub(crate) mod flow;
pub(crate) mod monitor;
pub(crate) mod peer_settings;
pub(crate) mod pinning;
pub(crate) mod probe;
pub(crate) mod provider;
pub(crate) mod rails;
mod source;
pub(crate) mod upkeep;

pub(crate) use crate::session::paths::Direction;
pub(crate) use source::Source;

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
    Activity, ClientEndpoint, CongestionControl, EndpointConfig, FabricAddress, FabricError, LocalBuffer,
    OperationError, Pieces, Pool, Provider, RemoteSpan, SharedDomains, Wait,
};
use quarry_wire::{ids::NodeId, limits::RAILS_MAX};
use rails::{RailKey, Rails, Route};
use std::{
    collections::{BTreeSet, HashMap},
    convert::Infallible,
    pin::{Pin, pin},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// How soon a transfer on a skipped path is aborted again if it has reopened its endpoint.
const ABORT_PAUSE: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub(crate) struct Endpoints {
    provider: LazyProvider,
    pub(crate) rails: Rails,
    has_used_card: AtomicBool,
    write_window: Arc<Pool>,
    /// Pools that stay registered: the client's own and those created by callers.
    readers: Mutex<Vec<Arc<Pool>>>,
    session: Arc<Session>,
    counters: Arc<Counters>,
    domains: Arc<SharedDomains>,
    settings: PeerSettings,
    flows: Mutex<HashMap<(NodeId, u32, Direction), Arc<Flow>>>,
    open: Mutex<HashMap<Way, Arc<ClientEndpoint>>>,
    replaced: Mutex<Vec<(Way, Weak<ClientEndpoint>)>>,
    /// Counts the aborts of reads, and is locked during each.
    aborts: Mutex<u64>,
    /// How many slabs are armed through each lane.
    lanes: Mutex<HashMap<(NodeId, FabricAddress), usize>>,
}

/// Names an endpoint.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Way {
    node: NodeId,
    direction: Direction,
    rail: u32,
    stripe: usize,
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
    pub(crate) rail: u32,
    /// The local endpoint that connects to `address`.
    pub(crate) stripe: usize,
}

impl Endpoints {
    pub(crate) fn new(
        provider: LazyProvider,
        rails: Rails,
        write_window: Arc<Pool>,
        readers: [Arc<Pool>; 2],
        session: &Arc<Session>,
    ) -> Self {
        let readers = Mutex::new(readers.into());
        Self {
            provider,
            rails,
            has_used_card: AtomicBool::new(false),
            replaced: Mutex::default(),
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
        let way = Way { node: target.node, direction: Direction::Write, rail: target.rail, stripe: target.stripe };
        let outcome = match self.endpoint(way, target.address, target.provider) {
            Ok(endpoint) => {
                let write = pin!(match (pieces.cloned(), lent) {
                    (head, Some(lent)) => Either::Left(endpoint.write_lent(target.address, head, lent, remote, wait)),
                    (Some(local), None) => Either::Right(endpoint.write(target.address, local, remote, wait)),
                    (None, None) => unreachable!("a write has bytes"),
                });
                let outcome = self.guard(way, &endpoint, write).await;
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

    /// The transfers with `node` on one rail in one direction.
    pub(crate) fn flow(&self, node: NodeId, rail: u32, direction: Direction) -> Arc<Flow> {
        Arc::clone(self.flows.lock().entry((node, rail, direction)).or_default())
    }

    /// The speed of each node that has carried large transfers in `direction`, on its fastest rail.
    pub(crate) fn paces(&self, direction: Direction) -> Vec<(NodeId, Pace)> {
        let flows = self.flows.lock();
        let flows = flows.iter().filter(|((.., of), _)| *of == direction);
        let mut paces: Vec<_> = flows.filter_map(|((node, ..), flow)| Some((*node, flow.pace()?))).collect();
        paces.sort_unstable_by_key(|(node, pace)| (*node, pace.per_mib));
        paces.dedup_by_key(|(node, _)| *node);
        paces
    }

    /// When an operation in `direction` last succeeded on a rail of `node`.
    pub(crate) fn last_completion(&self, node: NodeId, rail: u32, direction: Direction) -> Option<Instant> {
        self.flows.lock().get(&(node, rail, direction))?.activity.last_completion()
    }

    /// Over how many stripes this client can reach a node that uses `provider`.
    pub(crate) fn stripes(&self, provider: &str) -> usize {
        let own = self.provider.get().ok().filter(|own| is_same_provider(own, provider));
        own.map_or(1, |own| own.stripes())
    }

    /// Awaits a `transfer` of `endpoint`, and ends it early if its path is skipped, its rail has failed, or the node would
    /// never accept the connection. To the caller, a skip is an early timeout.
    async fn guard(
        &self,
        way: Way,
        endpoint: &ClientEndpoint,
        transfer: Pin<&mut impl Future<Output = Result<(), OperationError>>>,
    ) -> Result<(), OperationError> {
        let (node, traffic) = (way.node, Traffic::Transfer(way.direction));
        let has_rail_failed = self.rails.has_failed(node, way.rail);
        if self.paths().skips(node, traffic) || has_rail_failed == Some(true) {
            return Err(OperationError::NotStarted);
        }
        let abort = async { Box::pin(self.abort_when_skipped(node, traffic, endpoint)).await };
        let stalled = async {
            sleep(rails::monitor::stall(&self.session)).await;
            Box::pin(self.abort_when_rail_fails(way, endpoint)).await
        };
        let began = Instant::now();
        let outcome = tokio::select! {
            biased;
            outcome = self.settings.guard(node, endpoint, transfer) => outcome,
            never = abort, if self.paths().limits().is_some() => match never {},
            never = stalled, if has_rail_failed.is_some() => match never {},
        };
        if has_rail_failed.is_some() && began.elapsed() >= rails::LAG_MIN {
            self.check_pace(way, Duration::ZERO);
        }
        match outcome {
            Err(OperationError::Closed) if self.paths().skips(node, traffic) => Err(OperationError::Deadline),
            outcome => outcome,
        }
    }

    async fn abort_when_rail_fails(&self, way: Way, endpoint: &ClientEndpoint) -> Infallible {
        let Way { node, direction, rail, .. } = way;
        let stall = rails::monitor::stall(&self.session);
        loop {
            let is_quiet = self.last_completion(node, rail, direction).is_none_or(|at| at.elapsed() >= stall);
            if is_quiet {
                self.check_pace(way, stall);
                self.rails.judge(node, rail).await;
            }
            if self.rails.has_failed(node, rail) == Some(true) {
                endpoint.abort();
            }
            sleep(if self.rails.has_failed(node, rail) == Some(true) { ABORT_PAUSE } else { stall }).await;
        }
    }

    /// Has the rail of `way` tested if it lags far behind the node's others, or is `quiet_for` a time while they are unused.
    fn check_pace(&self, Way { node, direction, rail, .. }: Way, quiet_for: Duration) {
        let (own, best) = {
            let flows = self.flows.lock();
            let pace = |rail| flows.get(&(node, rail, direction))?.pace().map(|pace| pace.per_mib);
            (pace(rail), (0..).take(RAILS_MAX).filter(|other| *other != rail).filter_map(pace).min())
        };
        let own = own.unwrap_or_default().max(quiet_for);
        let is_lagging = match best {
            Some(best) => own > best * rails::SLOWER_MAX,
            None => !quiet_for.is_zero(),
        };
        if is_lagging {
            self.rails.suspect_of_lagging(node, rail);
        }
    }

    /// Whether the rail is to blame for a transfer that ended with `error`. May probe it, within `wait`.
    pub(crate) async fn is_rail_at_fault(&self, node: NodeId, rail: u32, error: &OperationError, wait: Wait) -> bool {
        match self.rails.has_failed(node, rail) {
            // A transfer that timed out has had its rail probed.
            Some(false) if !matches!(error, OperationError::Deadline | OperationError::NotStarted) => {
                Box::pin(wait.restarted().run(&Activity::default(), self.rails.judge(node, rail))).await == Some(true)
            }
            known => known == Some(true),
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
        let mut replaced = self.replaced.lock();
        replaced.retain(|(_, endpoint)| endpoint.strong_count() > 0);
        let replaced = replaced.iter().filter_map(|(way, endpoint)| Some((way, endpoint.upgrade()?)));
        let all = open.iter().map(|(way, endpoint)| (way, Arc::clone(endpoint))).chain(replaced);
        all.filter(|(way, _)| is_wanted(way.node, way.direction)).map(|(_, endpoint)| endpoint).collect()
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
    pub(crate) fn abort_reads_from(&self, node: NodeId) {
        let mut aborts = self.aborts.lock();
        *aborts += 1;
        self.matching(|from, direction| (from, direction) == (node, Direction::Read)).iter().for_each(|it| it.abort());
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

    fn endpoint(&self, way: Way, address: &FabricAddress, provider: &str) -> Result<Arc<ClientEndpoint>, FabricError> {
        let Way { node, direction, rail, stripe } = way;
        let route = self.rails.route(node, rail);
        // Always lock `readers` before `open`, so that a new endpoint cannot miss a concurrently registered pool.
        let readers = self.readers.lock();
        let mut open = self.open.lock();
        // The route of rail 0 changes once the rails are known, and any route when the node restarts with others.
        let fits = |endpoint: &&Arc<ClientEndpoint>| {
            route
                .as_ref()
                .is_none_or(|it| it.local == endpoint.bind() && is_same_provider(endpoint.provider(), provider))
        };
        if let Some(endpoint) = open.get(&way).filter(fits) {
            return Ok(Arc::clone(endpoint));
        }
        let used = open.values().map(|endpoint| endpoint.provider()).find(|used| used.name() == provider);
        let provider = used.cloned().map_or_else(|| self.provider_for(provider), Ok)?;
        self.has_used_card.fetch_or(provider.is_card(), Ordering::Relaxed);
        let config = self.config(provider, route.as_ref(), address);
        let endpoint = ClientEndpoint::of_stripe(config, rail as usize + stripe).sharing(&self.domains);
        let endpoint = Arc::new(endpoint.reporting_to(&self.flow(node, rail, direction).activity));
        if direction == Direction::Write {
            endpoint.keep_pool(&self.write_window);
        }
        readers.iter().for_each(|pool| endpoint.keep_pool(pool));
        if let Some(replaced) = open.insert(way, Arc::clone(&endpoint)) {
            // Its transfers may go on, and must still be found by an abort.
            self.replaced.lock().push((way, Arc::downgrade(&replaced)));
        }
        upkeep::make_room_for(open.len());
        Ok(endpoint)
    }

    /// An endpoint that carries no transfer and belongs to the caller.
    fn separate_endpoint(
        &self,
        node: NodeId,
        key: &RailKey,
        address: &FabricAddress,
    ) -> Result<ClientEndpoint, FabricError> {
        let config = self.config(self.provider_for(&key.provider)?, self.rails.route(node, key.rail).as_ref(), address);
        Ok(ClientEndpoint::new(config).sharing(&self.domains))
    }

    fn config(&self, provider: Provider, route: Option<&Route>, address: &FabricAddress) -> EndpointConfig {
        EndpointConfig {
            bind: route.map_or_else(|| self.rails.local.address_towards(provider.name(), address.ip()), |it| it.local),
            provider: provider.with_congestion_control(self.provider.congestion_control.lock().clone()),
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

/// The minimum throughput that operation timeouts allow for.
const SLOWEST_BYTES_PER_SECOND: u64 = 32 << 20;

/// How long `bytes` may take on the slowest fabric.
pub(crate) fn transfer_time(bytes: usize) -> Duration {
    Duration::from_millis(bytes as u64 * 1000 / SLOWEST_BYTES_PER_SECOND)
}
