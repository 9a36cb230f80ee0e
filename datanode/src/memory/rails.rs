//! Rails: the providers and local addresses through which clients reach this node's memory.
//!
//! Each rail has its own ports, lanes and readers. The region records name rail 0, which is all that an older client
//! uses. Clients judge for themselves whether a rail works; the node only knows whether its interface has a link.

use crate::{
    DataNodeConfig, DataNodeError, entropy,
    memory::{claims::RailId, ports::Ports, readers::Readers},
};
use parking_lot::Mutex;
use quarry_fabric::{EndpointConfig, FabricError, Interface, Provider};
use quarry_proto::v1;
use quarry_wire::limits::RAILS_MAX;
use std::{
    net::{IpAddr, Ipv4Addr},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::time::Instant;

/// A client repeats its report of a failed rail every few seconds.
const REPORT_KEPT: Duration = Duration::from_secs(10);

/// The rails of one node, by number. There is at least one.
pub(crate) struct Rails(Vec<Rail>);

pub(crate) struct Rail {
    /// Empty if the host does not list the address.
    interface: String,
    pub(crate) ports: Arc<Ports>,
    pub(crate) readers: Readers,
    is_down: AtomicBool,
    /// When a client last reported that the rail moves no data.
    reported: Mutex<Option<Instant>>,
}

impl Rail {
    pub(crate) fn new(ports: Ports, interface: String) -> Self {
        let ports = Arc::new(ports);
        let readers = Readers::new(Arc::clone(&ports));
        Self { interface, ports, readers, is_down: AtomicBool::new(false), reported: Mutex::default() }
    }

    pub(crate) fn provider(&self) -> &Provider {
        self.ports.provider()
    }

    pub(crate) fn is_down(&self) -> bool {
        self.is_down.load(Ordering::Relaxed)
    }

    /// The rail without its readers.
    pub(crate) fn status(&self) -> v1::Rail {
        v1::Rail {
            provider: self.provider().name().to_owned(),
            ip: self.ports.ip().to_string(),
            interface: self.interface.clone(),
            is_down: self.is_down(),
            fails_clients: self.reported.lock().is_some_and(|at| at.elapsed() < REPORT_KEPT),
            readers: Vec::new(),
        }
    }
}

impl Rails {
    pub(crate) fn new(rails: Vec<Rail>) -> Self {
        Self(rails)
    }

    /// Finds the configured rails on this host, and reports a wrong address or setting. Blocks.
    pub(crate) fn open(config: &DataNodeConfig) -> Result<Self, DataNodeError> {
        let interfaces = Interface::all().unwrap_or_default();
        let mut rails = Vec::new();
        for (number, (provider, bind)) in config.find_rails()?.into_iter().enumerate() {
            let provider = provider.with_congestion_control(config.congestion_control.clone());
            let endpoints = EndpointConfig { provider, bind, port: None, spin: Duration::ZERO };
            // A random first port, because clients may still have connections to the ports of the previous process.
            let ports = Ports::new(endpoints, config.fabric_ports, u16::from_le_bytes(entropy::bytes()));
            let interface = Interface::having(&interfaces, bind).map(|it| it.name).unwrap_or_default();
            if !config.rails.is_empty() {
                tracing::info!(rail = number, interface, ip = %bind, "rail found");
            }
            rails.push(Rail::new(ports.served_from(number), interface));
        }
        let rails = Self::new(rails);
        rails.check_links();
        // The registration of a region would retry forever.
        for (_, rail) in rails.iter().filter(|(id, rail)| *id == RailId::FIRST || !rail.is_down()) {
            if rail.provider().is_card() || config.fabric_ports.is_some() {
                rail.ports.open(0)?.close();
            }
        }
        Ok(rails)
    }

    pub(crate) fn first(&self) -> &Rail {
        &self.0[0]
    }

    pub(crate) fn get(&self, id: RailId) -> Option<&Rail> {
        self.0.get(id.0 as usize)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (RailId, &Rail)> {
        (0..).map(RailId).zip(&self.0)
    }

    pub(crate) fn are_several(&self) -> bool {
        self.0.len() > 1
    }

    /// The providers of the rails that use a card.
    pub(crate) fn cards(&self) -> impl Iterator<Item = &Provider> {
        self.0.iter().map(Rail::provider).filter(|provider| provider.is_card())
    }

    /// Whether memory is registered as slowly as on a card, and under keys that may repeat.
    pub(crate) fn has_card(&self) -> bool {
        self.0.iter().any(|rail| rail.provider().chooses_keys())
    }

    /// The first of `wanted` that has a link, or else the first that exists, or else rail 0.
    pub(crate) fn choose(&self, wanted: &[u32]) -> RailId {
        let known = wanted.iter().take(RAILS_MAX).filter_map(|id| Some((RailId(*id), self.get(RailId(*id))?)));
        known.min_by_key(|(_, rail)| rail.is_down()).map_or(RailId::FIRST, |(id, _)| id)
    }

    /// Notes that `failed` move no data for a client.
    pub(crate) fn record_report(&self, failed: &[u32]) {
        for rail in failed.iter().take(RAILS_MAX).filter_map(|id| self.get(RailId(*id))) {
            *rail.reported.lock() = Some(Instant::now());
        }
    }

    /// Asks the kernel which rails have a link. Blocks.
    pub(crate) fn check_links(&self) {
        let Ok(interfaces) = Interface::all() else { return };
        for (id, rail) in self.iter().filter(|(_, rail)| !rail.interface.is_empty()) {
            let (interface, ip) = (&rail.interface, rail.ports.ip());
            let is_down = !Interface::having(&interfaces, ip).is_some_and(|it| it.is_up);
            match (rail.is_down.swap(is_down, Ordering::Relaxed), is_down) {
                (false, true) => tracing::warn!(rail = id.0, interface, %ip, "a rail has no link"),
                (true, false) => tracing::info!(rail = id.0, interface, %ip, "a rail has its link again"),
                _ => {}
            }
        }
    }
}

impl DataNodeConfig {
    /// The provider and the address of each rail on this host. Blocks.
    ///
    /// # Errors
    /// [`DataNodeError`] if a name matches no address, or a provider cannot be used.
    pub fn find_rails(&self) -> Result<Vec<(Provider, IpAddr)>, DataNodeError> {
        let invalid = |expected: String, found| DataNodeError::Config { field: "fabric.rails", expected, found };
        let provider = |stated: Option<&str>| -> Result<Provider, FabricError> {
            stated.or(self.provider.as_deref()).map_or_else(Provider::detect, Provider::named)
        };
        let mut rails = Vec::new();
        if self.rails.is_empty() || self.fabric_bind != Ipv4Addr::LOCALHOST {
            rails.push((provider(None)?, self.fabric_bind));
        }
        let interfaces = Interface::all().unwrap_or_default();
        for name in &self.rails {
            let (provider, found) = (provider(name.provider())?, name.select(&interfaces));
            if found.is_empty() {
                let own: Vec<String> = interfaces.iter().map(|it| format!("{} {}", it.name, it.address)).collect();
                return Err(invalid(format!("names that match this host ({})", own.join(", ")), name.to_string()));
            }
            for rail in found.iter().map(|interface| (provider.clone(), interface.ip())) {
                if !rails.contains(&rail) {
                    rails.push(rail);
                }
            }
        }
        if rails.len() > RAILS_MAX {
            return Err(invalid(format!("at most {RAILS_MAX} rails"), rails.len().to_string()));
        }
        Ok(rails)
    }
}
