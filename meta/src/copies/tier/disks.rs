//! Has the shard follow the nodes' reports of their disks, and finds the disks that take writes.

use super::TierJobs;
use crate::replica::hosted::PROPOSAL_TIMEOUT;
use quarry_meta_state::{
    Directory,
    directory::Standing,
    shard::{
        ShardCommand,
        tier::{DiskReport, SpillTarget, SpillTargets},
    },
};
use quarry_proto::v1::{self, disk_status::State};
use quarry_wire::{
    certificate::Role,
    ids::{NamespaceId, NodeId},
};
use std::collections::{BTreeMap, BTreeSet};
use tokio::time::Instant;

/// On a smaller disk than this many times the memory, writing values again would push out those that are still needed.
const REFRESH_FACTOR: u64 = 4;
/// A value is about to be overwritten once it lies in the oldest 1/N of its ring. That is at least two segments.
const STALE_DIVISOR: u64 = 4;

pub(super) type Statuses = BTreeMap<NodeId, v1::DiskStatus>;

impl TierJobs {
    /// Proposes one command for each node whose report differs from the shard's state.
    pub(super) async fn follow_disks(&self, statuses: &Statuses) {
        let shard = self.shard();
        let nodes: BTreeSet<NodeId> =
            shard.hosted.read(|state| state.nodes_with_disks().chain(statuses.keys().copied()).collect());
        for node in nodes {
            // What a revoked node has attested is not trusted, on its disk as little as in its memory.
            let is_void = |it: &Directory| {
                it.is_retired(node)
                    || it.node(node).is_some_and(|known| known.standing == Standing::Decommissioned)
                    || it.was_certified(node, Role::DataNode) && !it.is_certified(node, Role::DataNode)
            };
            let is_gone = self.liveness.cache_disks.has_none(node) || self.groups.directory.read(is_void);
            let update = shard.hosted.read(|state| {
                state.disk_update(match statuses.get(&node) {
                    _ if is_gone => DiskReport { node, id: None, tail: 0, is_online: false },
                    // A disk that is not open may come back with its values.
                    Some(status) if status.id == 0 => {
                        DiskReport { node, id: state.disk_of(node), tail: 0, is_online: false }
                    }
                    Some(status) => {
                        DiskReport { node, id: Some(status.id), tail: status.tail, is_online: is_working(status) }
                    }
                    None => return None,
                })
            });
            let Some(update) = update else { continue };
            if let Err(refusal) =
                shard.hosted.propose(ShardCommand::Tier(update), Instant::now() + PROPOSAL_TIMEOUT).await
            {
                return tracing::debug!(shard = shard.id.0, %node, %refusal, "disk report not recorded");
            }
        }
    }

    /// The disks that take writes now.
    pub(super) fn targets(&self, statuses: &Statuses) -> SpillTargets {
        let silent = self.liveness.unusable_nodes(&self.groups.directory, &[]);
        let target = |(node, status): (&NodeId, &v1::DiskStatus)| {
            let is_known =
                self.shard().hosted.read(|it| it.is_disk_usable(*node) && it.disk_of(*node) == Some(status.id));
            let is_stopping = status.stop != 0;
            if !is_known || !is_working(status) || silent.contains(node) {
                return None;
            }
            let mut exhausted = BTreeSet::new();
            if status.is_resting && !is_stopping {
                exhausted.extend(status.shares.as_ref()?.exhausted.iter().copied().map(NamespaceId));
            }
            let fresh_bytes = status.size_bytes - status.size_bytes / STALE_DIVISOR;
            let memory_bytes: u64 =
                self.groups.directory.read(|it| it.regions_of(*node).map(|region| region.state.bytes).sum());
            let is_refreshed = status.size_bytes / REFRESH_FACTOR >= memory_bytes && !is_stopping;
            Some((
                *node,
                SpillTarget {
                    stale_before: if is_refreshed { status.head.saturating_sub(fresh_bytes) } else { 0 },
                    frame_bytes_max: status.frame_bytes_max,
                    memory_only: status.memory_only.iter().cloned().collect(),
                    is_stopping,
                    exhausted,
                },
            ))
        };
        statuses.iter().filter_map(target).collect()
    }
}

pub(super) fn is_working(status: &v1::DiskStatus) -> bool {
    matches!(status.state(), State::Working | State::Full)
}
