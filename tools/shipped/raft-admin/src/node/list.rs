//! `raft-admin node list`: shows the state, memory and disks of each data node, as the leaders know them.

use crate::{ClusterArgs, report::table};
use quarry_admin as admin;
use quarry_admin::{disk_tier, durable};
use quarry_proto::v1;
use quarry_tools_common::{
    exit::{Failure, Format},
    stdout::line,
};
use serde_json::{Value, json};
use std::process::ExitCode;

/// Summarizes a node's standing and liveness in one word.
fn state(node: &v1::DataNodeStatus, late_after_ms: u64) -> &'static str {
    match (node.standing(), node.alive) {
        (v1::Standing::Decommissioned, _) => "decommissioned",
        _ if node.missing_disk.is_some() => "waiting",
        (_, false) => "dead",
        (v1::Standing::Draining, true) => "draining",
        (v1::Standing::Serving, true) if node.silent_ms > late_after_ms => "silent",
        (v1::Standing::Serving, true) => "alive",
    }
}

pub(super) async fn list(target: &ClusterArgs, format: Format) -> Result<ExitCode, Failure> {
    let (metas, trust) = crate::configured_metas(target)?;
    let (_, answers) = admin::status_of_present(&trust, &metas, target.timeout).await;
    admin::check_permitted(&answers)?;
    let replies: Vec<&v1::StatusReply> = answers.iter().filter_map(|answer| answer.as_ref().ok()).collect();
    let leader = |group| admin::leader_of(replies.iter().copied(), group).map(|node| node.0);
    let view = replies.iter().find(|it| Some(it.node) == leader(admin::DIRECTORY)).or_else(|| replies.first());
    let Some(view) = view else { return Err(admin::no_reply_failure(&answers)) };
    admin::lag::warn(&admin::lag::unconfirmed_groups(&replies), format);
    let late_after_ms = admin::late_after_ms(view);
    // Use only the rows from each shard's leader.
    let space: Vec<&v1::SpaceStatus> =
        replies.iter().flat_map(|it| it.space.iter().filter(|row| leader(row.shard) == Some(it.node))).collect();
    let sum = |node: u64, of: fn(&v1::SpaceStatus) -> u64| -> u64 {
        space.iter().filter(|row| row.region.is_some_and(|region| region.node == node)).map(|row| of(row)).sum()
    };
    let bytes = |status: &v1::DataNodeStatus| {
        let node = status.node;
        // The directory keeps the regions of a dead or decommissioned node, but no value can go there.
        let offers_memory = status.alive && status.standing() != v1::Standing::Decommissioned;
        [
            if offers_memory { sum(node, |row| row.free_bytes) } else { 0 },
            sum(node, |row| row.granted_bytes),
            sum(node, |row| row.committed_bytes),
            sum(node, |row| row.resting_bytes),
        ]
    };
    line(match format {
        Format::Json => {
            let row = |it: &v1::DataNodeStatus| {
                let [free, granted, committed, quarantined] = bytes(it);
                json!({ "node": it.node, "address": it.address, "state": state(it, late_after_ms), "silent_ms": it.silent_ms,
                    "host": it.host, "zone": it.zone,
                    "regions": it.regions.len(), "free_bytes": free, "granted_bytes": granted,
                    "committed_bytes": committed, "resting_bytes": quarantined,
                    "journal": it.journal.as_ref().map(durable::journal_json),
                    "disk_tier": it.disk.as_ref().map(disk_tier::json) })
            };
            json!({ "data_nodes": view.data_nodes.iter().map(row).collect::<Value>() }).to_string()
        }
        Format::Text => {
            let header = [
                "data node",
                "address",
                "host",
                "zone",
                "state",
                "silent",
                "regions",
                "free",
                "granted",
                "committed",
                "quarantined",
                "journal",
                "disk tier",
            ];
            let mut shown = table(&header);
            for it in &view.data_nodes {
                let mut row = vec![
                    it.node.to_string(),
                    it.address.clone(),
                    it.host.clone(),
                    it.zone.clone(),
                    state(it, late_after_ms).to_owned(),
                    format!("{} ms", it.silent_ms),
                    it.regions.len().to_string(),
                ];
                row.extend(bytes(it).map(|bytes| format!("{} MiB", bytes >> 20)));
                row.push(it.journal.as_ref().map(durable::journal_text).unwrap_or_default());
                row.extend(it.disk.as_ref().map(disk_tier::text));
                shown.add_row(row);
            }
            shown.to_string()
        }
    })?;
    Ok(ExitCode::SUCCESS)
}
