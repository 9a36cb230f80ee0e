//! Opens the endpoints through which clients write (lanes) and read (readers) on one rail, and chooses their ports.
//!
//! Closing an endpoint fences its peers only as long as no later endpoint accepts their keys (*No repeated keys*).
//! Random keys ensure that. A card chooses its own, and gives a freed key out again first. There a port is *spent* once
//! its endpoint has closed while a peer may still use one of its keys:
//!
//! - A spent port is used again only if no other is free, the oldest first.
//! - Even then it *cools down*: it stays unused until every client that keeps its deadlines has given up.
//!
//! It would not help to reject a repeated key. The node learns a key only after the card has made it valid, and by then
//! a late write may have begun.
//! `mappings` covers the keys of earlier processes. The model is `tests/models/src/keys.rs`.

use crate::{
    config::PortRange,
    memory::{claims::NodeTime, clock::Clock},
};
use parking_lot::Mutex;
use quarry_fabric::{Endpoint, EndpointConfig, FabricError, LocalPathServer, Provider};
use quarry_wire::limits::GRANT_TTL_MAX;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{Arc, Weak},
    time::Duration,
};

/// The least time for which a spent port stays unused. A client starts no write after its grant has expired.
pub(crate) const COOLDOWN: Duration = GRANT_TTL_MAX.saturating_mul(2);
/// Beyond this many spent ports, the oldest that have cooled down count as unspent.
/// Otherwise the system would offer few others.
const SPENT_MAX: usize = 4096;
/// How many ports the system may choose before a spent one is used.
const SYSTEM_CHOICES_MAX: usize = 8;

/// The fabric ports of one rail.
pub(crate) struct Ports {
    config: EndpointConfig,
    /// Replaces the address in `config`.
    ip: Mutex<IpAddr>,
    /// The thread that serves stripe 0.
    first_poller: usize,
    /// Also serves each endpoint, to clients on this host.
    local_path: Option<Arc<LocalPathServer>>,
    clock: Clock,
    table: Mutex<Table>,
}

/// Decides which port comes next, without I/O.
struct Table {
    /// `None` lets the system choose.
    range: Option<PortRange>,
    /// The position in the range at which the next search starts. The ports rotate, so that a client rarely has an old
    /// connection to the port of a new lane.
    next_position: usize,
    /// The latest endpoint on each port of the range.
    endpoints: BTreeMap<u16, Weak<Endpoint>>,
    /// When each port was last spent.
    spent: BTreeMap<u16, NodeTime>,
}

impl Ports {
    /// The first port is at `first_position` of `range`.
    pub(crate) fn new(config: EndpointConfig, range: Option<PortRange>, first_position: u16) -> Self {
        let table =
            Table { range, next_position: first_position.into(), endpoints: BTreeMap::new(), spent: BTreeMap::new() };
        Self {
            ip: Mutex::new(config.bind),
            config,
            first_poller: 0,
            local_path: None,
            clock: Clock::start(),
            table: Mutex::new(table),
        }
    }

    /// Shifts the stripes over the threads, so that the rails do not all begin with the same one.
    pub(crate) fn served_from(self, first_poller: usize) -> Self {
        Self { first_poller, ..self }
    }

    pub(crate) fn with_local_path(self, local_path: Option<Arc<LocalPathServer>>) -> Self {
        Self { local_path, ..self }
    }

    pub(crate) fn ip(&self) -> IpAddr {
        *self.ip.lock()
    }

    /// Opens further endpoints on another address.
    pub(crate) fn set_ip(&self, ip: IpAddr) {
        *self.ip.lock() = ip;
    }

    pub(crate) fn provider(&self) -> &Provider {
        &self.config.provider
    }

    /// Opens an endpoint on a port to which no peer has a key. The thread of `stripe` serves it.
    pub(crate) fn open(&self, stripe: usize) -> Result<Arc<Endpoint>, FabricError> {
        let has_range = self.table.lock().range.is_some();
        // Without a configured range the system chooses. If it keeps choosing spent ports, the loop below takes one
        // that has cooled down.
        if !has_range {
            self.table.lock().forget_oldest(self.clock.now());
            for _ in 0..SYSTEM_CHOICES_MAX {
                let endpoint = self.open_at(None, stripe)?;
                if endpoint.address().port().is_none_or(|port| !self.table.lock().spent.contains_key(&port)) {
                    return Ok(endpoint);
                }
            }
        }
        let mut tried = BTreeSet::new();
        loop {
            let next = self.table.lock().next(self.clock.now(), &tried);
            let port = next.map_err(|why| FabricError::NoFreePort { ip: self.ip(), why })?;
            tried.insert(port);
            match self.open_at(Some(port), stripe) {
                Err(FabricError::AddressInUse { .. }) => {}
                // Another thread has opened and spent the port meanwhile.
                Ok(_) if self.table.lock().is_cooling_down(self.clock.now(), port) => {}
                opened => return opened,
            }
        }
    }

    /// Opens an endpoint on `port` even if it is spent. The caller must know the keys that were issued there.
    pub(crate) fn open_at(&self, port: Option<u16>, stripe: usize) -> Result<Arc<Endpoint>, FabricError> {
        let config = EndpointConfig { bind: self.ip(), port, ..self.config.clone() };
        let endpoint = Arc::new(Endpoint::open_stripe(config, self.first_poller + stripe)?);
        if let Some(server) = &self.local_path {
            server.add(&endpoint);
        }
        let mut table = self.table.lock();
        if let Some(port) = port
            && table.range.is_some()
        {
            table.endpoints.insert(port, Arc::downgrade(&endpoint));
        }
        Ok(endpoint)
    }

    /// Closes an endpoint whose keys a peer may still use.
    pub(crate) fn close_spent(&self, endpoint: &Endpoint) {
        // Record the port first: once it is closed, another thread can open it.
        if let Some(port) = endpoint.address().port()
            && self.provider().chooses_keys()
        {
            self.table.lock().spent.insert(port, self.clock.now());
        }
        endpoint.close();
    }
}

impl Table {
    /// The next port to try. The error explains why there is none.
    fn next(&mut self, at: NodeTime, tried: &BTreeSet<u16>) -> Result<u16, String> {
        let is_free = |port: &u16| !tried.contains(port) && !self.is_open(*port);
        let unspent = self.range.and_then(|range| {
            let mut candidates = (self.next_position..self.next_position + range.count())
                .map(|position| (position, range.nth(position)));
            candidates.find(|(_, port)| is_free(port) && !self.spent.contains_key(port))
        });
        let Some((position, port)) = unspent else {
            return self.cooled_down(at).find(is_free).ok_or_else(|| self.explain(at, tried.len()));
        };
        self.next_position = position + 1;
        Ok(port)
    }

    fn is_open(&self, port: u16) -> bool {
        self.endpoints.get(&port).and_then(Weak::upgrade).is_some_and(|endpoint| !endpoint.is_closed())
    }

    fn is_cooling_down(&self, at: NodeTime, port: u16) -> bool {
        self.spent.get(&port).is_some_and(|spent| at.since(*spent) < COOLDOWN)
    }

    /// The spent ports that have cooled down, the oldest first.
    fn cooled_down(&self, at: NodeTime) -> impl Iterator<Item = u16> + use<> {
        let cooled_down = self.spent.iter().filter(|(port, _)| !self.is_cooling_down(at, **port));
        let by_age: BTreeSet<(NodeTime, u16)> = cooled_down.map(|(port, spent)| (*spent, *port)).collect();
        by_age.into_iter().map(|(_, port)| port)
    }

    fn forget_oldest(&mut self, at: NodeTime) {
        if self.spent.len() > SPENT_MAX {
            for port in self.cooled_down(at).take(self.spent.len() - SPENT_MAX) {
                self.spent.remove(&port);
            }
        }
    }

    fn explain(&self, at: NodeTime, used_by_others: usize) -> String {
        let cooling_down =
            self.spent.keys().filter(|port| self.is_cooling_down(at, **port) && !self.is_open(**port)).count();
        let cooling_down = format!("{cooling_down} rest for up to {} s after an unfinished write", COOLDOWN.as_secs());
        let Some(range) = self.range else { return format!("of the ports that the system chooses, {cooling_down}") };
        let own = self.endpoints.keys().filter(|port| self.is_open(**port)).count();
        format!(
            "of fabric.ports = \"{range}\", this node uses {own}, other sockets use {used_by_others}, and {cooling_down}; widen the range"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_fabric::FakeNetwork;
    use std::net::Ipv4Addr;
    use tokio::time::advance;

    fn ports(network: &FakeNetwork, range: &str) -> Ports {
        let bind = Ipv4Addr::LOCALHOST.into();
        let config = EndpointConfig { provider: Provider::fake(network), bind, port: None, spin: Duration::ZERO };
        Ports::new(config, PortRange::parse(range), 0)
    }

    fn port(endpoint: &Endpoint) -> u16 {
        endpoint.address().port().unwrap()
    }

    #[test]
    fn ports_rotate_and_a_full_range_is_refused_with_its_users() {
        let network = FakeNetwork::new(1).unwrap();
        let _foreign = ports(&network, "7601-7601").open(0).unwrap();
        let ports = ports(&network, "7600-7603");
        let first = ports.open(0).unwrap();
        ports.close_spent(&first);
        let open = [(); 3].map(|()| ports.open(0).unwrap());
        assert_eq!(open.each_ref().map(|it| port(it)), [7602, 7603, 7600], "random keys spend no port");
        let refused = ports.open(0).unwrap_err().to_string();
        assert!(refused.contains("\"7600-7603\", this node uses 3, other sockets use 1, and 0 rest"), "{refused}");
        open[1].close();
        assert_eq!(port(&ports.open(0).unwrap()), 7603);
    }

    #[tokio::test(start_paused = true)]
    async fn a_spent_port_is_used_last_and_only_after_its_cooldown() {
        let ports = ports(&FakeNetwork::of_cards(1).unwrap(), "7600-7602");
        let [first, second, third] = [(); 3].map(|()| ports.open(0).unwrap());
        ports.close_spent(&second);
        advance(Duration::from_secs(1)).await;
        ports.close_spent(&first);
        let refused = ports.open(0).unwrap_err().to_string();
        assert!(refused.contains("uses 1, other sockets use 0, and 2 rest for up to 60 s"), "{refused}");
        advance(COOLDOWN).await;
        drop(third);
        assert_eq!([(); 3].map(|()| port(&ports.open(0).unwrap())), [7602; 3]);
        assert_eq!([(); 3].map(|()| ports.open(0).unwrap()).map(|it| port(&it)), [7602, 7601, 7600]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_system_cannot_choose_a_spent_port_and_only_cooled_down_ones_are_forgotten() {
        let ports = ports(&FakeNetwork::of_cards(1).unwrap(), "");
        // The fake network counts its ports upwards.
        let next = port(&ports.open(0).unwrap()) + 1;
        ports.close_spent(&ports.open_at(Some(next), 0).unwrap());
        assert_eq!(port(&ports.open(0).unwrap()), next + 1);
        advance(Duration::from_secs(1)).await;
        ports.table.lock().spent.extend((20_000..).take(SPENT_MAX).map(|port| (port, ports.clock.now())));
        for is_kept in [true, false] {
            ports.open(0).unwrap();
            assert_eq!(ports.table.lock().spent.contains_key(&next), is_kept);
            advance(COOLDOWN).await;
        }
        assert_eq!(ports.table.lock().spent.len(), SPENT_MAX);
    }
}
