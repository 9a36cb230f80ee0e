//! `raft-admin node`: lists, drains, decommissions and forgets data nodes, and rotates their signing keys.

mod disk;
mod disk_move;
mod drain;
mod evacuation;

use crate::{ClusterArgs, region, report::table, survey::Survey};
use clap::{Args, Subcommand};
use drain::Until;
use quarry_admin as admin;
use quarry_admin::{CallError, disk_tier, durable, members, regions, revocations, revocations::Admitted};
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
use quarry_wire::{certificate::Role, ids::NodeId};
use serde_json::{Value, json};
use std::{process::ExitCode, time::Duration};
use tokio::time::Instant;

const UNCHANGED: &str = "nothing was changed";

#[derive(Subcommand, Debug)]
pub(crate) enum NodeCommand {
    /// List the data nodes with their state and memory usage.
    List(ClusterArgs),
    /// Stop new grants on a data node and move its cache values to other nodes, where they stay readable. If those are
    /// full, the coldest values are evicted. Durable values stay in its journal, and those only in its disk tier stay there.
    Drain {
        /// The data node.
        node: u64,
        /// Return the node to service. Not possible after decommissioning.
        #[arg(long)]
        undo: bool,
        /// Show the progress, and wait at most this long until the node can be stopped. The drain continues afterwards;
        /// --timeout applies to each request.
        #[arg(long, value_name = "SPAN", conflicts_with = "undo", value_parser = humantime::parse_duration)]
        wait: Option<Duration>,
        #[command(flatten)]
        target: ClusterArgs,
    },
    /// Copy a data node's values to other nodes, then permanently take it out of service and drop its copies. If it has
    /// the last copy of cache values, drain it first or pass --yes. If its disk tier has any, pass --move-disk or --yes.
    /// Repeat the command to resume.
    Decommission(DecommissionArgs),
    /// Forget a data node that is dead or decommissioned. Its number is never used again.
    Forget {
        /// The data node.
        node: u64,
        /// Accept the loss of cache values that are only in its disk tier.
        #[arg(long)]
        yes: bool,
        /// Accept the loss of durable values and orphans whose last copy is on this node.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        target: ClusterArgs,
    },
    /// Give up the disk of a data node that started on an empty folder and waits. The node keeps its number, and repair
    /// replaces its copies.
    ForgetDisk(disk::ForgetDiskArgs),
    /// Switch a data node to the key now in its key file (written by `quarry keys node --new-key`) and re-sign its
    /// data. On success, its older certificates can be revoked. Open grants can delay this by 30 s; repeat the command
    /// to resume. Fails if the file has no new key.
    RotateKey {
        /// The data node.
        node: u64,
        /// The reason, for the data node's log.
        #[arg(long, value_name = "TEXT", default_value = "")]
        why: String,
        /// Timeout of the rotation; --timeout applies to the other requests.
        #[arg(long, value_name = "SPAN", default_value = "60s", value_parser = humantime::parse_duration)]
        wait: Duration,
        #[command(flatten)]
        target: ClusterArgs,
    },
}

#[derive(Args, Debug)]
pub(crate) struct DecommissionArgs {
    /// The data node.
    node: u64,
    /// Accept the loss of cache values whose last copy is on this node, as far as they cannot move. Without
    /// --move-disk, that includes all that are only in its disk tier.
    #[arg(long)]
    yes: bool,
    /// Drain the node, and move the values of its disk tier to the other nodes' disks, within their write limits. They
    /// move only while this command runs.
    #[arg(long, conflicts_with = "force")]
    move_disk: bool,
    /// Copy nothing, and accept the loss of all values whose last copy is on this node, durable ones too.
    #[arg(long)]
    force: bool,
    /// How long to wait for the copying, which continues afterwards; --timeout applies to each request.
    #[arg(long, value_name = "SPAN", default_value = "1h", value_parser = humantime::parse_duration)]
    wait: Duration,
    #[command(flatten)]
    target: ClusterArgs,
}

pub(crate) async fn run(command: NodeCommand, format: Format) -> Result<ExitCode, Failure> {
    match command {
        NodeCommand::List(target) => list(&target, format).await,
        NodeCommand::Drain { node, undo, wait, target } => {
            let standing = if undo { v1::Standing::Serving } else { v1::Standing::Draining };
            let (metas, trust) = crate::current_metas(&target).await?;
            let request = v1::SetStandingRequest { node, standing: standing.into(), ..Default::default() };
            let reply = set(&trust, &metas, request, &target).await?;
            match wait {
                Some(wait) => wait_for_drain(node, reply, wait, &target, format).await,
                None => print_standing(format, node, name(standing), reply),
            }
        }
        NodeCommand::Decommission(args) => decommission(&args, format).await,
        NodeCommand::Forget { node, yes, force, target } => forget(node, yes, force, &target, format).await,
        NodeCommand::ForgetDisk(args) => disk::forget(&args, format).await,
        NodeCommand::RotateKey { node, why, wait, target } => rotate_key(node, &why, wait, &target, format).await,
    }
}

/// Reports a retired node as not found.
fn failure(error: CallError) -> Failure {
    let gone = matches!(error.refusal(), Some(Refusal::NodeRefused(it)) if it.reason() == Reason::Retired);
    if gone { Failure::new(Code::NotFound, error) } else { error.into() }
}

async fn set(
    trust: &Trust,
    metas: &[String],
    request: v1::SetStandingRequest,
    target: &ClusterArgs,
) -> Result<v1::SetStandingReply, Failure> {
    members::set_standing(trust, metas, request, target.timeout).await.map_err(failure)
}

fn print_standing(format: Format, node: u64, state: &str, held: v1::SetStandingReply) -> Result<ExitCode, Failure> {
    let copies = held.copies;
    let last = held.last_copies;
    let on_disk = match held.disk_values {
        0 => String::new(),
        values if state == name(v1::Standing::Decommissioned) => {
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

async fn wait_for_drain(
    node: u64,
    held: v1::SetStandingReply,
    wait: Duration,
    target: &ClusterArgs,
    format: Format,
) -> Result<ExitCode, Failure> {
    let survey = Survey::take(target).await?;
    let totals = drain::wait(&survey, node, Until::Unused, wait).await?;
    if totals.is_down {
        stderr::line(format!("warning: node {node} is down, and the cache values that only it held are lost"));
    }
    // No cache value has its last copy on the node any more, so the repeated request counts only durable ones.
    let again = v1::SetStandingRequest { node, standing: v1::Standing::Draining.into(), ..Default::default() };
    let v1::SetStandingReply { last_copies: durable, disk_values, .. } =
        set(&survey.trust, &survey.metas, again, target).await?;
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
    line(match format {
        Format::Json => {
            json!({ "node": node, "state": "draining", "copies": held.copies, "last_copies": held.last_copies,
            "moved": totals.moved, "moved_bytes": totals.moved_bytes, "dropped": totals.dropped,
            "evicted": totals.evicted, "staying": totals.staying, "partial_counts": totals.is_partial,
            "disk_values": disk_values })
            .to_string()
        }
        Format::Text if totals.staying > 0 => format!(
            "node {node} can be stopped: {totals}; it still holds a copy of {} that other nodes have too{on_disk}",
            plural(totals.staying, "value")
        ),
        Format::Text => format!("node {node} can be stopped: {totals}{on_disk}"),
    })?;
    Ok(ExitCode::SUCCESS)
}

/// Copies the values of a node that is about to be decommissioned. Returns what has changed, for error messages.
async fn empty(survey: &Survey, args: &DecommissionArgs) -> Result<&'static str, Failure> {
    let &DecommissionArgs { node, yes, move_disk, wait, ref target, .. } = args;
    evacuation::check_orphans(survey, node).await?;
    let look = v1::SetStandingRequest { node, look_only: true, ..Default::default() };
    let disk_values = set(&survey.trust, &survey.metas, look, target).await?.disk_values;
    if disk_values > 0 && !yes && !move_disk {
        return Err(disk_move::refusal(node, disk_values, UNCHANGED));
    }
    let cache = drain::look(survey, node).await?.unwrap_or_default();
    // A drain may evict values, so it starts only with consent to that.
    let last: u64 = cache.iter().filter(|shard| !shard.draining).map(|shard| shard.last).sum();
    if last > 0 && !yes && !move_disk {
        return Err(last_copies(node, last, UNCHANGED));
    }
    let has_pages = evacuation::count(survey, node).await?.pages > 0;
    let has_cache = cache.iter().any(|shard| shard.values + shard.pinned > 0);
    if !has_pages && !has_cache && !move_disk {
        return Ok(UNCHANGED);
    }
    let drain = v1::SetStandingRequest { node, standing: v1::Standing::Draining.into(), ..Default::default() };
    set(&survey.trust, &survey.metas, drain, target).await?;
    let began = Instant::now();
    let effect = "the node stays drained, and no durable value was lost";
    let with_effect = |failure: Failure| failure.about(|message| format!("{message}; {effect}"));
    if has_pages {
        evacuation::empty(survey, node, wait).await.map_err(with_effect)?;
    }
    if has_cache {
        let until = if yes { Until::Moved } else { Until::Unused };
        match drain::wait(survey, node, until, wait.saturating_sub(began.elapsed())).await {
            Ok(totals) => stderr::line(format!("node {node}: {totals}")),
            Err(failure) if yes => stderr::line(failure.to_string()),
            Err(failure) => return Err(with_effect(failure)),
        }
    }
    if move_disk {
        match disk_move::wait(survey, node, wait.saturating_sub(began.elapsed())).await {
            Ok(()) => {}
            Err(failure) if yes => stderr::line(failure.to_string()),
            Err(failure) => return Err(with_effect(failure)),
        }
    }
    Ok(effect)
}

fn last_copies(node: u64, count: u64, effect: &str) -> Failure {
    let have = if count == 1 { "has its" } else { "have their" };
    let what = format!("{} {have} last copy on node {node}: {effect}", plural(count, "value"));
    let hint =
        format!("move them first with raft-admin node drain {node} --wait 1h; --yes loses those that cannot move");
    Failure::error(what).hint(hint)
}

async fn decommission(args: &DecommissionArgs, format: Format) -> Result<ExitCode, Failure> {
    let &DecommissionArgs { node, yes, force, ref target, .. } = args;
    let survey = Survey::take(target).await?;
    let effect = if !force && survey.is_holder(node) { empty(&survey, args).await? } else { UNCHANGED };
    let Survey { trust, metas, .. } = &survey;
    let abandon_durable = force;
    let accepts_loss = force || yes;
    let request = v1::SetStandingRequest {
        node,
        standing: v1::Standing::Decommissioned.into(),
        look_only: true,
        force: accepts_loss,
        abandon_durable,
    };
    let held = set(trust, metas, request, target).await?;
    if held.last_copies > 0 && !accepts_loss {
        return Err(last_copies(node, held.last_copies, effect));
    }
    if held.disk_values > 0 && !accepts_loss && survey.is_holder(node) {
        return Err(disk_move::refusal(node, held.disk_values, effect));
    }
    // The meta node recounts from committed state and enforces the same check.
    let held = set(trust, metas, v1::SetStandingRequest { look_only: false, ..request }, target).await?;
    print_standing(format, node, name(v1::Standing::Decommissioned), held)
}

async fn forget(node: u64, yes: bool, force: bool, target: &ClusterArgs, format: Format) -> Result<ExitCode, Failure> {
    let survey = Survey::take(target).await?;
    if !force && survey.is_holder(node) {
        evacuation::check_orphans(&survey, node).await?;
        let last = evacuation::count(&survey, node).await?.last;
        if last > 0 {
            let values = plural(last, "durable value");
            let what = format!("node {node} holds {values} with no confirmed copy elsewhere: it was not forgotten");
            let hint = "decommission it while it runs on its own folder; if its disk is gone, --force loses the values permanently";
            return Err(Failure::error(what).hint(hint));
        }
    }
    let mut disk_values = 0;
    if survey.is_holder(node) {
        let look = v1::SetStandingRequest { node, look_only: true, ..Default::default() };
        disk_values = set(&survey.trust, &survey.metas, look, target).await?.disk_values;
    }
    if disk_values > 0 && !yes && !force {
        let hint = "decommission it with --move-disk while it runs; --yes loses them";
        return Err(disk_move::refusal(node, disk_values, "it was not forgotten").hint(hint));
    }
    let request = v1::ForgetNodeRequest { node, abandon_durable: force };
    members::forget_with(&survey.trust, &survey.metas, request, target.timeout).await.map_err(failure)?;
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

const fn name(standing: v1::Standing) -> &'static str {
    match standing {
        v1::Standing::Serving => "serving",
        v1::Standing::Draining => "draining",
        v1::Standing::Decommissioned => "decommissioned",
    }
}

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

async fn list(target: &ClusterArgs, format: Format) -> Result<ExitCode, Failure> {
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
    let bytes = |node: u64| {
        [
            sum(node, |row| row.free_bytes),
            sum(node, |row| row.granted_bytes),
            sum(node, |row| row.committed_bytes),
            sum(node, |row| row.resting_bytes),
        ]
    };
    line(match format {
        Format::Json => {
            let row = |it: &v1::DataNodeStatus| {
                let [free, granted, committed, resting] = bytes(it.node);
                json!({ "node": it.node, "address": it.address, "state": state(it, late_after_ms), "silent_ms": it.silent_ms,
                    "host": it.host, "zone": it.zone,
                    "regions": it.regions.len(), "free_bytes": free, "granted_bytes": granted,
                    "committed_bytes": committed, "resting_bytes": resting,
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
                row.extend(bytes(it.node).map(|bytes| format!("{} MiB", bytes >> 20)));
                row.push(it.journal.as_ref().map(durable::journal_text).unwrap_or_default());
                row.extend(it.disk.as_ref().map(disk_tier::text));
                shown.add_row(row);
            }
            shown.to_string()
        }
    })?;
    Ok(ExitCode::SUCCESS)
}

async fn rotate_key(
    node: u64,
    why: &str,
    wait: Duration,
    target: &ClusterArgs,
    format: Format,
) -> Result<ExitCode, Failure> {
    let (metas, trust) = crate::configured_metas(target)?;
    let before = regions::newest(&trust, &metas, target.timeout).await?;
    let (admitted, _) = revocations::certificates(&before);
    let known = regions::Known::of(before);
    let address = &region::data_node(&known, node)?.address;
    let answer = regions::rotate_key(&trust, node, address, why, wait).await;
    let rotated = answer?;
    let newest = regions::newest(&trust, &metas, target.timeout).await?;
    let is_older = |it: &Admitted| {
        let certificate = it.certificate;
        !it.revoked
            && certificate.node == NodeId(node)
            && certificate.role == Role::DataNode
            && certificate.serial.0 != rotated.serial
    };
    let (certificates, _) = revocations::certificates(&newest);
    let older: Vec<u64> = certificates.iter().filter(|it| is_older(it)).map(|it| it.certificate.serial.0).collect();
    let revoke = older
        .iter()
        .fold("quarry keys revoke --root ROOT.KEY --list FILE".to_owned(), |line, it| format!("{line} {it}"));
    // An older release does not say whether the key is new.
    let was_unknown = admitted.iter().all(|it| it.certificate.serial.0 != rotated.serial);
    if !rotated.is_new.unwrap_or(was_unknown || rotated.resigned > 0) {
        let what = format!(
            "the key file of node {node} has no new key: the node signs with the known certificate {}",
            rotated.serial
        );
        let mut hint = format!("install a new node.key on the node: {}", revocations::new_key_hint(node));
        if !older.is_empty() {
            hint +=
                &format!("; if a restart or an earlier run has loaded your new key, only revoke the others: {revoke}");
        }
        return Err(Failure::error(what).hint(hint));
    }
    line(match format {
        Format::Json => {
            json!({ "node": node, "serial": rotated.serial, "resigned": rotated.resigned, "older": older }).to_string()
        }
        Format::Text => {
            let signs = format!(
                "node {node} signs with certificate {} and re-signed {}",
                rotated.serial,
                plural(rotated.resigned, "batch")
            );
            if older.is_empty() {
                signs
            } else {
                format!("{signs}; its older certificates are now unused; to revoke them: {revoke}")
            }
        }
    })?;
    Ok(ExitCode::SUCCESS)
}
