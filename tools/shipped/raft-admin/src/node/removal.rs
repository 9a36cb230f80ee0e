//! `raft-admin node decommission` and `forget`, which remove a data node for good. Both refuse to lose a value's last
//! copy unless a flag allows it.
//!
//! `decommission` first moves the node's values away. `forget` moves nothing: it removes a dead or decommissioned node
//! from the directory, and retires its number. `--yes` accepts the loss of `cache` values, and `--force` also that of
//! durable ones.

use super::{
    args::DecommissionArgs,
    disk_move, drain, evacuation,
    standing::{failure, print_standing, set_standing, standing_name},
};
use crate::{ClusterArgs, cluster_status::ClusterStatus};
use quarry_admin::{drain_tracker::Until, members};
use quarry_proto::v1;
use quarry_tools_common::{
    exit::{Failure, Format},
    output::plural,
    stderr,
    stdout::line,
};
use serde_json::json;
use std::process::ExitCode;
use tokio::time::Instant;

const UNCHANGED: &str = "nothing was changed";

/// Copies the values of a node that is about to be decommissioned. Returns what has changed, for error messages.
async fn move_values_off(cluster: &ClusterStatus, args: &DecommissionArgs) -> Result<&'static str, Failure> {
    let &DecommissionArgs { node, yes, move_disk, wait, ref target, .. } = args;
    evacuation::check_orphans(cluster, node).await?;
    let count_only = v1::SetStandingRequest { node, look_only: true, ..Default::default() };
    let disk_values = set_standing(&cluster.trust, &cluster.metas, count_only, target).await?.disk_values;
    if disk_values > 0 && !yes && !move_disk {
        return Err(disk_move::refusal(node, disk_values, UNCHANGED));
    }
    let cache = drain::fetch_progress(cluster, node).await?;
    // A drain may evict values. If the node has last copies and is not draining yet, the command therefore starts a
    // drain only with `--yes` or `--move-disk`.
    let last: u64 = cache.iter().filter(|shard| !shard.draining).map(|shard| shard.last).sum();
    if last > 0 && !yes && !move_disk {
        return Err(last_copies_refusal(node, last, UNCHANGED));
    }
    let had_cache = cache.iter().any(|shard| shard.values + shard.pinned > 0);
    // An empty node is drained and evacuated too, or it could receive a value after the last count.
    let drain = v1::SetStandingRequest { node, standing: v1::Standing::Draining.into(), ..Default::default() };
    set_standing(&cluster.trust, &cluster.metas, drain, target).await?;
    let began = Instant::now();
    let effect = "the node stays drained, and no durable value was lost";
    let with_effect = |failure: Failure| failure.about(|message| format!("{message}; {effect}"));
    evacuation::empty(cluster, node, wait).await.map_err(with_effect)?;
    let cache = drain::fetch_progress(cluster, node).await.map_err(|error| with_effect(error.into()))?;
    if had_cache || cache.iter().any(|shard| shard.values + shard.pinned + shard.grants > 0) {
        let until = if yes { Until::Moved } else { Until::Unused };
        match drain::wait(cluster, node, until, wait.saturating_sub(began.elapsed())).await {
            Ok(totals) => stderr::line(format!("node {node}: {}", drain::summary(totals))),
            Err(failure) if yes => stderr::line(failure.to_string()),
            Err(failure) => return Err(with_effect(failure)),
        }
    }
    if move_disk {
        match disk_move::wait(cluster, node, wait.saturating_sub(began.elapsed())).await {
            Ok(()) => {}
            Err(failure) if yes => stderr::line(failure.to_string()),
            Err(failure) => return Err(with_effect(failure)),
        }
    }
    Ok(effect)
}

fn last_copies_refusal(node: u64, count: u64, effect: &str) -> Failure {
    let have = if count == 1 { "has its" } else { "have their" };
    let what = format!("{} {have} last copy on node {node}: {effect}", plural(count, "value"));
    let hint =
        format!("move them first with raft-admin node drain {node} --wait 1h; --yes loses those that cannot move");
    Failure::error(what).hint(hint)
}

pub(super) async fn decommission(args: &DecommissionArgs, format: Format) -> Result<ExitCode, Failure> {
    let &DecommissionArgs { node, yes, force, ref target, .. } = args;
    let cluster = ClusterStatus::fetch(target).await?;
    let effect = if !force && cluster.is_holder(node) { move_values_off(&cluster, args).await? } else { UNCHANGED };
    let ClusterStatus { trust, metas, .. } = &cluster;
    let abandon_durable = force;
    let accepts_loss = force || yes;
    // With `look_only`, the request only counts what the node still holds.
    let request = v1::SetStandingRequest {
        node,
        standing: v1::Standing::Decommissioned.into(),
        look_only: true,
        force: accepts_loss,
        abandon_durable,
    };
    let held = set_standing(trust, metas, request, target).await?;
    if held.last_copies > 0 && !accepts_loss {
        return Err(last_copies_refusal(node, held.last_copies, effect));
    }
    if held.disk_values > 0 && !accepts_loss && cluster.is_holder(node) {
        return Err(disk_move::refusal(node, held.disk_values, effect));
    }
    // The meta node recounts from committed state and enforces the same check.
    let held = set_standing(trust, metas, v1::SetStandingRequest { look_only: false, ..request }, target).await?;
    print_standing(format, node, standing_name(v1::Standing::Decommissioned), held)
}

pub(super) async fn forget(
    node: u64,
    yes: bool,
    force: bool,
    target: &ClusterArgs,
    format: Format,
) -> Result<ExitCode, Failure> {
    let cluster = ClusterStatus::fetch(target).await?;
    if !force && cluster.is_holder(node) {
        evacuation::check_orphans(&cluster, node).await?;
        let last = evacuation::count(&cluster, node).await?.last;
        if last > 0 {
            let values = plural(last, "durable value");
            let what = format!("node {node} holds {values} with no confirmed copy elsewhere: it was not forgotten");
            let hint = "decommission it while it runs on its own folder; if its disk is gone, --force loses the values permanently";
            return Err(Failure::error(what).hint(hint));
        }
    }
    let mut disk_values = 0;
    if cluster.is_holder(node) {
        let count_only = v1::SetStandingRequest { node, look_only: true, ..Default::default() };
        disk_values = set_standing(&cluster.trust, &cluster.metas, count_only, target).await?.disk_values;
    }
    if disk_values > 0 && !yes && !force {
        let hint = "decommission it with --move-disk while it runs; --yes loses them";
        return Err(disk_move::refusal(node, disk_values, "it was not forgotten").hint(hint));
    }
    let request = v1::ForgetNodeRequest { node, abandon_durable: force };
    members::forget_with(&cluster.trust, &cluster.metas, request, target.timeout).await.map_err(failure)?;
    line(match format {
        Format::Json => json!({ "node": node, "state": "forgotten", "disk_values": disk_values }).to_string(),
        Format::Text if disk_values > 0 => {
            let values = plural(disk_values, "cache value");
            format!(
                "node {node} is forgotten, with {values} that only its disk tier had; its number is never used again"
            )
        }
        Format::Text => format!("node {node} is forgotten; its number is never used again"),
    })?;
    Ok(ExitCode::SUCCESS)
}
