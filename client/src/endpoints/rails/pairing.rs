//! Pairs the rails of a data node with this host's addresses, and ranks them. No I/O.
//!
//! `host.rs` calls [`pair`] for each rail. `table.rs` then spreads transfers over the rails of the best rank.

use quarry_fabric::Interface;
use std::net::IpAddr;

/// A rail of a data node.
#[derive(Clone, Copy, Debug)]
pub(super) struct Remote<'a> {
    pub(super) provider: &'a str,
    pub(super) ip: IpAddr,
}

/// An address of this host that the rail's provider can bind.
#[derive(Clone, Debug)]
pub(super) struct Local {
    pub(super) interface: Interface,
    /// Whether its card is attached to another NUMA node than the one that this process runs on.
    pub(super) is_far: bool,
}

/// How this client reaches one rail.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Route {
    pub(crate) provider: String,
    pub(crate) local: IpAddr,
    pub(super) rank: Rank,
}

/// A client uses the working rails of the lowest rank. Each field is a drawback, and the first is the worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[cfg_attr(test, derive(Default))]
pub(super) struct Rank {
    /// The local interface has no link.
    is_down: bool,
    /// The rail uses TCP where there are cards, or another provider than the configured one.
    is_fallback: bool,
    /// The local address is outside the rail's subnet.
    pub(super) is_routed: bool,
    /// The local card is attached to another NUMA node.
    is_far: bool,
}

impl Rank {
    /// Whether this host has a working interface in the rail's subnet.
    pub(super) const fn is_direct(self) -> bool {
        !self.is_down && !self.is_routed
    }
}

/// What the pairing of one rail needs to know of this host.
pub(super) struct Host<'a> {
    pub(super) locals: &'a [Local],
    /// The address that the kernel would send from.
    pub(super) routed: Option<IpAddr>,
    /// Whether the user has chosen `locals`, which then also serve other subnets.
    pub(super) is_chosen: bool,
    pub(super) is_fallback: bool,
    /// Spreads the clients of a host over its cards where positions say nothing.
    pub(super) salt: usize,
}

/// Chooses the local address for rail `number`, or `None` if there is none. It takes the first of these:
///
/// 1. The rail's own address, if the node runs on this host.
/// 2. An address in the rail's subnet.
/// 3. The address that the kernel would send from.
/// 4. Any address of the same IP version that the user has chosen.
///
/// Among several, the nth rail takes the nth address, because the cards of one position usually share a switch.
pub(super) fn pair(rails: &[Remote<'_>], number: usize, host: &Host<'_>) -> Option<Route> {
    let Remote { provider, ip } = rails[number];
    let route = |local: &Local, is_routed| {
        let rank =
            Rank { is_down: !local.interface.is_up, is_fallback: host.is_fallback, is_routed, is_far: local.is_far };
        Route { provider: provider.to_owned(), local: local.interface.ip(), rank }
    };
    let having = |ip| host.locals.iter().find(|local| local.interface.ip() == ip);
    if let Some(own) = having(ip) {
        return Some(route(own, false));
    }
    // Picks among `locals` by the rail's position among its siblings, the rails that compete for those addresses.
    let by_position = |mut locals: Vec<&Local>, is_sibling: &dyn Fn(&Remote<'_>) -> bool, is_routed| {
        let siblings =
            |rails: &[Remote<'_>]| rails.iter().filter(|it| it.provider == provider && is_sibling(it)).count();
        let mut position = siblings(&rails[..number]);
        locals.sort_by_key(|local| local.interface.ip());
        if locals.len() > siblings(rails) {
            // With more addresses than rails, positions do not match. Spread the clients over the near cards.
            let has_near = locals.iter().any(|local| !local.is_far);
            locals.retain(|local| !(has_near && local.is_far));
            position += host.salt;
        }
        if locals.is_empty() {
            return None;
        }
        Some(route(locals[position % locals.len()], is_routed))
    };
    let neighbours: Vec<&Local> = host.locals.iter().filter(|local| local.interface.address.contains(&ip)).collect();
    if let Some(subnet) = neighbours.first().map(|local| local.interface.address) {
        return by_position(neighbours, &|rail| subnet.contains(&rail.ip), false);
    }
    if let Some(routed) = host.routed.and_then(having) {
        return Some(route(routed, true));
    }
    let chosen = host.locals.iter().filter(|local| host.is_chosen && local.interface.ip().is_ipv4() == ip.is_ipv4());
    by_position(chosen.collect(), &|_| true, true)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The local address of each rail, with a star if it has the best rank. A local address with `!` is far.
    fn paired(rails: &str, locals: &str, routed: Option<&str>, salt: usize) -> String {
        let rails: Vec<_> = rails.split(' ').map(|ip| Remote { provider: "verbs", ip: ip.parse().unwrap() }).collect();
        let local = |text: &str| {
            let address = text.trim_end_matches('!').parse().unwrap();
            Local { interface: Interface { name: String::new(), address, is_up: true }, is_far: text.ends_with('!') }
        };
        let locals: Vec<Local> = locals.split(' ').map(local).collect();
        let routed = routed.map(|ip| ip.parse().unwrap());
        let host = Host { locals: &locals, routed, is_chosen: false, is_fallback: false, salt };
        let routes: Vec<_> = (0..rails.len()).map(|number| pair(&rails, number, &host)).collect();
        let best = routes.iter().flatten().map(|route| route.rank).min();
        let show = |route: &Route| format!("{}{}", route.local, if Some(route.rank) == best { "*" } else { "" });
        routes.iter().map(|route| route.as_ref().map_or_else(|| "-".to_owned(), show)).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn rails_pair_by_subnet_and_the_near_cards_come_first() {
        let locals = "10.0.2.9/24! 10.0.1.9/24 10.9.0.9/24";
        let rails = "10.0.1.1 10.0.2.1 10.0.3.1";
        assert_eq!(paired(rails, locals, None, 5), "10.0.1.9* 10.0.2.9 -");
        assert_eq!(paired(rails, locals, Some("10.9.0.9"), 5), "10.0.1.9* 10.0.2.9 10.9.0.9");
    }

    #[test]
    fn within_one_subnet_rails_pair_by_position() {
        let locals = "10.0.0.14/16! 10.0.0.11/16 10.0.0.12/16 10.0.0.13/16!";
        let all = "10.0.7.1 10.0.7.2 10.0.7.3 10.0.7.4";
        assert_eq!(paired(all, locals, None, 5), "10.0.0.11* 10.0.0.12* 10.0.0.13 10.0.0.14");
        assert_eq!([0, 1].map(|salt| paired("10.0.7.1", locals, None, salt)), ["10.0.0.11*", "10.0.0.12*"]);
    }
}
