//! Recognises a data node whose memory other hosts cannot reach.

use std::net::{IpAddr, SocketAddr};

/// Explains the mistake if other hosts can call a node at the `advertised` `host:port`, but cannot reach its fabric.
#[must_use]
pub fn loopback_warning(advertised: &str, fabric_bind: IpAddr) -> Option<String> {
    let is_loopback = |ip: IpAddr| ip.to_canonical().is_loopback();
    let ip = advertised.parse::<SocketAddr>().ok().map(|address| address.ip());
    // Names are not resolved: many hosts resolve their own name to a loopback address, unlike their peers.
    let host = advertised.rsplit_once(':').map_or(advertised, |(host, _)| host).trim_end_matches('.');
    let is_localhost = host.rsplit('.').next().is_some_and(|name| name.eq_ignore_ascii_case("localhost"));
    if !is_loopback(fabric_bind) || ip.map_or(is_localhost, is_loopback) {
        return None;
    }
    let example = ip.map(|ip| format!(", such as {ip}")).unwrap_or_default();
    Some(format!(
        "fabric.bind is {fabric_bind}, so clients on other hosts can call {advertised} but cannot read or write its memory: \
         set fabric.bind to an address that they reach{example}, and restart the node"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_loopback_fabric_beside_a_routable_address_gets_a_warning() {
        let warning = |advertised, bind: &str| loopback_warning(advertised, bind.parse().unwrap());
        for local in ["127.0.0.1:1", "127.0.3.4:1", "[::1]:1", "[::ffff:127.0.0.1]:1", "localhost:1", "a.localhost.:1"]
        {
            assert_eq!((warning(local, "127.0.0.1"), warning(local, "192.0.2.1")), (None, None), "{local}");
        }
        for routable in ["192.0.2.7:1", "[2001:db8::7]:1", "data-101:1", "localhost.example:1"] {
            assert!(warning(routable, "127.0.0.1").is_some() && warning(routable, "::1").is_some(), "{routable}");
            assert_eq!(warning(routable, "198.51.100.7"), None, "{routable}");
        }
        assert!(warning("192.0.2.7:1", "127.0.0.1").unwrap().contains("such as 192.0.2.7,"));
    }
}
