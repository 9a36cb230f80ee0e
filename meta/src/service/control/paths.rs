//! Answers `ReportPaths`, by which a client tells a meta node which nodes it cannot reach, or reaches only slowly, and
//! that its credentials expire soon. This file validates the report, which is then kept for the status and the metrics.

use crate::{
    calls::refusals,
    datanodes::{client_reports::Expiry, liveness::NodeLiveness},
    groups::Groups,
};
use quarry_proto::{
    convert,
    refusal::Refusal,
    v1::{self, PathFault},
};
use quarry_trust::Caller;
use quarry_wire::{ids::NodeId, limits::PATHS_PER_REPORT_MAX};
use std::net::IpAddr;
use tokio::time::Instant;

/// Replaces the last report of the client, which connects from `host`. Unknown nodes and faults are ignored, because
/// the client may have a newer directory or build than this meta node.
pub(super) fn report(
    groups: &Groups,
    liveness: &NodeLiveness,
    caller: &Caller,
    request: &v1::ReportPathsRequest,
    host: Option<IpAddr>,
) -> Result<v1::ReportPathsReply, Refusal> {
    groups.ensure_bootstrapped()?;
    let writer = convert::writer_id(&request.writer)?;
    for (field, found) in [("paths", request.paths.len()), ("unreachable_metas", request.unreachable_metas.len())] {
        if found > PATHS_PER_REPORT_MAX {
            return Err(refusals::too_large(field, PATHS_PER_REPORT_MAX, found));
        }
    }

    let now = Instant::now();
    let nodes = groups.data_nodes();
    let faults = request.paths.iter().map(|path| (NodeId(path.node), path.fault()));
    let known = faults.filter(|(node, fault)| nodes.contains(node) && *fault != PathFault::Unspecified);
    liveness.paths.record_client(writer, host, known.collect(), now);

    let metas = groups.directory.read(|directory| {
        let unreachable = directory.metas().filter(|meta| request.unreachable_metas.contains(&meta.id.0));
        unreachable.map(|meta| (meta.id, PathFault::NoReply)).collect()
    });
    liveness.client_reports.meta_paths.record_client(writer, host, metas, now);

    if let Caller::Known(identity) = caller {
        let expiry = |expires_at_ms| Expiry { name: identity.name().to_owned(), host, expires_at_ms, reported: now };
        liveness.client_reports.record_expiry(writer, request.credentials_expire_at_ms.map(expiry));
    }
    Ok(v1::ReportPathsReply {})
}
