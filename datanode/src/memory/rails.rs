//! Rails: the providers and local addresses through which clients reach this node's memory.
//!
//! Each rail has its own ports, lanes and readers. A region record names one rail, and `DescribeFabric` the
//! others. Clients judge for themselves whether a rail works; the node only knows whether its interface has a link.
//!
//! `Store` owns the rails, and `rail_upkeep` refreshes them. A *reader* is an endpoint through which clients read.
//!
//! A rail keeps its number until the process ends. One that gets its address after the start takes the next number.

use crate::{
    DataNodeConfig, DataNodeError, PortRange, entropy,
    memory::{
        claims::RailId,
        lanes,
        local_path::LocalPath,
        ports::Ports,
        rail_search::{FoundRail, RailSearch},
        readers::Readers,
    },
    metrics,
};
use parking_lot::Mutex;
use quarry_fabric::{
    Access, Endpoint, EndpointConfig, FabricError, Interface, Memory, Provider, RailName, Registration,
};
use quarry_proto::v1;
use quarry_wire::limits::RAILS_MAX;
use std::{
    net::IpAddr,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::time::Instant;

/// How long a client's report of a failed rail counts. The client repeats it every few seconds.
const REPORT_KEPT: Duration = Duration::from_secs(10);
/// An endpoint's stripe selects the thread that polls it. Endpoints that only test a rail use the first.
const FIRST_STRIPE: usize = 0;

/// The rails of one node, by number. There is at least one.
#[derive(Default)]
pub(crate) struct Rails {
    /// One cell for each possible rail. `add` fills them in order, so looking up a rail needs no lock.
    rails: Box<[OnceLock<Rail>]>,
    /// The search that `refresh` repeats. `None` in tests, whose rails are fixed.
    search: Option<RailSearch>,
    port_range: Option<PortRange>,
    /// The providers of the rails at the start, including those that had no address.
    providers: Vec<Provider>,
    /// The names that have not matched an address since the start.
    missing: Mutex<Vec<RailName>>,
    route_warning: Mutex<Option<String>>,
    /// Serves the endpoints of all rails.
    pub(crate) local_path: LocalPath,
}

pub(crate) struct Rail {
    /// The name of the interface. `None` if the host does not list the address.
    interface: Option<String>,
    pub(crate) ports: Arc<Ports>,
    pub(crate) readers: Readers,
    /// Whether the interface had no link or no address at the last refresh.
    is_down: AtomicBool,
    /// When a client last reported that the rail moves no data.
    failure_reported_at: Mutex<Option<Instant>>,
    /// Where clients write to test the rail. Its domain holds no other key.
    probe_target: Mutex<Option<ProbeTarget>>,
}

/// Memory that any client may write and read, and the endpoint through which it does so. It is a mapping of its own, and
/// clients send only zeros.
struct ProbeTarget {
    writable: Registration,
    endpoint: Arc<Endpoint>,
}

impl Rail {
    pub(crate) fn new(ports: Ports, interface: Option<String>) -> Self {
        let ports = Arc::new(ports);
        let readers = Readers::new(Arc::clone(&ports));
        Self {
            interface,
            ports,
            readers,
            is_down: AtomicBool::new(false),
            failure_reported_at: Mutex::new(None),
            probe_target: Mutex::new(None),
        }
    }

    pub(crate) fn provider(&self) -> &Provider {
        self.ports.provider()
    }

    pub(crate) fn is_down(&self) -> bool {
        self.is_down.load(Ordering::Relaxed)
    }

    /// Describes the rail, but omits its readers and its probe target, which contain keys.
    pub(crate) fn status(&self) -> v1::Rail {
        v1::Rail {
            provider: self.provider().name().to_owned(),
            ip: self.ports.ip().to_string(),
            interface: self.interface.clone().unwrap_or_default(),
            is_down: self.is_down(),
            fails_clients: self.failure_reported_at.lock().is_some_and(|at| at.elapsed() < REPORT_KEPT),
            readers: Vec::new(),
            probe_target: None,
        }
    }

    pub(crate) fn probe_target(&self) -> Option<v1::ProbeTarget> {
        self.probe_target.lock().as_ref().map(|ProbeTarget { writable, endpoint }| v1::ProbeTarget {
            address: endpoint.address().as_bytes().to_vec().into(),
            write_key: writable.key(),
            base: writable.base(),
            bytes: writable.len() as u64,
        })
    }

    /// Lets clients write and read `memory` through this rail, unless they can already. Blocks.
    pub(crate) fn open_probe_target(&self, memory: &Arc<Memory>) -> Result<(), FabricError> {
        if self.probe_target.lock().is_none() {
            let endpoint = self.ports.open(FIRST_STRIPE)?;
            let writable = lanes::register(&endpoint, memory, 0..memory.len(), Access::RemoteReadWrite)?;
            *self.probe_target.lock() = Some(ProbeTarget { writable, endpoint });
        }
        Ok(())
    }

    pub(crate) fn close_probe_target(&self) {
        let target = self.probe_target.lock().take();
        if let Some(ProbeTarget { endpoint, .. }) = target {
            self.ports.close_spent(&endpoint);
        }
    }

    /// Moves the rail to `ip`. Closes its readers and its probe target, which listen on the former address.
    fn change_address(&self, ip: IpAddr) {
        // The metrics of the former address cannot be removed, and must not keep an alert firing.
        metrics::record_rail(v1::Rail { is_down: false, fails_clients: false, ..self.status() });
        self.ports.set_ip(ip);
        self.readers.close();
        self.close_probe_target();
    }

    fn matches(&self, found: &FoundRail) -> bool {
        self.provider() == &found.provider && self.ports.ip() == found.ip
    }
}

impl Rails {
    /// Rails that never change.
    #[cfg(test)]
    pub(crate) fn new(rails: Vec<Rail>) -> Self {
        let providers = rails.iter().map(|rail| rail.provider().clone()).collect();
        Self { rails: rails.into_iter().map(OnceLock::from).collect(), providers, ..Self::default() }
    }

    /// Finds the configured rails on this host, and reports a wrong address or setting. Blocks.
    pub(crate) fn open(config: &DataNodeConfig) -> Result<Self, DataNodeError> {
        let search = RailSearch::of(config)?;
        let found = search.run_at_start()?;
        for problem in found.warnings() {
            tracing::warn!(problem, "not all rails can be used");
        }
        let (mut providers, missing): (Vec<_>, Vec<_>) =
            found.missing.iter().cloned().map(|rail| (rail.provider, rail.name)).unzip();
        providers.extend(found.rails.iter().map(|rail| rail.provider.clone()));
        let has_card = providers.iter().any(Provider::is_card);
        let rails = Self {
            local_path: if has_card { LocalPath::default() } else { LocalPath::open(config)? },
            rails: (0..RAILS_MAX).map(|_| OnceLock::new()).collect(),
            search: Some(search),
            port_range: config.fabric_ports,
            providers,
            missing: Mutex::new(missing),
            route_warning: Mutex::new(found.route_warning()),
        };
        for rail in &found.rails {
            rails.add(rail);
        }
        rails.refresh();
        // A trial endpoint makes a wrong setting fail the start. The registration of a region would retry forever.
        // A node with several rails skips those without a link, so that it can start on the others.
        for (_, rail) in rails.iter().filter(|(_, rail)| !rails.are_several() || !rail.is_down()) {
            if rail.provider().is_card() || config.fabric_ports.is_some() {
                rail.ports.open(FIRST_STRIPE)?.close();
            }
        }
        Ok(rails)
    }

    /// Adds a rail under the next number, unless the node has `RAILS_MAX` already.
    fn add(&self, FoundRail { provider, ip, interface }: &FoundRail) {
        let number = self.iter().count();
        let Some(place) = self.rails.get(number) else { return };
        let endpoints = EndpointConfig { provider: provider.clone(), bind: *ip, port: None, spin: Duration::ZERO };
        // The first port is random, because clients may still have connections to the ports of the previous process.
        let ports = Ports::new(endpoints, self.port_range, u16::from_le_bytes(entropy::bytes()));
        let ports = ports.with_local_path(self.local_path.server().cloned());
        // `served_from` sets the thread that polls the first stripe, so that the rails do not all begin with the same
        // one.
        place.get_or_init(|| Rail::new(ports.served_from(number), interface.clone()));
        if matches!(self.search, Some(RailSearch::Named(_))) {
            tracing::info!(rail = number, interface = interface.as_deref(), %ip, "rail found");
        }
    }

    pub(crate) fn first(&self) -> &Rail {
        self.get(RailId::FIRST).expect("a node starts only with a rail")
    }

    pub(crate) fn get(&self, id: RailId) -> Option<&Rail> {
        self.rails.get(id.0 as usize)?.get()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (RailId, &Rail)> {
        (0..).map(RailId).zip(self.rails.iter().map_while(OnceLock::get))
    }

    /// All rails, beginning with those that have a link.
    pub(crate) fn best_first(&self) -> Vec<(RailId, &Rail)> {
        let mut rails: Vec<_> = self.iter().collect();
        rails.sort_by_cached_key(|(_, rail)| rail.is_down());
        rails
    }

    pub(crate) fn are_several(&self) -> bool {
        self.get(RailId(1)).is_some()
    }

    /// The providers of the rails that use a real card, including those that had no address at the start.
    pub(crate) fn cards(&self) -> impl Iterator<Item = &Provider> {
        self.providers.iter().filter(|provider| provider.is_card())
    }

    /// Whether a rail behaves like an RDMA card, which registers memory slowly, and chooses keys that may repeat.
    /// Unlike `cards`, this also counts the fake cards of tests.
    pub(crate) fn has_card(&self) -> bool {
        self.providers.iter().any(Provider::chooses_keys)
    }

    /// Chooses a rail for a client that prefers the numbers `wanted`, in that order. Takes the first that has a link,
    /// or else the first that exists. If none exists, it chooses among all rails in the same way.
    pub(crate) fn choose(&self, wanted: &[u32]) -> RailId {
        let existing = wanted.iter().take(RAILS_MAX).filter_map(|id| Some((RailId(*id), self.get(RailId(*id))?)));
        let is_down = |(_, rail): &(RailId, &Rail)| rail.is_down();
        // `false` is less than `true`, and `min_by_key` returns the first of equal elements.
        let best = existing.min_by_key(is_down).or_else(|| self.iter().min_by_key(is_down));
        best.map_or(RailId::FIRST, |(id, _)| id)
    }

    /// Records a client's report that the rails with the numbers `failed` move no data.
    pub(crate) fn record_report(&self, failed: &[u32]) {
        for rail in failed.iter().take(RAILS_MAX).filter_map(|id| self.get(RailId(*id))) {
            *rail.failure_reported_at.lock() = Some(Instant::now());
        }
    }

    pub(crate) fn missing(&self) -> Vec<String> {
        self.missing.lock().iter().map(ToString::to_string).collect()
    }

    pub(crate) fn route_warning(&self) -> Option<String> {
        self.route_warning.lock().clone()
    }

    /// Asks the kernel which rails exist and have a link. Returns whether that has closed readers. Blocks, and must not
    /// run twice at once.
    pub(crate) fn refresh(&self) -> bool {
        let (Some(search), Ok(interfaces)) = (&self.search, Interface::all()) else { return false };
        let found = search.run(&interfaces);
        let mut has_closed_readers = false;
        for new in &found.rails {
            if self.iter().any(|(_, rail)| rail.matches(new)) {
                continue;
            }
            // If a rail on the same interface has lost its address, it takes the new one and keeps its number.
            let has_lost_address = |rail: &Rail| !found.rails.iter().any(|found| rail.matches(found));
            let former = self.iter().find(|(_, rail)| {
                rail.provider() == &new.provider && rail.interface == new.interface && has_lost_address(rail)
            });
            match former {
                None => self.add(new),
                // The search prefers IPv4, so it finds the IPv6 address only because the IPv4 address is gone. The rail
                // keeps its IPv4 address, and counts as down until the interface has one again.
                Some((_, rail)) if rail.ports.ip().is_ipv4() && new.ip.is_ipv6() => {}
                Some((id, rail)) => {
                    let interface = new.interface.as_deref();
                    tracing::info!(rail = id.0, interface, ip = %new.ip, "a rail has another address");
                    rail.change_address(new.ip);
                    has_closed_readers = true;
                }
            }
        }
        self.missing.lock().retain(|name| found.missing.iter().any(|still| still.name == *name));
        *self.route_warning.lock() = found.route_warning();
        self.check_links(&interfaces);
        has_closed_readers
    }

    /// Updates `is_down` of each rail, and logs the changes.
    fn check_links(&self, interfaces: &[Interface]) {
        for (id, rail) in self.iter() {
            let Some(interface) = &rail.interface else { continue };
            let ip = rail.ports.ip();
            let is_down = !Interface::having(interfaces, ip).is_some_and(|it| it.is_up);
            let was_down = rail.is_down.swap(is_down, Ordering::Relaxed);
            match (was_down, is_down) {
                (false, true) => tracing::warn!(rail = id.0, interface, %ip, "a rail has no link, or no address"),
                (true, false) => tracing::info!(rail = id.0, interface, %ip, "a rail has its link again"),
                _ => {}
            }
        }
    }
}
