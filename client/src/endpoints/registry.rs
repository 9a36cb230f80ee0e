//! Opens, keeps and closes a client's fabric endpoints: one for each data node, direction, rail and stripe.
//!
//! The read and write paths share one [`Endpoints`]. It also registers the client's memory pools with each endpoint, and
//! keeps the flow of each rail. `transfer.rs` and `source.rs` run the writes and reads on these endpoints.

use super::{
    Direction, EndpointId,
    flow::{Flow, Pace},
    local::LocalPaths,
    peer_settings::PeerSettings,
    provider::{LazyProvider, NotReady},
    rails::{RailKey, Rails, Route},
    served::Connections,
    upkeep,
};
use crate::{
    config::local_path::LocalPath,
    copiers::Copiers,
    session::{Session, paths::Paths},
    stats::Counters,
};
use parking_lot::Mutex;
use quarry_fabric::{
    ClientEndpoint, CongestionControl, EndpointConfig, FabricAddress, FabricError, Pool, Provider, SharedDomains,
};
use quarry_wire::ids::NodeId;
use std::{
    collections::{BTreeSet, HashMap},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::time::Instant;

/// The fabric endpoints of one client.
#[derive(Debug)]
pub(crate) struct Endpoints {
    provider: LazyProvider,
    pub(crate) rails: Rails,
    pub(super) has_used_card: AtomicBool,
    write_window: Arc<Pool>,
    /// Pools that stay registered: the client's own and those created by callers.
    pub(super) readers: Mutex<Vec<Arc<Pool>>>,
    pub(super) session: Arc<Session>,
    pub(super) counters: Arc<Counters>,
    pub(super) domains: Arc<SharedDomains>,
    pub(super) settings: PeerSettings,
    pub(super) served: Connections,
    pub(super) local: LocalPaths,
    pub(crate) copiers: Copiers,
    /// The flows by node, rail and direction.
    pub(super) flows: Mutex<HashMap<(NodeId, u32, Direction), Arc<Flow>>>,
    pub(super) open: Mutex<HashMap<EndpointId, Arc<ClientEndpoint>>>,
    /// Endpoints that a new route has replaced, and whose transfers may still run.
    replaced: Mutex<Vec<(EndpointId, Weak<ClientEndpoint>)>>,
    /// Counts the aborts of reads, and is locked during each. A read that fails after the count has risen starts again.
    pub(super) aborts: Mutex<u64>,
    /// How many slabs are armed through each lane.
    lanes: Mutex<HashMap<(NodeId, FabricAddress), usize>>,
}

impl Endpoints {
    pub(crate) fn new(
        provider: LazyProvider,
        rails: Rails,
        local_path: LocalPath,
        copiers: Copiers,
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
            served: Connections::new(session),
            local: LocalPaths::new(local_path),
            copiers,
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

    /// When a read last succeeded on any rail of `node`.
    pub(crate) fn last_read(&self, node: NodeId) -> Option<Instant> {
        self.flows_of(node, Direction::Read).iter().filter_map(|flow| flow.activity.last_completion()).max()
    }

    /// When an operation in `direction` last succeeded with any node.
    pub(crate) fn last_progress(&self, direction: Direction) -> Option<Instant> {
        let flows = self.flows.lock();
        flows.iter().filter(|((.., of), _)| *of == direction).filter_map(|(_, it)| it.activity.last_completion()).max()
    }

    /// The flows with `node`, on all its rails.
    fn flows_of(&self, node: NodeId, direction: Direction) -> Vec<Arc<Flow>> {
        let flows = self.flows.lock();
        flows.iter().filter(|((to, _, of), _)| (*to, *of) == (node, direction)).map(|(_, it)| Arc::clone(it)).collect()
    }

    /// Whether a timeout is [no fault](Flow::is_working) of `node`. A client that skips silent nodes makes no allowance.
    pub(crate) fn is_working(&self, node: NodeId, direction: Direction) -> bool {
        !self.session.skips_silent_nodes() && self.flows_of(node, direction).iter().any(|flow| flow.is_working())
    }

    /// Whether any path is [congested](Flow::is_congested), so that others may be full too. It makes the same exception.
    pub(crate) fn has_congested_path(&self) -> bool {
        !self.session.skips_silent_nodes() && self.flows.lock().values().any(|flow| flow.is_congested())
    }

    /// The [slow pace](Flow::slow_pace) of reads from `node`, on the best rail that has one.
    pub(crate) fn slow_pace(&self, node: NodeId) -> Option<Duration> {
        self.flows_of(node, Direction::Read).iter().filter_map(|flow| flow.slow_pace()).min()
    }

    /// Likewise, their [expected pace](Flow::expected_pace).
    pub(crate) fn expected_pace(&self, node: NodeId) -> Option<Duration> {
        self.flows_of(node, Direction::Read).iter().filter_map(|flow| flow.expected_pace()).min()
    }

    /// Over how many stripes this client can reach a node that uses `provider`.
    pub(crate) fn stripes(&self, provider: &str) -> usize {
        let own = self.provider.get().ok().filter(|own| is_same_provider(own, provider));
        own.map_or(1, |own| own.stripes())
    }

    pub(super) fn paths(&self) -> &Paths {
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

    /// The wanted endpoints, including replaced ones that a transfer still holds.
    pub(super) fn matching(&self, is_wanted: impl Fn(NodeId, Direction) -> bool) -> Vec<Arc<ClientEndpoint>> {
        let open = self.open.lock();
        let mut replaced = self.replaced.lock();
        replaced.retain(|(_, endpoint)| endpoint.strong_count() > 0);
        let replaced = replaced.iter().filter_map(|(id, endpoint)| Some((id, endpoint.upgrade()?)));
        let all = open.iter().map(|(id, endpoint)| (id, Arc::clone(endpoint))).chain(replaced);
        all.filter(|(id, _)| is_wanted(id.node, id.direction)).map(|(_, endpoint)| endpoint).collect()
    }

    /// Backs off from a node after a failed write or Arm.
    pub(crate) fn mark_failed(&self, node: NodeId) {
        self.settings.forget(node);
        self.paths().record_failed_write(node);
    }

    /// Ends the backoff after failed reads, because a new read key explains them.
    pub(crate) fn clear_failures(&self, node: NodeId) {
        self.paths().clear_read_failures(node);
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
            let Some(uses) = lanes.get_mut(&name) else { return };
            *uses -= 1;
            let was_last = *uses == 0;
            if was_last {
                lanes.remove(&name);
            }
            was_last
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
        self.local.close();
        let all: Vec<_> = self.open.lock().drain().map(|(_, endpoint)| endpoint).collect();
        for endpoint in all {
            endpoint.close();
        }
    }

    /// The endpoint named `id`. Opens one if there is none, or if the rail's route or provider has changed.
    pub(super) fn endpoint(
        &self,
        id: EndpointId,
        address: &FabricAddress,
        provider: &str,
    ) -> Result<Arc<ClientEndpoint>, FabricError> {
        let EndpointId { node, direction, rail, stripe } = id;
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
        if let Some(endpoint) = open.get(&id).filter(fits) {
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
        if let Some(replaced) = open.insert(id, Arc::clone(&endpoint)) {
            // Its transfers may go on, and must still be found by an abort.
            self.replaced.lock().push((id, Arc::downgrade(&replaced)));
        }
        upkeep::make_room_for(open.len());
        Ok(endpoint)
    }

    /// An endpoint that carries no transfer and belongs to the caller.
    pub(super) fn separate_endpoint(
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
