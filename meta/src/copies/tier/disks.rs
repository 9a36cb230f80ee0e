//! Records in the shard what the data nodes' heartbeats report about their disk tiers, and finds the disks that accept
//! writes. The spill task does both in every round, and a move between disks chooses its targets here.
//!
//! A report has the disk ID and two ring positions: the next write begins at the *head*, and everything before the
//! *tail* is overwritten. A *stopping* node has begun an orderly stop, and spills its memory before it exits.

use super::{
    TierJobs,
    messages::{disk_id, is_working, is_write_limited, stop_id},
};
use crate::replica::hosted::PROPOSAL_TIMEOUT;
use quarry_meta_state::{
    Directory,
    directory::Standing,
    shard::{
        ShardCommand,
        tier::{DiskReport, SpillTarget, SpillTargets},
    },
};
use quarry_proto::v1;
use quarry_wire::{
    certificate::Role,
    ids::{NamespaceId, NodeId},
};
use std::collections::{BTreeMap, BTreeSet};
use tokio::time::Instant;

/// A value in use is refreshed, which means spilled again before the ring overwrites it, only on a disk of at least
/// this many times the node's memory. On a smaller one, that would push out values that are still needed.
const REFRESH_FACTOR: u64 = 4;
/// A value is about to be overwritten once it lies in the oldest 1/N of its ring. That is at least two segments.
const STALE_DIVISOR: u64 = 4;

/// The latest report of each data node that has a disk tier.
pub(super) type Statuses = BTreeMap<NodeId, v1::DiskStatus>;

impl TierJobs {
    /// Proposes one command for each node whose report differs from the shard's state. The shard thus learns which
    /// disks can be read, and which disk entries are overwritten. A failed proposal ends the round, and the next one
    /// repeats it.
    pub(super) async fn follow_disks(&self, statuses: &Statuses) {
        let shard = self.context.shard();
        let nodes: BTreeSet<NodeId> =
            shard.hosted.read(|state| state.nodes_with_disks().chain(statuses.keys().copied()).collect());
        for node in nodes {
            // The shard forgets the disk of a removed node, and that of a revoked one, whose copies it cannot trust.
            let is_removed_or_revoked = |it: &Directory| {
                it.is_retired(node)
                    || it.node(node).is_some_and(|record| record.standing == Standing::Decommissioned)
                    || it.was_certified(node, Role::DataNode) && !it.is_certified(node, Role::DataNode)
            };
            let is_gone = self.context.liveness.cache_disks.has_none(node)
                || self.context.groups.directory.read(is_removed_or_revoked);
            let update = shard.hosted.read(|state| {
                state.disk_update(match statuses.get(&node) {
                    // A report without an ID makes the shard forget the disk.
                    _ if is_gone => DiskReport { node, id: None, tail: 0, is_online: false },
                    // A ring that is not open may come back with its values, so it keeps its ID and goes offline.
                    Some(status) if disk_id(status).is_none() => {
                        DiskReport { node, id: state.disk_of(node), tail: 0, is_online: false }
                    }
                    Some(status) => {
                        DiskReport { node, id: Some(status.id), tail: status.tail, is_online: is_working(status) }
                    }
                    // This meta node has had no heartbeat from the node yet, so the shard's record stays.
                    None => return None,
                })
            });
            let Some(update) = update else { continue };
            if let Err(refusal) =
                shard.hosted.propose(ShardCommand::Tier(update), Instant::now() + PROPOSAL_TIMEOUT).await
            {
                tracing::debug!(shard = shard.id.0, %node, %refusal, "disk report not recorded");
                return;
            }
        }
    }

    /// The disks that accept writes now, each with the limits on what it accepts. The shard must already have recorded
    /// the reported disk ID, because disk entries refer to that ring.
    pub(super) fn targets(&self, statuses: &Statuses) -> SpillTargets {
        let silent = self.context.unusable_nodes();
        let target = |(node, status): (&NodeId, &v1::DiskStatus)| {
            let is_recorded =
                self.context.shard().hosted.read(|it| it.is_disk_usable(*node) && it.disk_of(*node) == Some(status.id));
            let is_stopping = stop_id(status).is_some();
            if !is_recorded || !is_working(status) || silent.contains(node) {
                return None;
            }
            let mut exhausted = BTreeSet::new();
            // The write limit does not apply to a stopping node, which is about to lose its memory.
            if is_write_limited(status) && !is_stopping {
                // The node reports shares while some namespace can still write its part of the limit, and then only the
                // exhausted namespaces must wait. Without shares, the disk is no target.
                let shares = status.shares.as_ref()?;
                exhausted.extend(shares.exhausted.iter().copied().map(NamespaceId));
            }
            let fresh_bytes = status.size_bytes - status.size_bytes / STALE_DIVISOR;
            let memory_bytes: u64 =
                self.context.groups.directory.read(|it| it.regions_of(*node).map(|region| region.state.bytes).sum());
            let is_refreshed = status.size_bytes / REFRESH_FACTOR >= memory_bytes && !is_stopping;
            Some((
                *node,
                SpillTarget {
                    // Values below this position are refreshed. None lies below 0.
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
