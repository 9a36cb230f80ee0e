//! `raft-admin encryption`: shows how the nodes' folders are encrypted, and rotates their keys.
//!
//! A rotation is tried on every chosen node, even if others fail. The exit code is 0 only if it happened on all.

use crate::{ClusterArgs, report::print_if_new};
use clap::{Args, Subcommand};
use futures::future::join_all;
use quarry_admin as admin;
use quarry_admin::{
    CallError, encryption,
    encryption::{Node, Report, Request, State},
};
use quarry_keys::master_key::MasterKeyCommand;
use quarry_tools_common::{
    exit::{Code, Failure, Format},
    stdout::line,
};
use quarry_trust::Trust;
use serde_json::json;
use std::{process::ExitCode, time::Duration};
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The shortest timeout of a rotation. It must cover the master key command and a sync.
const ROTATION_TIMEOUT: Duration = MasterKeyCommand::DEADLINE.saturating_mul(2);

#[derive(Subcommand, Debug)]
pub(crate) enum EncryptionCommand {
    /// Show each node's keys, and how much is under the current data key, under older ones, and in plain.
    Status(WaitArgs),
    /// Make nodes read their master key file or command again, and use its first key. Rewrites no data.
    RotateMasterKey(NodeArgs),
    /// Give nodes a new data key. Each then rewrites its data in the background, and destroys its older keys.
    RotateDataKey(WaitArgs),
}

#[derive(Args, Debug)]
pub(crate) struct NodeArgs {
    /// Meta nodes and data nodes [default: all]
    #[arg(value_name = "NODE")]
    nodes: Vec<u64>,
    #[command(flatten)]
    target: ClusterArgs,
}

#[derive(Args, Debug)]
pub(crate) struct WaitArgs {
    /// Wait up to this long until everything is under the current data keys, and fail otherwise.
    #[arg(long, value_name = "SPAN", value_parser = humantime::parse_duration)]
    wait: Option<Duration>,
    #[command(flatten)]
    chosen: NodeArgs,
}

pub(crate) async fn run(command: EncryptionCommand, format: Format) -> Result<ExitCode, Failure> {
    let (chosen, wait) = match &command {
        EncryptionCommand::Status(args) | EncryptionCommand::RotateDataKey(args) => (&args.chosen, args.wait),
        EncryptionCommand::RotateMasterKey(chosen) => (chosen, None),
    };
    let (trust, nodes) = choose(chosen).await?;
    let timeout = chosen.target.timeout;
    let before = Report::of_all(&trust, nodes, timeout).await;
    admin::check_permitted(&Vec::from_iter(before.iter().map(|it| it.answer.clone())))?;
    let (mut reports, missed) = match command {
        EncryptionCommand::Status(_) => (before, Vec::new()),
        EncryptionCommand::RotateMasterKey(_) => rotate(&trust, Kind::Master, &before, timeout).await,
        EncryptionCommand::RotateDataKey(_) => rotate(&trust, Kind::Data, &before, timeout).await,
    };
    if missed.is_empty()
        && let Some(wait) = wait
    {
        reports = wait_for_rewriting(&trust, reports, wait, timeout, format).await;
    }
    let warning = encryption::different_master_keys(&reports);
    match format {
        Format::Json => line(json!({ "nodes": encryption::json(&reports), "warnings": warning.as_slice() }))?,
        Format::Text => {
            line(encryption::text(&reports))?;
            reports.iter().filter(|it| it.state() == State::Stalled).filter_map(Report::problem).try_for_each(line)?;
            warning.iter().try_for_each(|warning| line(format!("warning: {warning}")))?;
        }
    }
    verdict(&reports, &missed, wait.is_some()).map(|()| ExitCode::SUCCESS)
}

async fn choose(args: &NodeArgs) -> Result<(Trust, Vec<Node>), Failure> {
    let (named, trust) = crate::configured_metas(&args.target)?;
    let (metas, answers) = admin::status_of_present(&trust, &named, args.target.timeout).await;
    admin::check_permitted(&answers)?;
    admin::require_reply(&answers)?;
    let mut nodes = Node::all(&metas, &answers);
    let known: Vec<u64> = nodes.iter().map(|it| it.member.node().0).collect();
    if let Some(node) = args.nodes.iter().find(|node| !known.contains(node)) {
        return Err(Failure::new(Code::NotFound, format!("there is no node {node}; the nodes are {known:?}")));
    }
    if !args.nodes.is_empty() {
        nodes.retain(|it| args.nodes.contains(&it.member.node().0));
    } else if answers.iter().flatten().all(|reply| reply.groups.is_empty()) {
        // The list would lack the other nodes.
        return Err(Failure::new(Code::Unavailable, "no meta node that answers is in a cluster yet"));
    }
    Ok((trust, nodes))
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Master,
    Data,
}

/// Returns the status afterwards, and a message for each node whose key did not change.
async fn rotate(trust: &Trust, kind: Kind, before: &[Report], timeout: Duration) -> (Vec<Report>, Vec<String>) {
    let rotations = before.iter().map(|report| async move {
        let Some((_, current)) = report.keys() else { return report.clone() };
        let request = if kind == Kind::Master { Request::RotateMasterKey } else { Request::RotateDataKey(current.id) };
        Report::of(trust, report.node.clone(), request, timeout.max(ROTATION_TIMEOUT)).await
    });
    let after = join_all(rotations).await;
    let key = |report: &Report| {
        let (reply, current) = report.keys()?;
        Some(if kind == Kind::Master { reply.master_key.clone() } else { format!("{:08x}", current.id) })
    };
    let changes: Vec<Change> = before.iter().zip(&after).map(|(before, after)| key(before).zip(key(after))).collect();
    let describe = |(report, change): (&Report, &Change)| match change {
        None => report.problem(),
        Some((_, key)) if is_new(key, &changes) => None,
        Some((_, key)) if kind == Kind::Data => Some(format!("{} keeps data key {key}", report.node)),
        Some((_, key)) => Some(format!("{} keeps master key {key}: its file or command has no newer one", report.node)),
    };
    let failures = after.iter().zip(&changes).filter_map(describe).collect();
    // A node that refused has changed nothing.
    let has_refused = |report: &Report| report.answer.as_ref().is_err_and(|error| !error.is_transient());
    let known =
        before.iter().zip(after).map(|(before, after)| if has_refused(&after) { before.clone() } else { after });
    (known.collect(), failures)
}

/// A node's key before and after a rotation. `None` if it has none, or did not answer.
type Change = Option<(String, String)>;

/// Whether this rotation moved any node to `key`. If so, a node that already had it, from a restart or an earlier run,
/// was not missed.
fn is_new(key: &str, changes: &[Change]) -> bool {
    changes.iter().flatten().any(|(before, after)| before != after && after == key)
}

/// Polls until no node is rewriting or silent. Reports progress on stderr.
async fn wait_for_rewriting(
    trust: &Trust,
    mut reports: Vec<Report>,
    wait: Duration,
    timeout: Duration,
    format: Format,
) -> Vec<Report> {
    let began = Instant::now();
    let mut shown = String::new();
    while let Some(pending) = reports.iter().find(|it| is_pending(it))
        && began.elapsed() < wait
    {
        if format == Format::Text {
            print_if_new(&mut shown, pending.problem().unwrap_or_default());
        }
        sleep(POLL_INTERVAL).await;
        reports = Report::of_all(trust, reports.into_iter().map(|it| it.node).collect(), timeout).await;
    }
    reports
}

/// Whether the node may become [`State::Encrypted`] without an operator.
fn is_pending(report: &Report) -> bool {
    match &report.answer {
        Ok(_) => matches!(report.state(), State::Rewriting | State::Stalled),
        Err(error) => error.is_transient(),
    }
}

/// Fails if a rotation `missed` a node, a node did not answer, or one is not encrypted after a wait.
fn verdict(reports: &[Report], missed: &[String], has_waited: bool) -> Result<(), Failure> {
    if !missed.is_empty() {
        let is_silent = reports.iter().any(|it| it.answer.as_ref().is_err_and(CallError::is_transient));
        let failure = Failure::new(if is_silent { Code::Unavailable } else { Code::Error }, missed.join("; "));
        let hint = if missed.len() == reports.len() {
            "fix the cause and repeat; a node whose row shows your new master key already needs nothing more"
        } else {
            "only these nodes were missed: fix the cause, then rotate them by number"
        };
        return Err(failure.hint(hint));
    }
    let is_failure = |report: &&Report| has_waited || report.state() == State::Unknown;
    let problems: Vec<String> = reports.iter().filter(is_failure).filter_map(Report::problem).collect();
    if problems.is_empty() {
        return Ok(());
    }
    if !reports.iter().filter(is_failure).any(is_pending) {
        return Err(Failure::error(problems.join("; ")));
    }
    let hint = "running nodes go on rewriting; raft-admin encryption status --wait 2h waits for them";
    Err(Failure::new(Code::Unavailable, problems.join("; ")).hint(hint))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_counts_as_new_only_if_some_node_changed_to_it() {
        let change = |before: &str, after: &str| Some((before.to_owned(), after.to_owned()));
        let changes = [change("old", "new"), change("new", "new"), change("old", "old"), None];
        assert!(is_new("new", &changes) && !is_new("old", &changes));
        assert!(!is_new("new", &changes[1..]));
    }
}
