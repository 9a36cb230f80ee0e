//! Parses the address at which others reach a node, from the list of hosts that `quarry cluster files` reads.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Address {
    /// A name in lower case, or an IP address without brackets.
    pub(super) host: String,
    pub(super) port: u16,
}

impl Address {
    /// Reads `HOST:PORT`, or `HOST` alone if there is a `default_port`.
    pub(super) fn parse(text: &str, default_port: Option<u16>) -> Result<Self, String> {
        let text = text.trim();
        let (host, port) = match text.rsplit_once(':') {
            Some((host, port)) if parse_ip(text).is_none() => (host, port.parse().ok()),
            Some(_) | None => (text, default_port),
        };
        let Some(port @ 1..) = port else {
            return Err(format!("the address {text:?} must be HOST:PORT, with a port from 1 to 65535"));
        };
        match parse_ip(host) {
            Some(ip) if ip.is_unspecified() || ip.is_multicast() || ip == Ipv4Addr::BROADCAST => {
                Err(format!("others cannot connect to {ip}: name the node's host"))
            }
            Some(ip) => Ok(Self { host: ip.to_string(), port }),
            None if has_letter_for_digit(host) => {
                Err(format!("the IP address {host:?} has a letter in place of a digit"))
            }
            None if is_host_name(host) => Ok(Self { host: host.to_ascii_lowercase(), port }),
            None => Err(format!("{host:?} is neither a host name nor an IP address")),
        }
    }

    /// `None` if the host has a name instead.
    pub(super) fn ip(&self) -> Option<IpAddr> {
        self.host.parse().ok()
    }

    /// Whether the host is a valid name that is probably meant as an IP address, such as `192.0.2.x` or `192.0.2-1`.
    pub(super) fn resembles_ip(&self) -> bool {
        let labels: Vec<&str> = self.host.split('.').collect();
        let numbers = labels.iter().filter(|label| label.starts_with(|letter: char| letter.is_ascii_digit())).count();
        self.ip().is_none() && labels.len() <= 4 && numbers >= 3
    }

    pub(super) fn is_loopback(&self) -> bool {
        self.host == "localhost" || self.ip().is_some_and(|ip| ip.is_loopback())
    }

    /// Where a node with this address listens by default: on all interfaces, unless it is only for this host.
    pub(super) fn listen_ip(&self) -> IpAddr {
        match self.ip() {
            Some(ip) if ip.is_loopback() => ip,
            Some(IpAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
            None if self.is_loopback() => Ipv4Addr::LOCALHOST.into(),
            Some(IpAddr::V4(_)) | None => Ipv4Addr::UNSPECIFIED.into(),
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.ip() {
            Some(ip) => SocketAddr::new(ip, self.port).fmt(f),
            None => write!(f, "{}:{}", self.host, self.port),
        }
    }
}

fn parse_ip(text: &str) -> Option<IpAddr> {
    let bracketed = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    bracketed.unwrap_or(text).parse().ok()
}

/// Whether `text` would be an IPv4 address with digits in place of the letters that look like them.
fn has_letter_for_digit(text: &str) -> bool {
    text.replace(['l', 'I'], "1").replace(['o', 'O'], "0").parse::<Ipv4Addr>().is_ok()
}

fn is_host_name(text: &str) -> bool {
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || letter == '-' || letter == '_';
    let is_label = |label: &str| (1..=63).contains(&label.len()) && label.chars().all(is_allowed);
    let is_mistyped_ip = text.chars().all(|letter| letter.is_ascii_digit() || letter == '.');
    !is_mistyped_ip && text.strip_suffix('.').unwrap_or(text).split('.').all(is_label)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_a_name_or_an_ip_address_with_an_optional_port() {
        for (text, expected) in [
            (" Meta-1.Example ", "meta-1.example:7400"),
            ("192.0.2.1:9", "192.0.2.1:9"),
            ("2001:db8::1", "[2001:db8::1]:7400"),
            ("[2001:db8::1]", "[2001:db8::1]:7400"),
            ("[2001:db8::1]:9", "[2001:db8::1]:9"),
        ] {
            assert_eq!(Address::parse(text, Some(7400)).unwrap().to_string(), expected);
        }
        for text in ["", "a:", "a:0", "a:65536", "a b", "a..b", "192.0.2.256", "192.0.2", "0.0.0.0", "http://a:1"] {
            assert!(Address::parse(text, Some(7400)).is_err(), "{text}");
        }
        assert!(Address::parse("meta-1", None).is_err());
    }
}
