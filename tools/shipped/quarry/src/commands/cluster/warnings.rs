//! Finds the likely mistakes in a valid list of hosts. No I/O.
//!
//! They are only warnings, because each can be meant: a router may forward a port, and two addresses may be one machine.

use super::address::Address;
use quarry_daemon::config::LabelsSection;
use quarry_tools_common::member::Member;
use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

/// Where a node runs, according to its configuration.
pub(super) struct Location {
    pub(super) member: Member,
    pub(super) address: Address,
    pub(super) listen: SocketAddr,
    /// The IP addresses that its host must have, each after the name of its setting.
    pub(super) binds: Vec<(&'static str, IpAddr)>,
    /// `None` for a meta node.
    pub(super) labels: Option<LabelsSection>,
}

impl Location {
    /// A name means the same with and without its final dot.
    fn host(&self) -> &str {
        self.address.host.trim_end_matches('.')
    }
}

pub(super) fn of(nodes: &[Location]) -> Vec<String> {
    let mut warnings: Vec<String> = nodes.iter().filter_map(unreachable_node).collect();
    warnings.extend(crowded_hosts(nodes));
    warnings.extend(shared_binds(nodes));

    let data_nodes: Vec<_> = nodes.iter().filter_map(|node| Some((node, node.labels.as_ref()?))).collect();
    warnings.extend(similar_labels("labels.zone", data_nodes.iter().map(|(node, it)| (node.member, &*it.zone))));
    warnings.extend(similar_labels("labels.host", data_nodes.iter().map(|(node, it)| (node.member, &*it.host))));
    warnings.extend(missing_zone(&data_nodes));
    warnings.extend(single_host_label(&data_nodes));
    warnings.extend(split_hosts(&data_nodes));
    warnings
}

fn unreachable_node(node: &Location) -> Option<String> {
    let Location { member, address, listen, .. } = node;
    if address.resembles_ip() {
        return Some(format!(
            "{member}: {:?} counts as a host name, but looks like a mistyped IP address",
            address.host
        ));
    }
    let accepts_host = match address.ip() {
        // A socket on [::] accepts IPv4 too.
        Some(ip) if listen.ip().is_unspecified() => listen.is_ipv6() || ip.is_ipv4(),
        Some(ip) => ip == listen.ip(),
        None => address.is_loopback() || !listen.ip().is_loopback(),
    };
    if accepts_host && listen.port() == address.port {
        return None;
    }
    Some(format!(
        "{member} listens on {listen}, but others connect to {address}: unless that is forwarded, remove node.listen \
         and put the port into the node's address"
    ))
}

/// Finds the hosts without which the meta nodes have no majority. A trial on loopback addresses expects none.
fn crowded_hosts(nodes: &[Location]) -> Vec<String> {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for node in nodes {
        if matches!(node.member, Member::Meta(_)) && !node.address.is_loopback() {
            *counts.entry(node.host()).or_default() += 1;
        }
    }
    let total: usize = counts.values().sum();
    counts.retain(|_, count| *count > 1 && 2 * *count >= total);
    let describe = |(host, count)| {
        format!("{count} of {total} meta nodes are on {host}, so the cluster stops with that host: give each its own")
    };
    counts.into_iter().map(describe).collect()
}

/// Finds the IP addresses to which several hosts would bind. Each causes one warning, however many nodes have it.
fn shared_binds(nodes: &[Location]) -> Vec<String> {
    let mut owners = BTreeMap::new();
    let mut warnings = BTreeMap::new();
    for node in nodes {
        for &(setting, ip) in &node.binds {
            let owner = *owners.entry((setting, ip)).or_insert(node);
            if owner.host() != node.host() && !ip.is_unspecified() && !ip.is_loopback() {
                let warning = format!(
                    "{} and {} are on different hosts, but {setting} of both names {ip}: set it for each node",
                    owner.member, node.member
                );
                warnings.entry((setting, ip)).or_insert(warning);
            }
        }
    }
    warnings.into_values().collect()
}

/// Placement compares labels exactly, so two spellings of one rack could get all copies of a value.
fn similar_labels<'a>(setting: &str, labels: impl Iterator<Item = (Member, &'a str)>) -> Vec<String> {
    let mut spellings = BTreeMap::new();
    let mut warnings = BTreeMap::new();
    for (member, label) in labels {
        let (other, spelling) = *spellings.entry(words_of(label)).or_insert((member, label));
        if spelling != label {
            let warning = format!(
                "{setting} is {spelling:?} for {other} and {label:?} for {member}, which count as two failure \
                 domains: if they are one, spell them alike"
            );
            warnings.entry(label).or_insert(warning);
        }
    }
    warnings.into_values().collect()
}

/// The words and numbers of a label, which are the same for `Rack 01`, `rack-1` and `rack1`.
fn words_of(label: &str) -> Vec<String> {
    let letters: Vec<char> = label.to_lowercase().chars().collect();
    let mut words = Vec::new();
    for part in letters.split(|letter| !letter.is_alphanumeric()) {
        for word in part.chunk_by(|one, next| one.is_numeric() == next.is_numeric()) {
            words.push(String::from_iter(word).trim_start_matches('0').to_owned());
        }
    }
    words
}

fn missing_zone(nodes: &[(&Location, &LabelsSection)]) -> Option<String> {
    let (with, _) = nodes.iter().find(|(_, labels)| !labels.zone.is_empty())?;
    let (without, _) = nodes.iter().find(|(_, labels)| labels.zone.is_empty())?;
    Some(format!("{} has a labels.zone, but {} has none: set it for all data nodes", with.member, without.member))
}

fn single_host_label(nodes: &[(&Location, &LabelsSection)]) -> Option<String> {
    let (first, LabelsSection { host, .. }) = nodes.first()?;
    let has_one_label = !host.is_empty() && nodes.iter().all(|(_, labels)| labels.host == *host);
    if has_one_label && nodes.iter().any(|(node, _)| node.host() != first.host()) {
        return Some(format!("labels.host is {host:?} for all data nodes, so their hosts count as one: remove it"));
    }
    None
}

/// Finds the hosts whose nodes claim different failure domains. A trial on loopback addresses does that on purpose.
fn split_hosts(nodes: &[(&Location, &LabelsSection)]) -> Vec<String> {
    let mut first_on_host = BTreeMap::new();
    let mut warnings = Vec::new();
    for &(node, labels) in nodes {
        let (other, other_labels) = *first_on_host.entry(node.host()).or_insert((node.member, labels));
        if labels != other_labels && !node.address.is_loopback() {
            warnings.push(format!(
                "{other} and {} share a host but not their labels, so it may get all copies of a value",
                node.member
            ));
        }
    }
    warnings
}
