//! The settings of a new local cluster.

use crate::shards::shards_here;
use quarry_daemon::config::{
    DataMembershipSection, EvictionSection, LabelsSection, MetaMembershipSection, RaftSection,
};
use quarry_tools_common::member::Member;
use quarry_trust::Limits;
use std::path::PathBuf;

/// Data node ids start here, so that an id reveals the node's role.
pub(super) const FIRST_DATA_NODE: u64 = 101;

/// The size and settings of a local cluster.
#[derive(Clone, Debug)]
pub struct LocalSpec {
    /// Number of meta nodes.
    pub metas: u32,
    /// Number of data nodes.
    pub data_nodes: u32,
    /// Size of each region of each data node.
    pub region_bytes: Vec<u64>,
    /// Whether data nodes prefault their memory at startup.
    pub populate: bool,
    /// Raft settings of all meta nodes.
    pub raft: RaftSection,
    /// Time without a heartbeat after which a data node is declared dead.
    pub node_silence_ms: u64,
    /// Eviction watermarks.
    pub eviction: EvictionSection,
    /// Heartbeat interval of the data nodes.
    pub heartbeat_ms: u64,
    /// Resource limits of each process.
    pub limits: Limits,
    /// Failure domains of the data nodes, in order. Nodes without an entry have no labels.
    pub labels: Vec<LabelsSection>,
    /// The libfabric provider; detected if `None`.
    pub provider: Option<String>,
    /// The `quarry` binary that is started.
    pub binary: PathBuf,
    /// Extra environment variables, for example `QUARRY_SECTION__KEY` or `QUARRY_LOG`.
    pub environment: Vec<(String, String)>,
    /// Whether the processes outlive this one.
    pub detached: bool,
    /// Disables TLS, which gives every user of this host full access.
    pub plaintext: bool,
}

impl LocalSpec {
    /// The defaults: three meta nodes, two data nodes with 256 MiB each, and a shard count that suits this host.
    #[must_use]
    pub fn new(binary: PathBuf) -> Self {
        Self {
            metas: 3,
            data_nodes: 2,
            region_bytes: vec![256 << 20],
            populate: false,
            raft: RaftSection { shards: shards_here(), ..RaftSection::default() },
            node_silence_ms: MetaMembershipSection::default().node_silence_ms,
            eviction: EvictionSection::default(),
            heartbeat_ms: DataMembershipSection::default().heartbeat_ms,
            limits: Limits::default(),
            labels: Vec::new(),
            provider: None,
            binary,
            environment: Vec::new(),
            detached: false,
            plaintext: false,
        }
    }

    pub(super) fn labels_of(&self, data_node: Member) -> LabelsSection {
        let at = usize::try_from(data_node.node().0 - FIRST_DATA_NODE).ok();
        at.and_then(|at| self.labels.get(at)).cloned().unwrap_or_default()
    }
}
