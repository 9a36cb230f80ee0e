//! Answers `ReportPaths`, by which a client tells a meta node which data nodes it cannot reach, or reaches only slowly.
//! This file validates the report, and [`PathReports`] keeps it for the status and the metrics.

use crate::{calls::refusals, datanodes::paths::PathReports, groups::Groups};
use quarry_proto::{
    convert,
    refusal::Refusal,
    v1::{self, PathFault},
};
use quarry_wire::{ids::NodeId, limits::PATHS_PER_REPORT_MAX};
use std::net::IpAddr;
use tokio::time::Instant;

/// Replaces the last report of the client, which connects from `host`. Unknown nodes and faults are ignored, because
/// the client may have a newer directory or build than this meta node.
pub(super) fn report(
    groups: &Groups,
    reports: &PathReports,
    request: &v1::ReportPathsRequest,
    host: Option<IpAddr>,
) -> Result<v1::ReportPathsReply, Refusal> {
    groups.ensure_bootstrapped()?;
    let writer = convert::writer_id(&request.writer)?;
    if request.paths.len() > PATHS_PER_REPORT_MAX {
        return Err(refusals::too_large("paths", PATHS_PER_REPORT_MAX, request.paths.len()));
    }
    let nodes = groups.data_nodes();
    let faults = request.paths.iter().map(|path| (NodeId(path.node), path.fault()));
    let known = faults.filter(|(node, fault)| nodes.contains(node) && *fault != PathFault::Unspecified);
    reports.record_client(writer, host, known.collect(), Instant::now());
    Ok(v1::ReportPathsReply {})
}
