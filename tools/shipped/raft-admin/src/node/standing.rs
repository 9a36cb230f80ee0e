//! Asks the directory to change a data node's standing, and prints the result, for `raft-admin node drain` and
//! `decommission`.

use super::drain;
use crate::{ClusterArgs, cluster_status::ClusterStatus};
use quarry_admin::{CallError, drain_tracker::Until, members};
use quarry_proto::{
    refusal::Refusal,
    v1::{self, node_refused::Reason},
};
use quarry_tools_common::{
    exit::{Code, Failure, Format},
    output::plural,
    stderr,
    stdout::line,
};
use quarry_trust::Trust;
use serde_json::json;
use std::{process::ExitCode, time::Duration};

/// Reports a retired node as not found.
pub(super) fn failure(error: CallError) -> Failure {
    let gone = matches!(error.refusal(), Some(Refusal::NodeRefused(it)) if it.reason() == Reason::Retired);
    if gone { Failure::new(Code::NotFound, error) } else { error.into() }
}

/// Sends `request`, and returns the counts of the copies on the node. With `look_only`, the standing does not change.
pub(super) async fn set_standing(
    trust: &Trust,
    metas: &[String],
    request: v1::SetStandingRequest,
    target: &ClusterArgs,
) -> Result<v1::SetStandingReply, Failure> {
    members::set_standing(trust, metas, request, target.timeout).await.map_err(failure)
}

pub(super) fn print_standing(
    format: Format,
    node: u64,
    state: &str,
    held: v1::SetStandingReply,
) -> Result<ExitCode, Failure> {
    let copies = held.copies;
    let last = held.last_copies;
    let on_disk = match held.disk_values {
        0 => String::new(),
        values if state == standing_name(v1::Standing::Decommissioned) => {
            format!(", and has lost {} that only its disk tier had", plural(values, "value"))
        }
        values => format!(", and {} only in its disk tier", plural(values, "value")),
    };
    line(match format {
        Format::Json => json!({ "node": node, "state": state, "copies": copies, "last_copies": last, "disk_values": held.disk_values }).to_string(),
        Format::Text => {
            format!(
                "node {node} is {state}; it held {}, including {}{on_disk}",
                plural(copies, "copy"),
                plural(last, "last copy")
            )
        }
    })?;
    Ok(ExitCode::SUCCESS)
}

/// Waits until the draining node can be stopped, and prints the totals. `held` counts its copies at the start.
pub(super) async fn wait_for_drain(
    node: u64,
    held: v1::SetStandingReply,
    wait: Duration,
    target: &ClusterArgs,
    format: Format,
) -> Result<ExitCode, Failure> {
    let cluster = ClusterStatus::fetch(target).await?;
    let totals = drain::wait(&cluster, node, Until::Unused, wait).await?;
    if totals.is_down {
        stderr::line(format!("warning: node {node} is down, and the cache values that only it held are lost"));
    }
    // No cache value has its last copy on the node any more, so the repeated request counts only durable ones.
    let again = v1::SetStandingRequest { node, standing: v1::Standing::Draining.into(), ..Default::default() };
    let v1::SetStandingReply { last_copies: durable, disk_values, .. } =
        set_standing(&cluster.trust, &cluster.metas, again, target).await?;
    let on_disk = match disk_values {
        0 => String::new(),
        values => {
            format!("; its disk tier keeps the only copy of {}, unreadable until --undo", plural(values, "value"))
        }
    };
    if durable > 0 {
        let values = plural(durable, "durable value");
        stderr::line(format!("warning: node {node} has the only copy of {values}, unreadable while it is stopped"));
    }
    let summary = drain::summary(totals);
    line(match format {
        Format::Json => {
            json!({ "node": node, "state": "draining", "copies": held.copies, "last_copies": held.last_copies,
            "moved": totals.moved, "moved_bytes": totals.moved_bytes, "dropped": totals.dropped,
            "evicted": totals.evicted, "staying": totals.staying, "partial_counts": totals.is_partial,
            "disk_values": disk_values })
            .to_string()
        }
        Format::Text if totals.staying > 0 => format!(
            "node {node} can be stopped: {summary}; it still holds a copy of {} that other nodes have too{on_disk}",
            plural(totals.staying, "value")
        ),
        Format::Text => format!("node {node} can be stopped: {summary}{on_disk}"),
    })?;
    Ok(ExitCode::SUCCESS)
}

pub(super) const fn standing_name(standing: v1::Standing) -> &'static str {
    match standing {
        v1::Standing::Serving => "serving",
        v1::Standing::Draining => "draining",
        v1::Standing::Decommissioned => "decommissioned",
    }
}
