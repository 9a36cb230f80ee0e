//! The sections and keys of the configuration files, with their defaults.

use super::{
    CacheSection,
    durable::{JournalSection, RepairSection},
    encryption::EncryptionSection,
    metadata::MetadataSection,
    objects::{ObjectsSection, OriginSection},
    reads::ReadsSection,
};
use quarry_meta::Watermarks;
use quarry_trust::Limits;
use quarry_wire::limits::LANES_MAX;
use serde::{Deserialize, Serialize};
use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

/// The format version of generated configuration files, which every release reads. They state `raft.shards`.
pub const CONFIG_VERSION: u32 = 1;
/// The newest format version. It differs from version 1 only in the default of `raft.shards`.
pub(super) const CONFIG_VERSION_MAX: u32 = 2;

/// Configuration of `quarry meta`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MetaFile {
    /// Format version.
    pub version: u32,
    /// Identity, paths and addresses.
    pub node: NodeSection,
    /// Authentication and encryption.
    #[serde(default)]
    pub tls: TlsSection,
    /// Consensus.
    #[serde(default)]
    pub raft: RaftSection,
    /// Failure detection for data nodes.
    #[serde(default)]
    pub membership: MetaMembershipSection,
    /// Eviction watermarks.
    #[serde(default)]
    pub eviction: EvictionSection,
    /// Resource limits of the gRPC server.
    #[serde(default)]
    pub limits: Limits,
    /// The HTTP admin port.
    #[serde(default)]
    pub admin: AdminSection,
    /// The budget of the metadata, and its folder.
    #[serde(default, skip_serializing)]
    pub metadata: MetadataSection,
    /// The repair of lost copies.
    #[serde(default, skip_serializing)]
    pub repair: RepairSection,
    /// Objects and their uploads.
    #[serde(default, skip_serializing)]
    pub objects: ObjectsSection,
    /// How shard leaders confirm reads.
    #[serde(default, skip_serializing)]
    pub reads: ReadsSection,
    /// Encryption at rest.
    #[serde(default, skip_serializing)]
    pub encryption: EncryptionSection,
}

/// Configuration of `quarry datanode`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DataNodeFile {
    /// Format version.
    pub version: u32,
    /// Identity, paths and addresses.
    pub node: NodeSection,
    /// Authentication and encryption.
    #[serde(default)]
    pub tls: TlsSection,
    /// Failure domains.
    #[serde(default)]
    pub labels: LabelsSection,
    /// Memory regions.
    pub memory: MemorySection,
    /// RMA endpoints.
    #[serde(default)]
    pub fabric: FabricSection,
    /// Heartbeats.
    #[serde(default)]
    pub membership: DataMembershipSection,
    /// Resource limits of the gRPC server.
    #[serde(default)]
    pub limits: Limits,
    /// The HTTP admin port.
    #[serde(default)]
    pub admin: AdminSection,
    /// The disk tier.
    #[serde(default, skip_serializing)]
    pub cache: CacheSection,
    /// The page journal.
    #[serde(default, skip_serializing)]
    pub journal: JournalSection,
    /// Requests to origins.
    #[serde(default, skip_serializing)]
    pub origin: OriginSection,
    /// Encryption at rest.
    #[serde(default, skip_serializing)]
    pub encryption: EncryptionSection,
}

/// A node's identity, paths and addresses.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeSection {
    /// The cluster file: uuid, root key, meta nodes.
    pub cluster: PathBuf,
    /// The key file of this node.
    pub key: PathBuf,
    /// Folder for persistent data; created if missing.
    pub data_dir: PathBuf,
    /// Listen address of the gRPC server.
    pub listen: SocketAddr,
    /// The `host:port` that others connect to; defaults to `listen`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advertise: Option<String>,
}

/// A data node's failure domains. Placement spreads the copies of a value over zones if it can, otherwise over hosts.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LabelsSection {
    /// The machine. If it is empty, the node takes `boot-` and the start of the kernel's boot ID, except in a local cluster.
    pub host: String,
    /// A group of machines that fail together, such as a rack; empty if unspecified.
    pub zone: String,
}

/// TLS settings.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TlsSection {
    /// Whether connections are authenticated and encrypted.
    pub mode: TlsMode,
    /// The file with the certificate and private key; defaults to `tls.pem` beside the key file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub credentials: Option<PathBuf>,
}

/// Whether connections are authenticated and encrypted. The same in all processes of a cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TlsMode {
    /// Both sides authenticate.
    #[default]
    Mutual,
    /// No authentication: any client that reaches a port has full access.
    Off,
}

/// The name of a node's credentials beside its key file.
pub const NODE_CREDENTIALS: &str = "tls.pem";

/// Consensus.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RaftSection {
    /// The leader's heartbeat interval.
    pub heartbeat_ms: u64,
    /// Lower bound of the randomized election timeout.
    pub election_ms_min: u64,
    /// Upper bound of the randomized election timeout.
    pub election_ms_max: u64,
    /// Log entries between snapshots. A state of over 16 MiB also waits for a log of half its size, and a log that reaches
    /// its limit in bytes causes a snapshot earlier.
    pub snapshot_after_entries: u64,
    /// Entries retained before a snapshot's index, for lagging followers. Fewer stay if they are large.
    pub entries_kept: u64,
    /// The number of shards, set at bootstrap or restore. In a file with `version = 1`, the default is 8.
    pub shards: u32,
    /// Whether a node transfers surplus leaderships to other nodes, at most one per second.
    pub balance: bool,
}

impl Default for RaftSection {
    fn default() -> Self {
        Self {
            heartbeat_ms: 200,
            election_ms_min: 600,
            election_ms_max: 1_200,
            snapshot_after_entries: 50_000,
            entries_kept: 1_000,
            shards: 1,
            balance: true,
        }
    }
}

/// Failure detection for data nodes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct MetaMembershipSection {
    /// A data node that most meta nodes have not heard for this long is declared dead.
    pub node_silence_ms: u64,
}

impl Default for MetaMembershipSection {
    fn default() -> Self {
        Self { node_silence_ms: 10_000 }
    }
}

/// Free-space watermarks, in thousandths of a shard's memory on each data node. They must match on all meta nodes.
/// With the defaults, the watermarks follow the rate of puts, down to a 30th of these values. Any other pair is fixed.
///
/// With several shards the maxima are 125 and 200. Above those, shards would withhold extents from each other and evict
/// values while memory is free.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct EvictionSection {
    /// Eviction of the least recently read cache values starts when less than this is free or about to be freed. 0
    /// disables eviction, so a full cluster refuses puts.
    pub low_water_permille: u16,
    /// Eviction stops at this level.
    pub high_water_permille: u16,
}

impl Default for EvictionSection {
    fn default() -> Self {
        let Watermarks { low, high } = Watermarks::default();
        Self { low_water_permille: low, high_water_permille: high }
    }
}

/// A data node's heartbeat settings.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct DataMembershipSection {
    /// Interval between heartbeats to each meta node.
    pub heartbeat_ms: u64,
}

impl Default for DataMembershipSection {
    fn default() -> Self {
        Self { heartbeat_ms: 1_000 }
    }
}

/// A data node's memory regions.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemorySection {
    /// Its memory, such as `"256GiB"`, or the size of each region, such as `["16GiB", "8GiB"]`. A size above 16 GiB is
    /// rounded down to a multiple of 64 MiB, and divided into regions. A node has at most 256 regions.
    #[serde(deserialize_with = "super::units::regions")]
    pub region_bytes: Vec<u64>,
    /// Prefaults all memory at startup, which avoids later page faults and exposes a shortage immediately.
    #[serde(default = "yes")]
    pub populate: bool,
}

const fn yes() -> bool {
    true
}

/// A data node's RMA settings.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct FabricSection {
    /// The address that its endpoints bind to. Clients connect to it, so the default serves only those on this host.
    pub bind: IpAddr,
    /// Interfaces, subnets or addresses on which the node also serves, such as `["ib0", "10.1.0.0/16", "tcp:eth0"]`.
    /// Unless `bind` is set, the first takes its place.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "super::units::list")]
    pub rails: Vec<String>,
    /// The ports that its endpoints listen on, for a firewall: at least `lanes_max`, plus 4. By default the
    /// system chooses them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ports: Option<String>,
    /// The libfabric provider; detected by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub provider: Option<String>,
    /// TCP congestion control of its sockets, such as "reno". By default `QUARRY_CONGESTION_CONTROL`, or else the host's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub congestion_control: Option<String>,
    /// A Unix socket for the local path, which clients in other containers mount at the same path. By default only
    /// clients in the node's network namespace reach it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub local_socket: Option<PathBuf>,
    /// The name or number of a group whose processes may use the local path, besides those of the node's own user. They
    /// can keep reading the node's memory after their credentials are revoked.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "super::units::name_or_number")]
    pub local_group: Option<String>,
    /// Maximum number of open lanes on each rail. Further writers share lanes.
    pub lanes_max: usize,
    /// Rotation interval of the read keys, with 10% jitter. A client whose certificate has expired can read the node's
    /// memory until the next rotation.
    #[serde(serialize_with = "span::serialize", deserialize_with = "span::required")]
    pub rotate_every: Duration,
}

impl Default for FabricSection {
    fn default() -> Self {
        Self {
            bind: IpAddr::V4(Ipv4Addr::LOCALHOST),
            rails: Vec::new(),
            ports: None,
            provider: None,
            congestion_control: None,
            local_socket: None,
            local_group: None,
            lanes_max: LANES_MAX,
            rotate_every: Duration::from_hours(24),
        }
    }
}

/// Serializes durations in human-readable form.
pub(super) mod span {
    use serde::{Deserialize as _, Deserializer, Serializer, de::Error as _};
    use std::time::Duration;

    pub(super) fn serialize<S: Serializer>(span: &Duration, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&humantime::format_duration(*span).to_string())
    }

    pub(super) fn required<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
        deserialize(from)?.ok_or_else(|| D::Error::custom("expected a duration such as \"24h\""))
    }

    pub(in crate::config) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Duration>, D::Error> {
        let no_text = |_| D::Error::custom("expected a duration with its unit, such as \"30s\" or \"24h\"");
        let Some(text) = Option::<String>::deserialize(from).map_err(no_text)? else { return Ok(None) };
        let span = humantime::parse_duration(&text);
        span.map(Some).map_err(|error| D::Error::custom(format!("{text:?} is not a duration such as \"24h\": {error}")))
    }
}

/// The HTTP port for metrics, health and status. It is read-only and unauthenticated.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AdminSection {
    /// The listen address. With port 0 the OS picks a port, which appears in the log and in the node's status.
    pub listen: SocketAddr,
}

impl Default for AdminSection {
    fn default() -> Self {
        Self { listen: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)) }
    }
}

/// Converts milliseconds to a duration.
#[must_use]
pub const fn ms(value: u64) -> Duration {
    Duration::from_millis(value)
}
