//! Reads the list of hosts, and derives each node's configuration from it. No I/O.
//!
//! A node's own settings override those of its kind, which override those that follow from its address. The daemons'
//! parser then checks the result, so the list has no schema of its own for settings.

use super::{
    address::Address,
    node::{CLUSTER_FILE, CONFIG_ROOT, DATA_ROOT, Node, check_together, parse_name},
    syntax,
    warnings::{self, Location},
};
use crate::commands::keys::NODE_KEY;
use quarry_daemon::config::{self, DataNodeFile, MetaFile};
use quarry_datanode::PortRange;
use quarry_tools_common::member::Member;
use quarry_wire::limits::LABEL_BYTES_MAX;
use serde::Deserialize;
use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    ops::RangeInclusive,
    path::Path,
};
use toml::{Table, Value, toml};

/// The default ports. A node's admin port is the next one.
pub(super) const META_PORT: u16 = 7400;
const DATA_PORT: u16 = 7500;
/// The units give a node no right to listen on a lower port.
const PORT_MIN: u16 = 1024;
/// The settings on which the installation relies.
const FIXED: [&str; 6] = ["version", "tls", "node.cluster", "node.key", "node.data_dir", "node.advertise"];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ListFile {
    nodes: Table,
    #[serde(default)]
    meta: Table,
    #[serde(default)]
    data: Table,
}

/// The nodes of a cluster, without mistakes.
pub(super) struct List {
    pub(super) nodes: Vec<Node>,
    pub(super) shards: u32,
    pub(super) warnings: Vec<String>,
}

impl List {
    /// Reads the `bytes` of the file at `path`.
    pub(super) fn parse(bytes: &[u8], path: &Path, default_shards: u32) -> Result<Self, String> {
        let mut file: ListFile = syntax::parse(bytes, path)?;
        // The files state the default, so that a node also drains while it runs the previous release.
        let drain_timeout = humantime::format_duration(config::DRAIN_TIMEOUT).to_string();
        let mut shared = toml! { cache.drain_timeout = drain_timeout };
        merge(&mut shared, file.data);
        file.data = shared;
        let mut list = Self { nodes: Vec::new(), shards: default_shards, warnings: Vec::new() };
        let mut locations = Vec::new();
        let mut entries = Vec::new();
        let mut ports = Vec::new();
        for (name, value) in &file.nodes {
            let entry = Entry::parse(name, value, &file).map_err(|why| format!("{name}: {why}"))?;
            let (location, own_ports) = list.add(&entry, path).map_err(|why| format!("{name}: {why}"))?;
            locations.push(location);
            ports.extend(own_ports);
            entries.push(entry);
        }
        list.nodes.sort_by_key(|node| node.member);
        check_together(&list.nodes)?;
        check_loopback(&list.nodes)?;
        check_ports(&ports)?;
        check_cache_folders(&entries)?;
        list.warnings = warnings::of(&locations);
        Ok(list)
    }

    /// Checks the configuration of a node, and adds the node. Returns where it runs, and the ports that it takes.
    fn add(&mut self, entry: &Entry, path: &Path) -> Result<(Location, Vec<Ports>), String> {
        let text = entry.config(self.shards).to_string();
        let member = entry.member;
        let address = entry.address.clone();
        let ports_of = |setting, range| Ports { member, host: address.host.clone(), setting, range };
        let mut ports = Vec::new();
        let mut binds = Vec::new();
        let (node, admin, labels) = match member {
            Member::Meta(_) => {
                let file: MetaFile = config::parse(&text, path).map_err(|error| error.to_string())?;
                self.shards = file.raft.shards;
                (file.node, file.admin, None)
            }
            Member::Data(_) => {
                let file: DataNodeFile = config::parse(&text, path).map_err(|error| error.to_string())?;
                if file.fabric.bind.is_loopback() && file.fabric.rails.is_empty() && !address.is_loopback() {
                    return Err(format!(
                        "clients reach a data node's memory only by IP address; list that address, or write \
                         {member} = {{ address = \"{address}\", fabric.bind = \"IP ADDRESS\" }}"
                    ));
                }
                if let Some(range) = file.fabric.ports.as_deref().and_then(PortRange::parse) {
                    ports.push(ports_of("fabric.ports", range.ports()));
                }
                binds.push(("fabric.bind", file.fabric.bind));
                binds.extend(file.fabric.rails.iter().filter_map(|rail| rail_ip(rail)).map(|ip| ("fabric.rails", ip)));
                (file.node, file.admin, Some(file.labels))
            }
        };
        for (setting, socket) in [("node.listen", node.listen), ("admin.listen", admin.listen)] {
            let port = socket.port();
            if port < PORT_MIN {
                return Err(format!("{setting} needs a port from {PORT_MIN} on, found {port}"));
            }
            ports.push(ports_of(setting, port..=port));
            binds.push((setting, socket.ip()));
        }
        self.nodes.push(Node { member, address: Some(address.clone()), config: Some(text) });
        Ok((Location { member, address, listen: node.listen, binds, labels }, ports))
    }
}

/// One entry of the table `nodes`.
struct Entry {
    member: Member,
    address: Address,
    /// Its own settings, merged into those of its kind.
    settings: Table,
}

impl Entry {
    fn parse(name: &str, value: &Value, file: &ListFile) -> Result<Self, String> {
        let member = parse_name(name)?;
        let (default_port, shared) = match member {
            Member::Meta(_) => (META_PORT, &file.meta),
            Member::Data(_) => (DATA_PORT, &file.data),
        };
        let mut own = value.as_table().cloned().unwrap_or_default();
        let Value::String(address) = own.remove("address").unwrap_or_else(|| value.clone()) else {
            return Err("expected \"HOST\", or { address = \"HOST\" } with further settings".to_owned());
        };
        if is_set(&own, "raft.shards") {
            return Err("raft.shards must be equal on all meta nodes: set it under [meta]".to_owned());
        }
        let mut settings = shared.clone();
        merge(&mut settings, own);
        if let Some(key) = FIXED.iter().find(|key| is_set(&settings, key)) {
            return Err(format!("the list cannot set {key}, because the installation relies on its value"));
        }
        if matches!(member, Member::Data(_)) && !settings.contains_key("memory") {
            return Err("its memory is not set: add memory.region_bytes = \"16GiB\" under [data]".to_owned());
        }
        Ok(Self { member, address: Address::parse(&address, Some(default_port))?, settings })
    }

    fn config(&self, default_shards: u32) -> Table {
        let Self { member, address, settings } = self;
        let listen_on = |port| SocketAddr::new(address.listen_ip(), port).to_string();
        let mut config = toml! {
            version = 2
            [node]
            cluster = (format!("{CONFIG_ROOT}/{CLUSTER_FILE}"))
            key = NODE_KEY
            data_dir = (format!("{DATA_ROOT}/{member}"))
            listen = (listen_on(address.port))
            advertise = (address.to_string())
            [admin]
            listen = (listen_on(address.port.saturating_add(1)))
        };
        match member {
            Member::Meta(_) => merge(&mut config, toml! { raft.shards = default_shards }),
            Member::Data(_) => {
                let host: String = address.host.chars().take(LABEL_BYTES_MAX).collect();
                merge(&mut config, toml! { labels.host = host });
                // With rails, the first of those takes the place of `bind`.
                if let Some(ip) = address.ip()
                    && !is_set(settings, "fabric.rails")
                {
                    merge(&mut config, toml! { fabric.bind = (ip.to_string()) });
                }
            }
        }
        merge(&mut config, settings.clone());
        config
    }
}

/// `None` if the rail names an interface or a subnet, which many hosts can share.
fn rail_ip(rail: &str) -> Option<IpAddr> {
    let after_provider = || rail.split_once(':')?.1.parse().ok();
    rail.parse().ok().or_else(after_provider)
}

fn merge(base: &mut Table, overrides: Table) {
    for (key, value) in overrides {
        match (base.get_mut(&key), value) {
            (Some(Value::Table(section)), Value::Table(settings)) => merge(section, settings),
            (_, value) => {
                base.insert(key, value);
            }
        }
    }
}

/// Whether `settings` has this `section.key`, or this key of the top level.
fn is_set(settings: &Table, name: &str) -> bool {
    match name.split_once('.') {
        Some((section, key)) => settings.get(section).is_some_and(|section| section.get(key).is_some()),
        None => settings.contains_key(name),
    }
}

/// Refuses a list in which only some nodes have loopback addresses.
fn check_loopback(nodes: &[Node]) -> Result<(), String> {
    let is_local = |node: &&Node| node.address.as_ref().is_some_and(Address::is_loopback);
    if let Some(local) = nodes.iter().find(is_local)
        && let Some(remote) = nodes.iter().find(|node| !is_local(node))
    {
        return Err(format!("{} has a loopback address, which {} cannot reach", local.member, remote.member));
    }
    Ok(())
}

fn check_cache_folders(entries: &[Entry]) -> Result<(), String> {
    let mut owners = BTreeMap::new();
    for Entry { member, address, settings } in entries {
        let Some(folder) = settings.get("cache").and_then(|cache| cache.get("folder")?.as_str()) else { continue };
        if let Some(other) = owners.insert((&address.host, Path::new(folder)), member) {
            return Err(format!("{other} and {member} share a host, so each needs a cache.folder of its own"));
        }
    }
    Ok(())
}

/// The ports that one setting of a node takes on its host.
struct Ports {
    member: Member,
    host: String,
    setting: &'static str,
    range: RangeInclusive<u16>,
}

fn check_ports(all: &[Ports]) -> Result<(), String> {
    let mut by_host: BTreeMap<&str, Vec<&Ports>> = BTreeMap::new();
    for ports in all {
        let taken = by_host.entry(&ports.host).or_default();
        for other in &*taken {
            let port = ports.range.start().max(other.range.start());
            if ports.range.contains(port) && other.range.contains(port) {
                return Err(format!(
                    "{} of {} and {} of {} both use port {port} of {}",
                    other.setting, other.member, ports.setting, ports.member, ports.host
                ));
            }
        }
        taken.push(ports);
    }
    Ok(())
}
