//! The surroundings of one shard's copy tasks: the settings, the replicas and the data nodes.
//!
//! The meta node builds a [`CopyContext`] for each shard when it starts, and gives each task a clone.

use crate::{
    config::MetaConfig,
    datanodes::{holders::Holders, liveness::NodeLiveness},
    groups::Groups,
    shard::HostedShard,
};
use quarry_raft::Term;
use quarry_wire::ids::NodeId;
use std::{collections::BTreeSet, sync::Arc};

/// Everything that a task needs to plan copies for one shard, and to call the data nodes that make them.
#[derive(Clone)]
pub(crate) struct CopyContext {
    pub(super) config: Arc<MetaConfig>,
    pub(super) groups: Arc<Groups>,
    pub(super) liveness: Arc<NodeLiveness>,
    pub(super) holders: Arc<Holders>,
    shard_index: usize,
}

impl CopyContext {
    pub(crate) fn new(
        config: &Arc<MetaConfig>,
        groups: &Arc<Groups>,
        liveness: &Arc<NodeLiveness>,
        holders: &Arc<Holders>,
        shard_index: usize,
    ) -> Self {
        Self {
            config: Arc::clone(config),
            groups: Arc::clone(groups),
            liveness: Arc::clone(liveness),
            holders: Arc::clone(holders),
            shard_index,
        }
    }

    pub(super) fn shard(&self) -> &HostedShard {
        &self.groups.shards[self.shard_index]
    }

    /// The term in which this node leads the shard, or `None` if it does not lead.
    pub(super) fn leader_term(&self) -> Option<Term> {
        self.shard().hosted.leads().ok()
    }

    /// The data nodes that every plan avoids, such as the silent ones.
    pub(super) fn unusable_nodes(&self) -> BTreeSet<NodeId> {
        self.liveness.unusable_nodes(&self.groups.directory, &[])
    }
}
