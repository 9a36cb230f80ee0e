//! Checks the ranges of configuration values and the relations between them.

use super::{
    InvalidSetting,
    schema::{DataNodeFile, EvictionSection, MetaFile, NODE_CREDENTIALS, NodeSection, TlsSection},
};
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
pub(super) const REGIONS_MAX: usize = 256;
/// Bounds of the read key rotation interval.
const ROTATE_EVERY_MIN: Duration = Duration::from_secs(1);
const ROTATE_EVERY_MAX: Duration = Duration::from_secs(366 * 24 * 3600);
/// Shortest and longest time between the heartbeats of a data node, in milliseconds.
const HEARTBEAT_MS_MIN: u64 = 10;
const HEARTBEAT_MS_MAX: u64 = 60_000;

/// A daemon's configuration file.
pub trait ConfigFile: Serialize + DeserializeOwned {
    /// The defaults that differ in version 1, as TOML.
    const VERSION_1_DEFAULTS: &str = "";

    /// The file's format version.
    fn version(&self) -> u32;
    /// Makes the relative paths start at `base`, the folder of the file.
    fn resolve_paths(&mut self, base: &Path);
    /// Returns the first invalid setting, or `None` if all are valid.
    fn first_invalid(&self) -> Option<InvalidSetting>;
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
    fn first_invalid(&self) -> Option<InvalidSetting> {
        let raft = &self.raft;
        let more_than = |than: u64| format!("more than {than}");
        let spans = [
            ("raft.heartbeat_ms", raft.heartbeat_ms),
            ("raft.election_ms_min", raft.election_ms_min),
            ("raft.election_ms_max", raft.election_ms_max),
            ("membership.node_silence_ms", self.membership.node_silence_ms),
        ];
        if let Some((key, found)) = spans.into_iter().find(|(_, found)| !(1..=SPAN_MS_MAX).contains(found)) {
            return Some(InvalidSetting { key, expected: format!("1 to {SPAN_MS_MAX}"), found: found.to_string() });
        }
        // A follower must survive one lost heartbeat without an election.
        if raft.election_ms_min <= 2 * raft.heartbeat_ms {
            return Some(InvalidSetting {
                key: "raft.election_ms_min",
                expected: more_than(2 * raft.heartbeat_ms),
                found: raft.election_ms_min.to_string(),
            });
        }
        if raft.election_ms_max <= raft.election_ms_min {
            return Some(InvalidSetting {
                key: "raft.election_ms_max",
                expected: more_than(raft.election_ms_min),
                found: raft.election_ms_max.to_string(),
            });
        }
        let silence = self.membership.node_silence_ms;
        if silence <= raft.heartbeat_ms {
            return Some(InvalidSetting {
                key: "membership.node_silence_ms",
                expected: more_than(raft.heartbeat_ms),
                found: silence.to_string(),
            });
        }
        if !(1..=SHARDS_MAX).contains(&raft.shards) {
            return Some(InvalidSetting {
                key: "raft.shards",
                expected: format!("1 to {SHARDS_MAX}"),
                found: raft.shards.to_string(),
            });
        }
        if let Err(error) = self.limits.check() {
            return Some(InvalidSetting { key: error.name, expected: error.expected, found: error.found.to_string() });
        }
        if raft.snapshot_after_entries == 0 {
            return Some(InvalidSetting {
                key: "raft.snapshot_after_entries",
                expected: more_than(0),
                found: "0".to_owned(),
            });
        }
        let EvictionSection { low_water_permille: low, high_water_permille: high } = self.eviction;
        let most = Watermarks::most(raft.shards);
        if low > most.low {
            let expected = format!("at most {} with {}", most.low, plural(raft.shards, "shard"));
            return Some(InvalidSetting { key: "eviction.low_water_permille", expected, found: low.to_string() });
        }
        if low > 0 && !(low.saturating_add(1)..=most.high).contains(&high) {
            let expected = format!(
                "more than the low watermark ({low}) and at most {} with {}",
                most.high,
                plural(raft.shards, "shard")
            );
            return Some(InvalidSetting { key: "eviction.high_water_permille", expected, found: high.to_string() });
        }
        self.repair
            .first_invalid()
            .or_else(|| self.metadata.first_invalid())
            .or_else(|| self.objects.first_invalid())
            .or_else(|| self.encryption.first_invalid())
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
        self.fabric.local_socket = self.fabric.local_socket.take().map(|socket| base.join(socket));
    }
    fn first_invalid(&self) -> Option<InvalidSetting> {
        for (key, label) in [("labels.host", &self.labels.host), ("labels.zone", &self.labels.zone)] {
            if label.len() > LABEL_BYTES_MAX {
                return Some(InvalidSetting {
                    key,
                    expected: format!("at most {LABEL_BYTES_MAX} bytes"),
                    found: format!("{} bytes", label.len()),
                });
            }
        }
        let regions = &self.memory.region_bytes;
        if !(1..=REGIONS_MAX).contains(&regions.len()) {
            return Some(InvalidSetting {
                key: "memory.region_bytes",
                expected: format!("1 to {REGIONS_MAX} regions"),
                found: regions.len().to_string(),
            });
        }
        if let Some((found, expected)) = regions.iter().find_map(|bytes| Some((bytes, check_region_bytes(*bytes)?))) {
            return Some(InvalidSetting { key: "memory.region_bytes", expected, found: found.to_string() });
        }
        if self.node.advertise.is_none() && self.node.listen.ip().is_unspecified() {
            let expected = "set when node.listen is a wildcard address".to_owned();
            return Some(InvalidSetting { key: "node.advertise", expected, found: "nothing".to_owned() });
        }
        if self.fabric.bind.is_unspecified() {
            let expected = "an address of this host at which clients reach its memory".to_owned();
            return Some(InvalidSetting { key: "fabric.bind", expected, found: self.fabric.bind.to_string() });
        }
        if let Some(name) = self.fabric.rails.iter().find(|name| name.parse::<quarry_fabric::RailName>().is_err()) {
            let expected = r#"interfaces, subnets or addresses, such as ["ib0", "10.1.0.0/16", "tcp:eth0"]"#;
            return Some(InvalidSetting {
                key: "fabric.rails",
                expected: expected.to_owned(),
                found: format!("{name:?}"),
            });
        }
        if !(1..=LANES_MAX).contains(&self.fabric.lanes_max) {
            return Some(InvalidSetting {
                key: "fabric.lanes_max",
                expected: format!("1 to {LANES_MAX}"),
                found: self.fabric.lanes_max.to_string(),
            });
        }
        if let Some(ports) = &self.fabric.ports {
            let expected = match PortRange::parse(ports) {
                Some(range) => range.check_size(self.fabric.lanes_max),
                None => Some("a range within 1024 to 65535, such as \"7600-7999\"".to_owned()),
            };
            if let Some(expected) = expected {
                return Some(InvalidSetting { key: "fabric.ports", expected, found: ports.clone() });
            }
        }
        if !(ROTATE_EVERY_MIN..=ROTATE_EVERY_MAX).contains(&self.fabric.rotate_every) {
            let found = humantime::format_duration(self.fabric.rotate_every).to_string();
            return Some(InvalidSetting { key: "fabric.rotate_every", expected: "1s to 366days".to_owned(), found });
        }
        if let Err(error) = self.limits.check() {
            return Some(InvalidSetting { key: error.name, expected: error.expected, found: error.found.to_string() });
        }
        let heartbeat = self.membership.heartbeat_ms;
        if !(HEARTBEAT_MS_MIN..=HEARTBEAT_MS_MAX).contains(&heartbeat) {
            return Some(InvalidSetting {
                key: "membership.heartbeat_ms",
                expected: format!("{HEARTBEAT_MS_MIN} to {HEARTBEAT_MS_MAX}"),
                found: heartbeat.to_string(),
            });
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
