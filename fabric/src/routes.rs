//! Finds TCP rails whose packets leave through another interface than their own.
//!
//! Linux routes by destination, whatever address a socket is bound to. Of several interfaces in one subnet, the first
//! therefore carries everything, unless the host has a routing rule for each source address. Callers show the
//! warning to the operator; this module changes no route.
#![expect(clippy::host_endian_bytes, reason = "netlink uses the host's byte order")]

use crate::Interface;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netdevice, recv, send, socket_with};
use std::net::IpAddr;

/// The sizes of `nlmsghdr`, and of that with `rtmsg`.
const HEADER_BYTES: usize = 16;
const ROUTE_HEADER_BYTES: usize = HEADER_BYTES + 12;

/// The first routing table that the warning suggests. Linux reserves some below it.
const FIRST_TABLE: usize = 1000;

/// Explains the mistake if the TCP rail at the local address `ip` sends through the interface of another of `rails`.
#[must_use]
pub fn shared_route_warning(ip: IpAddr, rails: &[IpAddr]) -> Option<String> {
    let all = Interface::all().ok()?;
    let rail = Interface::having(&all, ip).filter(|rail| rail.is_up)?;
    let mut others = rails.iter().filter_map(|ip| Interface::having(&all, *ip));
    // Only a rail that shares its subnet with the interface of another can be affected.
    others.find(|other| other.name != rail.name && other.address.contains(&ip))?;
    // Any address of the subnet that is not local shows which route the kernel takes.
    let neighbour = rail.address.hosts().skip(1).find(|ip| all.iter().all(|own| own.ip() != *ip))?;
    let used = interface_towards(neighbour, ip).filter(|used| *used != rail.name)?;
    let name = &rail.name;
    let subnet = rail.address.trunc();
    let table = FIRST_TABLE + all.iter().position(|it| it.ip() == ip)?;
    Some(format!(
        "the TCP rail {name} ({ip}) sends through {used}, because both are in {subnet}: give each rail a subnet of its \
         own, or route each by its source, as in `ip route add {subnet} dev {name} table {table}; ip rule add from {ip} \
         table {table}`, and set the sysctl net.ipv4.conf.all.arp_filter to 1"
    ))
}

/// The interface through which a socket at `from` sends to `to`, as `ip route get` shows it. Sends no packet.
fn interface_towards(to: IpAddr, from: IpAddr) -> Option<String> {
    let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, None).ok()?;
    send(&socket, &route_request(to, from)?, SendFlags::empty()).ok()?;
    // The kernel has answered when `send` returns.
    let mut reply = [0; 1024];
    let (length, _) = recv(&socket, &mut reply, RecvFlags::DONTWAIT).ok()?;
    netdevice::index_to_name(&socket, output_interface(&reply[..length])?).ok()
}

/// Encodes the netlink message `RTM_GETROUTE`: two headers, and an attribute for each address.
fn route_request(to: IpAddr, from: IpAddr) -> Option<Vec<u8>> {
    let (family, bits) = if to.is_ipv4() { (libc::AF_INET, 32) } else { (libc::AF_INET6, 128) };
    let mut request = vec![0; ROUTE_HEADER_BYTES];
    request[4..6].copy_from_slice(&libc::RTM_GETROUTE.to_ne_bytes());
    request[6..8].copy_from_slice(&u16::try_from(libc::NLM_F_REQUEST).ok()?.to_ne_bytes());
    request[HEADER_BYTES..][..3].copy_from_slice(&[u8::try_from(family).ok()?, bits, bits]);
    for (kind, ip) in [(libc::RTA_DST, to), (libc::RTA_SRC, from)] {
        request.extend((4 + u16::from(bits / 8)).to_ne_bytes());
        request.extend(kind.to_ne_bytes());
        match ip {
            IpAddr::V4(ip) => request.extend(ip.octets()),
            IpAddr::V6(ip) => request.extend(ip.octets()),
        }
    }
    let length = u32::try_from(request.len()).ok()?;
    request[..4].copy_from_slice(&length.to_ne_bytes());
    Some(request)
}

/// The index of the interface in a route. `None` for an error message.
fn output_interface(reply: &[u8]) -> Option<u32> {
    let field = |bytes: &[u8], at: usize| bytes.get(at..)?.first_chunk().copied().map(u16::from_ne_bytes);
    if field(reply, 4)? != libc::RTM_NEWROUTE {
        return None;
    }
    let mut attributes = reply.get(ROUTE_HEADER_BYTES..)?;
    while field(attributes, 2)? != libc::RTA_OIF {
        attributes = attributes.get(usize::from(field(attributes, 0)?).max(4).next_multiple_of(4)..)?;
    }
    attributes.get(4..)?.first_chunk().copied().map(u32::from_ne_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_names_the_interface_of_a_route_and_addresses_of_one_interface_get_no_warning() {
        let [one, other] = ["127.0.0.1", "127.0.0.2"].map(|ip| ip.parse().unwrap());
        assert_eq!(interface_towards(other, one).as_deref(), Some("lo"));
        assert_eq!(shared_route_warning(one, &[one, other]), None);
    }
}
