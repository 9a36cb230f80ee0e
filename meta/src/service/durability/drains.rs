//! Answers `DrainProgress`, which an operator's command polls on each shard's leader while it drains a data node.
//! A node that drains itself before a stop does the same.
//!
//! The reply says what the shard still has on the node, and what the leader has moved or dropped in its term. The jobs
//! in `copies` do the moving. With `move_disk`, the call also asks them to move the values of the node's disk tier.

use crate::{
    calls::refusals, datanodes::liveness::NodeLiveness, groups::Groups, service::control::probe::at_one_index,
    shard::disk_moves::Obstacle,
};
use quarry_meta_state::{Directory, Shard, shard::tier::DiskUsage};
use quarry_proto::{refusal::Refusal, v1};
use quarry_trust::Caller;
use quarry_wire::{
    certificate::Role,
    ids::{NodeId, RegionId, RegionIndex, ShardId},
    limits::LEASE_MAX,
    units::millis,
};
use tokio::{task::spawn_blocking, time::Instant};

pub(super) async fn progress(
    groups: &Groups,
    liveness: &NodeLiveness,
    request: v1::DrainProgressRequest,
    caller: &Caller,
    deadline: Instant,
) -> Result<v1::DrainProgressReply, Refusal> {
    let node = NodeId(request.node);
    if request.move_disk || caller.node_as(Role::DataNode) != Some(node) {
        caller.is_admin("DrainProgress")?;
    }
    let shard = groups.shard(ShardId(request.shard))?;
    // The caller has just drained the node, which the shard learns from the feed.
    let seen = Some(groups.directory.read(Directory::feed_position).into());
    let state = at_one_index(groups, shard, seen, deadline, Shard::clone).await?;
    let term = shard.hosted.leads()?;
    // Readers may use the node's memory until the lease horizon.
    let lease_left = state.horizon().since(shard.hosted.log_now()?).min(LEASE_MAX);
    let draining = state.is_drained(node);
    // The incarnation lets the caller notice that the node has restarted or died.
    let region = state.region(RegionId { node, index: RegionIndex(0) });
    let incarnation = region.filter(|it| it.up).map(|it| it.incarnation.into());
    let silent = liveness.unusable_nodes(&groups.directory, &[]);
    let stopping = groups.directory.read(Directory::stopping_nodes);
    let mut disk_move = None;
    if request.move_disk {
        let obstacle = shard.tier.moves.request(node);
        disk_move = Some(describe_move(state.disk_usage(node), obstacle));
    }
    // The count scans the shard, which would block the runtime, so it runs on a clone of the state.
    let remaining = spawn_blocking(move || state.remaining_on(node, &silent, &stopping)).await;
    let remaining = remaining.map_err(|_| refusals::not_ready("the node is stopping", refusals::RETRY))?;
    let tally = shard.drains.of(term, node);
    Ok(v1::DrainProgressReply {
        draining,
        incarnation,
        values: remaining.values,
        bytes: remaining.bytes,
        last: remaining.last,
        pinned: remaining.pinned,
        grants: remaining.grants,
        lease_ms: millis(lease_left),
        settled: tally.is_settled,
        transient: tally.blocked.as_ref().is_some_and(|blocked| blocked.is_transient),
        blocked: tally.blocked.map(|blocked| blocked.why).unwrap_or_default(),
        term: term.0,
        moved: tally.moved,
        moved_bytes: tally.moved_bytes,
        dropped: tally.dropped,
        evicted: tally.evicted,
        disk_move,
    })
}

/// Describes what is left on the node's disk tier, and what keeps it from moving.
fn describe_move(DiskUsage { values, bytes }: DiskUsage, obstacle: Option<Obstacle>) -> v1::DiskMove {
    let moving = v1::DiskMove { left: Some(v1::DiskUsage { values, bytes }), ..Default::default() };
    match obstacle {
        Some(Obstacle::WriteLimit) => v1::DiskMove { limited: true, ..moving },
        Some(Obstacle::Fault(blocked)) => v1::DiskMove { blocked, ..moving },
        None => moving,
    }
}
