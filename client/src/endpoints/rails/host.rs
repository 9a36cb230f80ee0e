//! This host's side of the rails: its addresses, its providers, and the user's choice among them.
//!
//! `selector.rs` asks here for the *route* to each rail of a data node, which is the local address to connect from.
//! This file reads the host's interfaces, and `pairing.rs` chooses among them.
//!
//! A *card* is an RDMA card, and any other rail uses TCP. This file also finds two drawbacks that worsen a route's
//! rank, so that it is used only if no better one works. A rail is a *fallback* if it has the transport that the client
//! does not prefer. An interface is *far* if it is attached to another NUMA node (a group of processors with their own
//! memory) than the one that this process is confined to.

use super::{
    HAS_CARD,
    pairing::{Host, Local, Remote, Route, pair},
};
use crate::{config::options::Options, error::ConnectError};
use parking_lot::Mutex;
use quarry_fabric::{Interface, Provider, RailName, own_numa_node, shared_route_warning};
use quarry_proto::v1;
use std::{
    collections::HashMap,
    env,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket},
    sync::Once,
    time::Duration,
};
use tokio::time::Instant;

const VARIABLE: &str = "QUARRY_RAILS";
/// A card also refuses its own address while its port is down.
const REFUSAL_KEPT: Duration = Duration::from_secs(30);

/// The addresses of this host that a client may use for the fabric.
#[derive(Debug)]
pub(crate) struct LocalRails {
    /// The rails that the user has named. Without any, the client may use all addresses.
    names: Vec<RailName>,
    /// The one local address to use, if configured. It overrides `names`.
    bind: Option<IpAddr>,
    /// Whether the user has configured a provider for TCP. Otherwise the client prefers cards.
    prefers_sockets: bool,
    salt: usize,
    /// Ensures that the warning about rails that share an interface is logged once.
    warned: Once,
    /// Whether each provider can bind each address.
    usable: Mutex<HashMap<(String, IpAddr), Usability>>,
}

#[derive(Clone, Copy, Debug)]
enum Usability {
    Usable,
    RefusedAt(Instant),
}

impl LocalRails {
    /// Parses the local rails that the user has named in `names`, or else in `$QUARRY_RAILS`. Only one name must match
    /// an address now, because the other interfaces may get their addresses later.
    pub(crate) fn new(names: Option<Vec<String>>, options: &Options) -> Result<Self, ConnectError> {
        let option = if names.is_some() { "rails" } else { VARIABLE };
        let invalid = |expected: &str, found| ConnectError::Option { option, expected: expected.to_owned(), found };
        let names = names.unwrap_or_else(|| {
            let listed = env::var_os(VARIABLE).unwrap_or_default();
            listed.to_string_lossy().split(',').filter(|it| !it.trim().is_empty()).map(str::to_owned).collect()
        });
        let parse = |text: &String| {
            let expected = "interfaces, subnets or addresses, such as ib0,10.1.0.0/16";
            let name: RailName = text.parse().map_err(|_| invalid(expected, format!("{text:?}")))?;
            if name.provider().is_some_and(Provider::is_card_name) && !*HAS_CARD {
                return Err(invalid(
                    "names without a NIC's provider, because this host has no RDMA NIC",
                    name.to_string(),
                ));
            }
            Ok(name)
        };
        let names: Vec<RailName> = names.iter().map(parse).collect::<Result<_, _>>()?;
        let is_missing = |name: &&RailName| name.select(&Interface::all().unwrap_or_default()).is_empty();
        let missing: Vec<String> = names.iter().filter(is_missing).map(ToString::to_string).collect();
        if !missing.is_empty() {
            if missing.len() == names.len() {
                return Err(invalid("names that match an address of this host", missing.join(",")));
            }
            tracing::warn!(?missing, "these rails match no address of this host, using the others until they do");
        }
        Ok(Self {
            names,
            warned: Once::new(),
            bind: options.fabric_bind,
            prefers_sockets: options.provider.as_deref().is_some_and(|name| !Provider::is_card_name(name)),
            salt: std::process::id() as usize,
            usable: Mutex::default(),
        })
    }

    /// Whether the user has named the local rails to use. `bind` does not count.
    pub(super) fn has_names(&self) -> bool {
        !self.names.is_empty()
    }

    /// A number that differs between the processes of a host, so that they prefer different rails.
    pub(super) fn salt(&self) -> usize {
        self.salt
    }

    /// The local address from which to reach `ip`, for a node of which only one rail is known.
    ///
    /// It is the configured address, or else one of the named rails, or else the kernel's choice. An endpoint must bind
    /// some address, so localhost stands in if there is no route, or if the node's fabric address has no `ip`.
    pub(crate) fn address_towards(&self, provider: &str, ip: Option<IpAddr>) -> IpAddr {
        let among_named_rails = |ip| {
            if !self.has_names() {
                return None;
            }
            let only_route = self.pair_all(&[Remote { provider, ip }]).pop().flatten();
            only_route.map(|route| route.local)
        };
        let address = self.bind.or_else(|| ip.and_then(among_named_rails)).or_else(|| ip.and_then(routed_address));
        address.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST))
    }

    /// Whether the user has named this host's rails, and all of them have an address.
    /// This call blocks its thread.
    pub(super) fn has_names_and_all_match(&self) -> bool {
        let interfaces = Interface::all().unwrap_or_default();
        self.has_names() && self.names.iter().all(|name| !name.select(&interfaces).is_empty())
    }

    /// The route to each of `rails`, if there is one.
    /// This call blocks its thread.
    pub(super) fn routes(&self, rails: &[v1::Rail]) -> Vec<Option<Route>> {
        let ip = |rail: &v1::Rail| rail.ip.parse().unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
        let rails = Vec::from_iter(rails.iter().map(|rail| Remote { provider: &rail.provider, ip: ip(rail) }));
        let routes = self.pair_all(&rails);
        if !self.warned.is_completed()
            && let Some(problem) = routes.iter().flatten().find_map(|route| route_warning(route, &routes))
        {
            self.warned.call_once(|| tracing::warn!(problem, "not all rails can be used"));
        }
        routes
    }

    /// Collects the interfaces that could serve each rail, and lets [`pair`] choose one. A rail that none of them
    /// reaches gets `None`.
    fn pair_all(&self, rails: &[Remote<'_>]) -> Vec<Option<Route>> {
        let all = Interface::all().unwrap_or_default();
        // This is `None` if the process may run on several NUMA nodes. No interface is far then.
        let process_numa = own_numa_node();
        let local = |interface: Interface| Local {
            is_far: process_numa.is_some_and(|own| interface.numa_node().is_some_and(|node| node != own)),
            interface,
        };
        let route = |(number, &Remote { provider, ip }): (usize, &Remote<'_>)| {
            let is_card = Provider::is_card_name(provider);
            let mut interfaces = self.permitted(&all, is_card);
            // Loopback addresses pair only with each other.
            interfaces.retain(|it| it.ip().is_loopback() == ip.is_loopback() && self.can_bind(provider, it.ip()));
            let locals: Vec<Local> = interfaces.into_iter().map(local).collect();
            // Addresses that the user has chosen, in either way, may also serve rails in other subnets.
            let is_chosen = self.has_names() || self.bind.is_some();
            let is_fallback = if self.prefers_sockets { is_card } else { !is_card };
            pair(
                rails,
                number,
                &Host { locals: &locals, routed: routed_address(ip), is_chosen, is_fallback, salt: self.salt },
            )
        };
        rails.iter().enumerate().map(route).collect()
    }

    /// The interfaces that the user allows for a rail on a card, or over TCP. A name that states a provider counts only
    /// for that kind of rail.
    fn permitted(&self, all: &[Interface], is_card: bool) -> Vec<Interface> {
        if let Some(bind) = self.bind {
            return Interface::having(all, bind).into_iter().collect();
        }
        if !self.has_names() {
            return all.to_vec();
        }
        let fits = |name: &&RailName| name.provider().is_none_or(|stated| Provider::is_card_name(stated) == is_card);
        self.names.iter().filter(fits).flat_map(|name| name.select(all)).collect()
    }

    /// Whether `provider` can open an endpoint at `ip`. TCP always can.
    fn can_bind(&self, provider: &str, ip: IpAddr) -> bool {
        let check = || Provider::named(provider).is_ok_and(|provider| provider.can_bind(ip));
        !Provider::is_card_name(provider) || self.remembered(provider, ip, check)
    }

    /// Runs `check`, unless it has passed before or failed lately.
    fn remembered(&self, provider: &str, ip: IpAddr, check: impl FnOnce() -> bool) -> bool {
        let mut usable = self.usable.lock();
        let key = (provider.to_owned(), ip);
        match usable.get(&key) {
            Some(Usability::Usable) => true,
            Some(Usability::RefusedAt(at)) if at.elapsed() < REFUSAL_KEPT => false,
            Some(Usability::RefusedAt(_)) | None => {
                let is_usable = check();
                usable.insert(key, if is_usable { Usability::Usable } else { Usability::RefusedAt(Instant::now()) });
                is_usable
            }
        }
    }
}

/// Returns a warning if `route` is over TCP, and the kernel would send its packets through the interface of another of
/// `routes`. That can happen if both are in one subnet, and the two rails then share one link.
/// This call blocks its thread.
pub(super) fn route_warning(route: &Route, routes: &[Option<Route>]) -> Option<String> {
    if routes.len() < 2 || Provider::is_card_name(&route.provider) {
        return None;
    }
    let sockets = routes.iter().flatten().filter(|route| !Provider::is_card_name(&route.provider));
    shared_route_warning(route.local, &Vec::from_iter(sockets.map(|route| route.local)))
}

/// The local address that routes to `peer`. Sends no packets.
pub(in crate::endpoints) fn routed_address(peer: IpAddr) -> Option<IpAddr> {
    let any = if peer.is_ipv4() { IpAddr::V4(Ipv4Addr::UNSPECIFIED) } else { IpAddr::V6(Ipv6Addr::UNSPECIFIED) };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    // The port does not matter: connecting a datagram socket only chooses a route.
    socket.connect((peer, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(names: &str) -> Option<String> {
        LocalRails::new(Some(names.split(',').map(str::to_owned).collect()), &Options::default())
            .err()
            .map(|error| error.to_string())
    }

    #[tokio::test(start_paused = true)]
    async fn a_card_that_has_refused_an_address_is_asked_again() {
        let local = LocalRails::new(Some(Vec::new()), &Options::default()).unwrap();
        let can_bind = |is_up| local.remembered("verbs", IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1)), || is_up);
        assert_eq!([can_bind(false), can_bind(true)], [false, false]);
        tokio::time::advance(REFUSAL_KEPT).await;
        assert_eq!([can_bind(true), can_bind(false)], [true, true]);
    }

    #[test]
    fn one_rail_must_exist_on_this_host_and_so_must_a_named_card() {
        assert_eq!([refusal("tcp:lo"), refusal("no-such-link,lo")], [None, None]);
        assert!(refusal("no-such-link").is_some_and(|why| why.contains("match an address of this host")));
        assert_eq!(refusal("verbs:lo").is_some_and(|why| why.contains("has no RDMA NIC")), !*HAS_CARD);
    }
}
