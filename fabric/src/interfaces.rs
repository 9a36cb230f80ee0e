//! The network interfaces of this host, and the names by which users choose rails among them.

use if_addrs::IfAddr;
use ipnet::IpNet;
use std::{fmt, fs, io, net::IpAddr, str::FromStr};

/// The providers that the name of a rail may begin with.
const PROVIDERS: [&str; 3] = ["tcp", "net", "verbs"];
/// Linux's limit for the name of an interface.
const NAME_BYTES_MAX: usize = 15;

/// One address of a network interface.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Interface {
    /// Such as `eth0`.
    pub name: String,
    /// The address, with the prefix length of its subnet.
    pub address: IpNet,
    /// Whether the interface is enabled and has a link.
    pub is_up: bool,
}

impl Interface {
    /// The addresses of this host in the kernel's order, without the link-local ones.
    ///
    /// # Errors
    /// If the kernel does not list them.
    pub fn all() -> io::Result<Vec<Self>> {
        let convert = |it: if_addrs::Interface| {
            let prefix = match &it.addr {
                IfAddr::V4(address) => address.prefixlen,
                IfAddr::V6(address) => address.prefixlen,
            };
            Some(Self { address: IpNet::new(it.ip(), prefix).ok()?, is_up: it.is_oper_up(), name: it.name })
        };
        Ok(if_addrs::get_if_addrs()?.into_iter().filter_map(convert).collect())
    }

    /// The one of `all` that has the address `ip`. Loopback has every address of its subnet.
    #[must_use]
    pub fn having(all: &[Self], ip: IpAddr) -> Option<Self> {
        let found = all.iter().find(|it| it.ip() == ip || ip.is_loopback() && it.address.contains(&ip))?;
        Some(Self { address: IpNet::new(ip, found.address.prefix_len()).ok()?, ..found.clone() })
    }

    /// The address.
    #[must_use]
    pub fn ip(&self) -> IpAddr {
        self.address.addr()
    }

    /// The NUMA node to which the device is attached, if the kernel knows it.
    #[must_use]
    pub fn numa_node(&self) -> Option<u32> {
        fs::read_to_string(format!("/sys/class/net/{}/device/numa_node", self.name)).ok()?.trim().parse().ok()
    }
}

/// The NUMA node of this process, if it may run only on the processors of one.
#[must_use]
pub fn own_numa_node() -> Option<u32> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let allowed = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"))?;
    fs::read_dir("/sys/devices/system/node").ok()?.flatten().find_map(|entry| {
        let node = entry.file_name().to_str()?.strip_prefix("node")?.parse().ok()?;
        is_within(allowed, &fs::read_to_string(entry.path().join("cpulist")).ok()?).then_some(node)
    })
}

/// Whether all processors of a list such as `0-3,8` are in the list `whole`.
fn is_within(part: &str, whole: &str) -> bool {
    let ranges = |list: &str| -> Vec<(u32, u32)> {
        let ends = list.trim().split(',').map(|range| range.split_once('-').unwrap_or((range, range)));
        ends.filter_map(|(first, last)| first.parse().ok().zip(last.parse().ok())).collect()
    };
    let part = ranges(part);
    let whole = ranges(whole);
    !part.is_empty() && part.iter().all(|(first, last)| whole.iter().any(|(from, to)| from <= first && last <= to))
}

/// Names rails by interface (`ib0`), subnet (`10.1.0.0/16`) or address. A provider may precede it, as in `tcp:eth0`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RailName {
    provider: Option<&'static str>,
    place: Place,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Place {
    Interface(String),
    Subnet(IpNet),
    Address(IpAddr),
}

/// A text that names no rail.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{found:?} is no interface, subnet or address, such as \"ib0\", \"10.1.0.0/16\" or \"tcp:eth0\"")]
pub struct RailNameError {
    found: String,
}

impl RailName {
    /// The provider that the name states.
    #[must_use]
    pub fn provider(&self) -> Option<&'static str> {
        self.provider
    }

    /// The addresses among `all` that it names: one per interface, and IPv4 where there is a choice.
    #[must_use]
    pub fn select(&self, all: &[Interface]) -> Vec<Interface> {
        let mut found: Vec<Interface> = match &self.place {
            Place::Interface(name) => all.iter().filter(|it| it.name == *name).cloned().collect(),
            Place::Subnet(subnet) => all.iter().filter(|it| subnet.contains(&it.ip())).cloned().collect(),
            Place::Address(ip) => Interface::having(all, *ip).into_iter().collect(),
        };
        found.sort_by_key(|it| (it.name.clone(), it.ip().is_ipv6()));
        found.dedup_by(|next, first| next.name == first.name);
        found.sort_by_key(Interface::ip);
        found
    }
}

impl From<IpAddr> for RailName {
    fn from(ip: IpAddr) -> Self {
        Self { provider: None, place: Place::Address(ip) }
    }
}

impl FromStr for RailName {
    type Err = RailNameError;

    fn from_str(text: &str) -> Result<Self, RailNameError> {
        let whole = text.trim();
        let stated = whole.split_once(':').and_then(|(first, rest)| {
            Some((PROVIDERS.into_iter().find(|it| it.eq_ignore_ascii_case(first))?, rest.trim()))
        });
        let (provider, rest) = stated.map_or((None, whole), |(provider, rest)| (Some(provider), rest));
        let is_name = (1..=NAME_BYTES_MAX).contains(&rest.len())
            && rest.chars().all(|it| it.is_ascii_alphanumeric() || "._-".contains(it))
            && rest.chars().any(|it| it.is_ascii_alphabetic());
        let place = rest.parse().map(Place::Address).or_else(|_| rest.parse().map(Place::Subnet)).ok();
        let place = match place {
            Some(place) => place,
            None if is_name => Place::Interface(rest.to_owned()),
            None => return Err(RailNameError { found: text.to_owned() }),
        };
        Ok(Self { provider, place })
    }
}

impl fmt::Display for RailName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(provider) = self.provider {
            write!(f, "{provider}:")?;
        }
        match &self.place {
            Place::Interface(name) => f.write_str(name),
            Place::Subnet(subnet) => subnet.fmt(f),
            Place::Address(ip) => ip.fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_selects_one_address_of_each_interface_that_it_covers() {
        let host = [
            ("lo", "127.0.0.1/8"),
            ("ib1", "10.1.2.7/24"),
            ("ib0", "fd00::7/64"),
            ("ib0", "10.1.1.7/24"),
            ("ib0", "10.1.1.99/24"),
        ];
        let all = host.map(|(name, it)| Interface { name: name.to_owned(), address: it.parse().unwrap(), is_up: true });
        for (name, provider, expected) in [
            (" ib0\r", None, "10.1.1.7"),
            ("10.1.0.0/16", None, "10.1.1.7 10.1.2.7"),
            ("TCP:fd00::/64", Some("tcp"), "fd00::7"),
            ("verbs: 10.1.1.99", Some("verbs"), "10.1.1.99"),
            ("127.0.0.2", None, "127.0.0.2"),
            ("10.1.1.8", None, ""),
        ] {
            let name: RailName = name.parse().unwrap();
            let found: Vec<String> = name.select(&all).iter().map(|it| it.ip().to_string()).collect();
            assert_eq!((name.provider(), found.join(" ").as_str()), (provider, expected), "{name}");
        }
        for wrong in ["", "tcp:", "efa:eth0", "10.1.0.0/33", "10.1.0", "../eth0", "ib0,ib1"] {
            assert!(wrong.parse::<RailName>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_process_has_a_numa_node_only_if_all_its_processors_are_there() {
        let socket = "0-47,96-143\n";
        assert_eq!(
            ["\t0-11,96-107", "5", "40-50", "0-191", ""].map(|it| is_within(it, socket)),
            [true, true, false, false, false]
        );
    }
}
