//! Checks the ranges of configuration values and the relations between them.

use super::schema::{DataNodeFile, EvictionSection, MetaFile, NODE_CREDENTIALS, NodeSection, TlsSection};
use quarry_datanode::PortRange;
use quarry_meta::{SHARDS_MAX, Watermarks};
use quarry_tools_common::output::plural;
use quarry_wire::limits::{
    EXTENT_BYTES, LABEL_BYTES_MAX, LANES_MAX, REGION_BYTES_FULL, REGION_BYTES_MAX, REGION_BYTES_MIN,
};
use serde::{Serialize, de::DeserializeOwned};
use std::{path::Path, time::Duration};

/// Upper bound of a meta node's timing settings. Anything near a day is a mistake.
const SPAN_MS_MAX: u64 = 24 * 60 * 60 * 1_000;
/// Maximum number of regions per data node.
const REGIONS_MAX: usize = 64;
/// Bounds of the read key rotation interval.
const ROTATE_EVERY_MIN: Duration = Duration::from_secs(1);
const ROTATE_EVERY_MAX: Duration = Duration::from_secs(366 * 24 * 3600);
/// Shortest and longest time between the heartbeats of a data node, in milliseconds.
const HEARTBEAT_MS: (u64, u64) = (10, 60_000);

/// A daemon's configuration file.
pub trait ConfigFile: Serialize + DeserializeOwned {
    /// The defaults that differ in version 1, as TOML.
    const VERSION_1_DEFAULTS: &str = "";

    /// The file's format version.
    fn version(&self) -> u32;
    /// Makes the relative paths start at `base`, the folder of the file.
    fn resolve_paths(&mut self, base: &Path);
    /// The first invalid setting, as key, expected value and actual value.
    fn first_invalid(&self) -> Option<(&'static str, String, String)>;
}

impl ConfigFile for MetaFile {
    const VERSION_1_DEFAULTS: &str = "raft.shards = 8";

    fn version(&self) -> u32 {
        self.version
    }
    fn resolve_paths(&mut self, base: &Path) {
        resolve_node_paths(&mut self.node, &mut self.tls, base);
        self.encryption.resolve_paths(base);
    }
    fn first_invalid(&self) -> Option<(&'static str, String, String)> {
        let raft = &self.raft;
        let more_than = |than: u64| format!("more than {than}");
        let spans = [
            ("raft.heartbeat_ms", raft.heartbeat_ms),
            ("raft.election_ms_min", raft.election_ms_min),
            ("raft.election_ms_max", raft.election_ms_max),
            ("membership.node_silence_ms", self.membership.node_silence_ms),
        ];
        if let Some((key, found)) = spans.into_iter().find(|(_, found)| !(1..=SPAN_MS_MAX).contains(found)) {
            return Some((key, format!("1 to {SPAN_MS_MAX}"), found.to_string()));
        }
        // A follower must survive one lost heartbeat without an election.
        if raft.election_ms_min <= 2 * raft.heartbeat_ms {
            return Some(("raft.election_ms_min", more_than(2 * raft.heartbeat_ms), raft.election_ms_min.to_string()));
        }
        if raft.election_ms_max <= raft.election_ms_min {
            return Some(("raft.election_ms_max", more_than(raft.election_ms_min), raft.election_ms_max.to_string()));
        }
        let silence = self.membership.node_silence_ms;
        if silence <= raft.heartbeat_ms {
            return Some(("membership.node_silence_ms", more_than(raft.heartbeat_ms), silence.to_string()));
        }
        if !(1..=SHARDS_MAX).contains(&raft.shards) {
            return Some(("raft.shards", format!("1 to {SHARDS_MAX}"), raft.shards.to_string()));
        }
        if let Err(error) = self.limits.check() {
            return Some((error.name, error.expected, error.found.to_string()));
        }
        if raft.snapshot_after_entries == 0 {
            return Some(("raft.snapshot_after_entries", more_than(0), "0".to_owned()));
        }
        let EvictionSection { low_water_permille: low, high_water_permille: high } = self.eviction;
        let most = Watermarks::most(raft.shards);
        if low > most.low {
            let expected = format!("at most {} with {}", most.low, plural(raft.shards, "shard"));
            return Some(("eviction.low_water_permille", expected, low.to_string()));
        }
        if low > 0 && !(low.saturating_add(1)..=most.high).contains(&high) {
            let expected = format!(
                "more than the low watermark ({low}) and at most {} with {}",
                most.high,
                plural(raft.shards, "shard")
            );
            return Some(("eviction.high_water_permille", expected, high.to_string()));
        }
        self.repair.first_invalid().or_else(|| self.objects.first_invalid()).or_else(|| self.encryption.first_invalid())
    }
}

impl ConfigFile for DataNodeFile {
    fn version(&self) -> u32 {
        self.version
    }
    fn resolve_paths(&mut self, base: &Path) {
        resolve_node_paths(&mut self.node, &mut self.tls, base);
        self.encryption.resolve_paths(base);
        self.origin.resolve_paths(base);
        self.cache.folder = self.cache.folder.take().map(|folder| base.join(folder));
    }
    fn first_invalid(&self) -> Option<(&'static str, String, String)> {
        for (key, label) in [("labels.host", &self.labels.host), ("labels.zone", &self.labels.zone)] {
            if label.len() > LABEL_BYTES_MAX {
                return Some((key, format!("at most {LABEL_BYTES_MAX} bytes"), format!("{} bytes", label.len())));
            }
        }
        let regions = &self.memory.region_bytes;
        if !(1..=REGIONS_MAX).contains(&regions.len()) {
            return Some(("memory.region_bytes", format!("1 to {REGIONS_MAX} regions"), regions.len().to_string()));
        }
        if let Some((found, expected)) = regions.iter().find_map(|bytes| Some((bytes, check_region_bytes(*bytes)?))) {
            return Some(("memory.region_bytes", expected, found.to_string()));
        }
        if self.node.advertise.is_none() && self.node.listen.ip().is_unspecified() {
            let expected = "set when node.listen is a wildcard address".to_owned();
            return Some(("node.advertise", expected, "nothing".to_owned()));
        }
        if self.fabric.bind.is_unspecified() {
            let expected = "an address of this host at which clients reach its memory".to_owned();
            return Some(("fabric.bind", expected, self.fabric.bind.to_string()));
        }
        if let Some(name) = self.fabric.rails.iter().find(|name| name.parse::<quarry_fabric::RailName>().is_err()) {
            let expected = r#"interfaces, subnets or addresses, such as ["ib0", "10.1.0.0/16", "tcp:eth0"]"#;
            return Some(("fabric.rails", expected.to_owned(), format!("{name:?}")));
        }
        if !(1..=LANES_MAX).contains(&self.fabric.lanes_max) {
            return Some(("fabric.lanes_max", format!("1 to {LANES_MAX}"), self.fabric.lanes_max.to_string()));
        }
        if let Some(ports) = &self.fabric.ports {
            let expected = match PortRange::parse(ports) {
                Some(range) => range.check_size(self.fabric.lanes_max),
                None => Some("a range within 1024 to 65535, such as \"7600-7999\"".to_owned()),
            };
            if let Some(expected) = expected {
                return Some(("fabric.ports", expected, ports.clone()));
            }
        }
        if let Some(every) = self.fabric.rotate_every
            && !(ROTATE_EVERY_MIN..=ROTATE_EVERY_MAX).contains(&every)
        {
            let found = humantime::format_duration(every).to_string();
            return Some(("fabric.rotate_every", "1s to 366days".to_owned(), found));
        }
        if let Err(error) = self.limits.check() {
            return Some((error.name, error.expected, error.found.to_string()));
        }
        let (least, most) = HEARTBEAT_MS;
        let heartbeat = self.membership.heartbeat_ms;
        if !(least..=most).contains(&heartbeat) {
            return Some(("membership.heartbeat_ms", format!("{least} to {most}"), heartbeat.to_string()));
        }
        self.cache
            .first_invalid()
            .or_else(|| self.journal.first_invalid())
            .or_else(|| self.encryption.first_invalid())
            .or_else(|| self.origin.first_invalid())
    }
}

/// The credentials lie beside the node's key by default.
fn resolve_node_paths(node: &mut NodeSection, tls: &mut TlsSection, base: &Path) {
    for path in [&mut node.cluster, &mut node.key, &mut node.data_dir] {
        *path = base.join(&*path);
    }
    let beside_the_key = node.key.with_file_name(NODE_CREDENTIALS);
    tls.credentials = Some(tls.credentials.take().map_or(beside_the_key, |path| base.join(path)));
}

/// Describes the valid region sizes if `bytes` is not one of them.
#[must_use]
pub fn check_region_bytes(bytes: u64) -> Option<String> {
    let unit = if bytes >= REGION_BYTES_FULL { EXTENT_BYTES } else { REGION_BYTES_MIN };
    let fits = (REGION_BYTES_MIN..=REGION_BYTES_MAX).contains(&bytes) && bytes.is_multiple_of(unit);
    if fits {
        return None;
    }
    let least = REGION_BYTES_MIN >> 20;
    let most = REGION_BYTES_MAX >> 30;
    let large = REGION_BYTES_FULL >> 30;
    let step = EXTENT_BYTES >> 20;
    Some(format!(
        "{least} MiB to {most} GiB each, as a multiple of {least} MiB, or of {step} MiB if it is {large} GiB or more"
    ))
}
