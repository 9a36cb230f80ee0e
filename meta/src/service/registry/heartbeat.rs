//! Answers `Heartbeat`, which each data node sends to every meta node.
//!
//! The meta node records in memory that the data node is alive, with the status of its disks and paths. The reply comes
//! from the local replicas. It tells the data node which of its incarnations are void, what has changed in the
//! directory, and which shards wait for its report.

use crate::{
    calls::refusals,
    datanodes::liveness::NodeLiveness,
    groups::Groups,
    service::{durability::positions, messages, validate::forgotten},
};
use quarry_proto::{convert::required, refusal::Refusal, v1};
use quarry_wire::ids::{Incarnation, NodeId, RegionId};
use tokio::time::Instant;

/// Maximum regions in one heartbeat.
const REGIONS_MAX: usize = 4096;

pub(super) fn heartbeat(
    groups: &Groups,
    liveness: &NodeLiveness,
    request: v1::HeartbeatRequest,
) -> Result<v1::HeartbeatReply, Refusal> {
    groups.ensure_bootstrapped()?;
    let node = NodeId(request.node);
    let reported = incarnations(node, request.regions)?;
    let (generation, is_retired) =
        groups.directory.read(|directory| (directory.generation(), directory.is_retired(node)));
    // If the caller has seen a later generation, this node's state is obsolete.
    let is_obsolete = request.seen.is_some_and(|seen| seen.generation > generation.0);
    if is_retired && !is_obsolete {
        return Err(forgotten(node));
    }
    let mut void = Vec::new();
    let proves_liveness = groups.directory.read(|directory| {
        for &(region, incarnation) in &reported {
            // Ignore a region or an incarnation that this replica does not know yet.
            let has_ended = directory.region(region).is_some_and(|held| {
                held.state.incarnation > incarnation || (held.state.incarnation == incarnation && !held.state.up)
            });
            if has_ended {
                void.push(v1::RegionLife { region: Some(region.into()), incarnation: Some(incarnation.into()) });
            }
        }
        // A process without a current incarnation may be a refused duplicate: it must not keep the incumbent's regions
        // up.
        let is_duplicate = void.len() == reported.len() && directory.regions_of(node).any(|region| region.state.up);
        !is_duplicate && directory.regions_of(node).next().is_some()
    });
    let report_to =
        if request.journal.is_some() { awaiting_report(groups, node, &request.positions) } else { Vec::new() };
    // A node that stops in order waits until each shard has spilled its slabs. On the wire, 0 means no stop.
    let spilled = match &request.disk {
        Some(disk) if disk.stop != 0 => shards_that_spilled(groups, node, disk.stop),
        _ => Vec::new(),
    };
    // One meta node reports this, so that the figure does not alternate with those of lagging replicas.
    let reports_usage = request.disk.is_some() && groups.directory.leads().is_ok();
    if proves_liveness {
        liveness.cache_disks.record(node, request.disk);
        liveness.record_heartbeat(node, Instant::now());
        liveness.record_journal(node, request.journal);
        liveness.paths.record_peers(node, &request.unreachable, Instant::now());
        liveness.client_reports.record_readers(node, &request.slow_hosts, request.is_yielding, Instant::now());
    }
    Ok(v1::HeartbeatReply {
        void,
        changes: messages::changes_since(groups, request.seen),
        generation: groups.directory.read(|directory| directory.generation().0),
        groups: messages::group_infos(groups),
        metas: messages::metas(groups),
        shards: groups.shard_count(),
        report_to,
        spilled,
        disk_usage: if reports_usage { Some(disk_usage(groups, node)) } else { None },
        withholds_keys: true,
        usual_pace: Some(liveness.usual_pace(Instant::now())),
    })
}

/// The shards that have finished their spills for the orderly stop of `node` with the ID `stop`.
fn shards_that_spilled(groups: &Groups, node: NodeId, stop: u64) -> Vec<u32> {
    groups.shards.iter().filter(|shard| shard.tier.is_spilled(node, stop)).map(|shard| shard.id.0).collect()
}

/// What all shards have recorded on the disk of `node`.
fn disk_usage(groups: &Groups, node: NodeId) -> v1::DiskUsage {
    let mut total = v1::DiskUsage::default();
    for usage in groups.shards.iter().map(|shard| shard.hosted.read(|state| state.disk_usage(node))) {
        total.values += usage.values;
        total.bytes += usage.bytes;
    }
    total
}

/// Validates the incarnations that `node` reports of its regions.
pub(super) fn incarnations(
    node: NodeId,
    regions: Vec<v1::RegionLife>,
) -> Result<Vec<(RegionId, Incarnation)>, Refusal> {
    if regions.len() > REGIONS_MAX {
        return Err(refusals::too_large("regions", REGIONS_MAX, regions.len()));
    }
    let mut incarnations = Vec::with_capacity(regions.len());
    for report in regions {
        let region: RegionId = required("region", report.region)?.into();
        let incarnation: Incarnation = required("incarnation", report.incarnation)?.into();
        if region.node != node {
            return Err(Refusal::malformed("regions", format_args!("regions of {node}"), region));
        }
        incarnations.push((region, incarnation));
    }
    Ok(incarnations)
}

/// The shards that have orders for `node` or need its inventory or position, according to the local replicas.
fn awaiting_report(groups: &Groups, node: NodeId, held: &[v1::HistoryPosition]) -> Vec<u32> {
    let awaits = |state: &quarry_meta_state::Shard| {
        let held = held.iter().find(|it| it.shard == state.id().0);
        state.is_inventory_due(node)
            || state.orders(node).next().is_some()
            || held.is_some_and(|held| state.awaits_position(node, positions::parse(held)))
    };
    let awaiting = groups.shards.iter().filter(|shard| shard.hosted.read(awaits));
    awaiting.map(|shard| shard.id.0).collect()
}
