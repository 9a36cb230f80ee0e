//! The settings of a new local cluster.

use super::shards::shards_here;
use crate::config::{DataMembershipSection, EvictionSection, LabelsSection, MetaMembershipSection, RaftSection};
use quarry_tools_common::member::Member;
use quarry_trust::Limits;
use std::path::PathBuf;

/// Data nodes are numbered from here on, so that an id tells what its node is.
pub(super) const FIRST_DATA_NODE: u64 = 101;

/// What a local cluster is made of.
#[derive(Clone, Debug)]
pub struct LocalSpec {
    /// Meta nodes.
    pub metas: u32,
    /// Data nodes.
    pub data_nodes: u32,
    /// Size of each region of each data node.
    pub region_bytes: Vec<u64>,
    /// Whether data nodes touch all their memory at the start.
    pub populate: bool,
    /// Consensus, the same at all meta nodes.
    pub raft: RaftSection,
    /// When meta nodes declare a data node dead.
    pub node_silence_ms: u64,
    /// How much room the meta nodes keep by letting cache values go.
    pub eviction: EvictionSection,
    /// How often data nodes give a sign of life.
    pub heartbeat_ms: u64,
    /// What clients may use up of each process.
    pub limits: Limits,
    /// What the data nodes share their fate with, in their order; those beyond say nothing.
    pub labels: Vec<LabelsSection>,
    /// The libfabric provider; none: what this host has.
    pub provider: Option<String>,
    /// The `quarry` binary that is started.
    pub binary: PathBuf,
    /// Further environment of the processes, for example `QUARRY_SECTION__KEY` or `QUARRY_LOG`.
    pub environment: Vec<(String, String)>,
    /// Whether the processes outlive this one.
    pub detached: bool,
    /// Whether connections go without TLS, so that everyone on this host may do everything.
    pub plaintext: bool,
}

impl LocalSpec {
    /// Three meta nodes and two data nodes with one region of 256 MiB each, run by `binary`, with as many shards as fit this host.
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
