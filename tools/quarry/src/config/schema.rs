//! The sections and keys of the configuration files, with their defaults.

use quarry_meta::Marks;
use quarry_trust::Limits;
use quarry_wire::limits::LANES_MAX;
use serde::{Deserialize, Serialize};
use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

/// Version of the layout of configuration files.
pub const CONFIG_VERSION: u32 = 1;

/// Configuration of `quarry meta`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MetaFile {
    /// Version of this layout.
    pub version: u32,
    /// Who and where.
    pub node: NodeSection,
    /// How it proves who it is.
    #[serde(default)]
    pub tls: TlsSection,
    /// Consensus.
    #[serde(default)]
    pub raft: RaftSection,
    /// Life and death of data nodes.
    #[serde(default)]
    pub membership: MetaMembershipSection,
    /// How much room is kept by letting cache values go.
    #[serde(default)]
    pub eviction: EvictionSection,
    /// What clients may use up of its gRPC server.
    #[serde(default)]
    pub limits: Limits,
    /// Where it tells of itself.
    #[serde(default)]
    pub admin: AdminSection,
}

/// Configuration of `quarry datanode`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DataNodeFile {
    /// Version of this layout.
    pub version: u32,
    /// Who and where.
    pub node: NodeSection,
    /// How it proves who it is.
    #[serde(default)]
    pub tls: TlsSection,
    /// What it shares its fate with.
    #[serde(default)]
    pub labels: LabelsSection,
    /// What it lends.
    pub memory: MemorySection,
    /// How it is reached by RMA.
    #[serde(default)]
    pub fabric: FabricSection,
    /// Its signs of life.
    #[serde(default)]
    pub membership: DataMembershipSection,
    /// What clients may use up of its gRPC server.
    #[serde(default)]
    pub limits: Limits,
    /// Where it tells of itself.
    #[serde(default)]
    pub admin: AdminSection,
}

/// Who a process is and where it listens.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeSection {
    /// The cluster file: uuid, root key, meta nodes.
    pub cluster: PathBuf,
    /// The key file of this node.
    pub key: PathBuf,
    /// Folder for what it keeps; made if absent.
    pub data_dir: PathBuf,
    /// Where its gRPC server listens.
    pub listen: SocketAddr,
    /// What others are told to connect to, host:port; absent: the address of `listen`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advertise: Option<String>,
}

/// What a data node shares its fate with: copies of one value are put in different zones, else on different hosts, where there are enough.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LabelsSection {
    /// The machine; empty: not said.
    pub host: String,
    /// What fails together, a rack or a room; empty: not said.
    pub zone: String,
}

/// How a process proves who it is to the others, and whether they must.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TlsSection {
    /// Whether connections are authenticated and encrypted.
    pub mode: TlsMode,
    /// The file with its certificate and private key; absent: `tls.pem` beside the key file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub credentials: Option<PathBuf>,
}

/// Whether connections are authenticated and encrypted. The same in all processes of a cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TlsMode {
    /// Both sides prove who they are.
    #[default]
    Mutual,
    /// Neither does: whoever reaches a port may do everything.
    Off,
}

/// The name of a node's credentials beside its key file.
pub const NODE_CREDENTIALS: &str = "tls.pem";

/// Consensus.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RaftSection {
    /// A leader speaks at least this often.
    pub heartbeat_ms: u64,
    /// A follower that hears nothing for a random time from this ...
    pub election_ms_min: u64,
    /// ... to this stands for election.
    pub election_ms_max: u64,
    /// A snapshot is written every so many entries.
    pub snapshot_after_entries: u64,
    /// Entries kept in the log behind a snapshot, for followers that are a little late.
    pub entries_kept: u64,
    /// How many shards the cluster has; fixed when it is made.
    pub shards: u32,
    /// Whether a node that leads more groups than others gives some away, at most one each second.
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
            shards: 8,
            balance: true,
        }
    }
}

/// Life and death of data nodes, as a meta node judges them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct MetaMembershipSection {
    /// A data node silent for this long is declared dead.
    pub node_silence_ms: u64,
}

impl Default for MetaMembershipSection {
    fn default() -> Self {
        Self { node_silence_ms: 10_000 }
    }
}

/// How much room shard leaders keep on every data node, in thousandths of what it lends to a shard. The same at all meta nodes. With more than
/// one shard at most 125 and 200: beyond that the shards would not lend each other what they need, and values would go while memory is free.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct EvictionSection {
    /// With less than this free or coming back, values of class cache go, the least recently read first; 0: they stay, and a full cluster refuses.
    pub low_water_permille: u16,
    /// So many go that this much is.
    pub high_water_permille: u16,
}

impl Default for EvictionSection {
    fn default() -> Self {
        let Marks { low, high } = Marks::default();
        Self { low_water_permille: low, high_water_permille: high }
    }
}

/// A data node's signs of life.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct DataMembershipSection {
    /// It speaks to every meta node this often.
    pub heartbeat_ms: u64,
}

impl Default for DataMembershipSection {
    fn default() -> Self {
        Self { heartbeat_ms: 1_000 }
    }
}

/// What a data node lends.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemorySection {
    /// Size of each of its regions, in bytes.
    pub region_bytes: Vec<u64>,
    /// Touch all memory at the start: no page fault later, and too little memory shows at once.
    #[serde(default = "yes")]
    pub populate: bool,
}

const fn yes() -> bool {
    true
}

/// How a data node is reached by RMA.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct FabricSection {
    /// The address that its endpoints bind to; ports are chosen by the system.
    pub bind: IpAddr,
    /// The libfabric provider; absent: what this host has.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub provider: Option<String>,
    /// Lanes open at once; beyond that writers share.
    pub lanes_max: usize,
    /// How long each region keeps a read key, such as "24h", a tenth more or less; absent: until `raft-admin region rotate`.
    #[serde(skip_serializing_if = "Option::is_none", with = "span")]
    pub rotate_every: Option<Duration>,
}

impl Default for FabricSection {
    fn default() -> Self {
        Self { bind: IpAddr::V4(Ipv4Addr::LOCALHOST), provider: None, lanes_max: LANES_MAX, rotate_every: None }
    }
}

/// A span of time as people write it.
mod span {
    use serde::{Deserialize as _, Deserializer, Serializer, de::Error as _};
    use std::time::Duration;

    #[expect(clippy::ref_option, reason = "serde passes a reference to the field")]
    pub(super) fn serialize<S: Serializer>(span: &Option<Duration>, to: S) -> Result<S::Ok, S::Error> {
        match span {
            Some(span) => to.serialize_str(&humantime::format_duration(*span).to_string()),
            None => to.serialize_none(),
        }
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Duration>, D::Error> {
        let Some(text) = Option::<String>::deserialize(from)? else { return Ok(None) };
        let span = humantime::parse_duration(&text);
        span.map(Some).map_err(|wrong| D::Error::custom(format!("{text:?} is no span such as \"24h\": {wrong}")))
    }
}

/// Where a process tells of itself over HTTP: metrics, health, status. There is no password: who reaches the port can read it, and change nothing.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AdminSection {
    /// The address that it listens on; with port 0 the system chooses one, which the log and the node's status tell.
    pub listen: SocketAddr,
}

impl Default for AdminSection {
    fn default() -> Self {
        Self { listen: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)) }
    }
}

/// Milliseconds as a span of time.
#[must_use]
pub const fn ms(value: u64) -> Duration {
    Duration::from_millis(value)
}
