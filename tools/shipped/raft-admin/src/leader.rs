//! `raft-admin leader` and `raft-admin drain`: list and move leaderships. Success means that the move has completed.

use crate::{ClusterArgs, current_metas};
use clap::Subcommand;
use comfy_table::{Table, presets};
use quarry_admin as admin;
use quarry_admin::CallError;
use quarry_proto::v1;
use quarry_tools_common::{
    exit::{Code, Failure, Format},
    output::plural,
    stdout::line,
};
use quarry_trust::Trust;
use serde_json::{Value, json};
use std::{collections::BTreeMap, process::ExitCode, time::Duration};
use tokio::time::{Instant, sleep};

/// The pause between attempts.
const PAUSE: Duration = Duration::from_millis(200);

#[derive(Subcommand, Debug)]
pub(crate) enum LeaderCommand {
    /// List the groups that each meta node leads.
    List(ClusterArgs),
    /// Transfer the leadership of a group to a meta node and wait until it leads.
    Transfer {
        /// The group: 0 is the directory, 1 and up the shards.
        #[arg(long)]
        group: u32,
        /// The meta node.
        #[arg(long, value_name = "NODE")]
        to: u64,
        #[command(flatten)]
        target: ClusterArgs,
    },
    /// Balance leaderships now, without the pauses of automatic balancing.
    Balance(ClusterArgs),
}

pub(crate) async fn run(command: LeaderCommand, format: Format) -> Result<ExitCode, Failure> {
    match command {
        LeaderCommand::List(target) => {
            let (metas, trust) = current_metas(&target).await?;
            line(render(&query_status(&trust, &metas, target.timeout).await?, &[], format))?;
            Ok(ExitCode::SUCCESS)
        }
        LeaderCommand::Transfer { group, to, target } => transfer(group, to, &target, format).await,
        LeaderCommand::Balance(target) => balance(&target, format).await,
    }
}

/// The address and status of each responding meta node.
async fn query_status(
    trust: &Trust,
    metas: &[String],
    timeout: Duration,
) -> Result<Vec<(String, v1::StatusReply)>, Failure> {
    let answers = admin::status_all(trust, metas, timeout).await;
    admin::check_permitted(&answers)?;
    admin::require_reply(&answers)?;
    Ok(metas.iter().cloned().zip(answers).filter_map(|(address, answer)| Some((address, answer.ok()?))).collect())
}

/// Queries with a short timeout first, and with the full one only if that fails.
async fn query_status_fast(
    trust: &Trust,
    metas: &[String],
    target: &ClusterArgs,
) -> Result<Vec<(String, v1::StatusReply)>, Failure> {
    match query_status(trust, metas, admin::PROBE_TIMEOUT.min(target.timeout)).await {
        Ok(statuses) => Ok(statuses),
        Err(_) => query_status(trust, metas, target.timeout).await,
    }
}

fn leader(statuses: &[(String, v1::StatusReply)], group: u32) -> Option<u64> {
    admin::leader_of(statuses.iter().map(|(_, reply)| reply), group).map(|node| node.0)
}

/// The members of a group according to its leader.
fn members(statuses: &[(String, v1::StatusReply)], leader: u64, group: u32) -> Option<&[u64]> {
    let (_, reply) = statuses.iter().find(|(_, reply)| reply.node == leader)?;
    reply.groups.iter().find(|it| it.group == group).map(|it| &it.members[..])
}

fn address(statuses: &[(String, v1::StatusReply)], node: u64) -> Option<&str> {
    statuses.iter().find(|(_, reply)| reply.node == node).map(|(address, _)| address.as_str())
}

/// Renders the attempted moves and the resulting leaderships.
fn render(statuses: &[(String, v1::StatusReply)], moves: &[(u64, v1::LeaderMove)], format: Format) -> String {
    let mut groups: Vec<u32> = statuses.iter().flat_map(|(_, reply)| reply.groups.iter().map(|it| it.group)).collect();
    groups.sort_unstable();
    groups.dedup();
    let leaders: Vec<(u32, Option<u64>)> = groups.iter().map(|group| (*group, leader(statuses, *group))).collect();
    let mut nodes: BTreeMap<u64, (bool, Vec<u32>)> =
        statuses.iter().map(|(_, reply)| (reply.node, (reply.draining, Vec::new()))).collect();
    for (group, leader) in &leaders {
        if let Some((_, led)) = leader.and_then(|leader| nodes.get_mut(&leader)) {
            led.push(*group);
        }
    }
    match format {
        Format::Json => json!({
            "groups": leaders.iter().map(|(group, leader)| json!({ "group": group, "leader": leader })).collect::<Value>(),
            "nodes": nodes.iter().map(|(node, (draining, led))| json!({ "node": node, "draining": draining, "leads": led })).collect::<Value>(),
            "moves": moves.iter().map(|(from, it)| json!({
                "group": it.group, "from": from, "to": it.to,
                "failed": if it.failed.is_empty() { None } else { Some(&it.failed) },
            })).collect::<Value>(),
        })
        .to_string(),
        Format::Text => {
            let mut shown = String::new();
            for (from, it) in moves {
                let how = if it.failed.is_empty() { String::new() } else { format!(" failed: {}", it.failed) };
                shown.push_str(&format!("group {}: {from} -> {}{how}\n", it.group, it.to));
            }
            let mut table = Table::new();
            table.load_style(presets::UTF8_FULL_CONDENSED).set_header(["meta node", "leads", "groups", "draining"]);
            for (node, (draining, led)) in &nodes {
                let groups: Vec<String> = led.iter().map(u32::to_string).collect();
                table.add_row([
                    node.to_string(),
                    led.len().to_string(),
                    groups.join(" "),
                    if *draining { "yes" } else { "no" }.to_owned(),
                ]);
            }
            shown.push_str(&table.to_string());
            for (group, _) in leaders.iter().filter(|(_, leader)| leader.is_none()) {
                shown.push_str(&format!("\ngroup {group} has no leader"));
            }
            shown
        }
    }
}

async fn transfer(group: u32, to: u64, target: &ClusterArgs, format: Format) -> Result<ExitCode, Failure> {
    let (metas, trust) = current_metas(target).await?;
    let mut statuses = query_status_fast(&trust, &metas, target).await?;
    let deadline = Instant::now() + target.timeout;
    let left = || deadline.saturating_duration_since(Instant::now());
    let mut before = None;
    let mut was_refused = false;
    let mut last_failure = Failure::new(Code::Unavailable, format!("group {group} has no leader"));
    loop {
        check_successor(&statuses, group, to)?;
        let leader = leader(&statuses, group);
        before = before.or(leader);
        if leader == Some(to) {
            let before = before.unwrap_or(to);
            line(match format {
                Format::Json => json!({ "group": group, "leader": to, "before": before }).to_string(),
                Format::Text if before == to => format!("node {to} leads group {group} already"),
                Format::Text => format!("node {to} leads group {group} now (previously node {before})"),
            })?;
            return Ok(ExitCode::SUCCESS);
        }
        if let Some(address) = leader.and_then(|leader| address(&statuses, leader)) {
            match admin::transfer_leader(&trust, address, group, to, left()).await {
                Ok(_) => {
                    statuses = query_status_fast(&trust, &metas, target).await?;
                    continue;
                }
                Err(error) if !error.is_transient() => return Err(error.into()),
                // An earlier refusal is more informative than a timeout just before the deadline.
                Err(error) if was_refused && !matches!(error, CallError::Refused { .. }) => {}
                Err(error) => {
                    was_refused = matches!(error, CallError::Refused { .. });
                    last_failure = error.into();
                }
            }
        }
        if left() <= PAUSE {
            return Err(last_failure.about(|why| format!("node {to} does not lead group {group}: {why}")));
        }
        sleep(PAUSE).await;
        statuses = query_status_fast(&trust, &metas, target).await?;
    }
}

/// Fails if waiting cannot make node `to` the leader of `group`.
fn check_successor(statuses: &[(String, v1::StatusReply)], group: u32, to: u64) -> Result<(), Failure> {
    if !statuses.iter().any(|(_, reply)| reply.groups.iter().any(|it| it.group == group)) {
        return Err(Failure::new(Code::NotFound, format!("there is no group {group}")));
    }
    let leader = leader(statuses, group);
    if let Some(found) = leader.and_then(|leader| members(statuses, leader, group)).filter(|it| !it.contains(&to)) {
        let found: Vec<String> = found.iter().map(u64::to_string).collect();
        let what = format!("node {to} is not a member of group {group}, members are {}", found.join(", "));
        return Err(Failure::new(Code::NotFound, what));
    }
    let replies: Vec<_> = statuses.iter().map(|(_, reply)| reply).collect();
    // A node whose folder no roster has marked does not vote, so it cannot lead.
    let outsider = replies.iter().find(|reply| reply.node == to && !reply.unmarked_folder.is_empty());
    if let Some(advice) = outsider.and_then(|reply| admin::outsider_advice(reply, &replies)) {
        return Err(Failure::new(Code::Unavailable, advice));
    }
    Ok(())
}

async fn balance(target: &ClusterArgs, format: Format) -> Result<ExitCode, Failure> {
    let (metas, trust) = current_metas(target).await?;
    let mut statuses = query_status_fast(&trust, &metas, target).await?;
    let deadline = Instant::now() + target.timeout;
    let left = || deadline.saturating_duration_since(Instant::now());
    let mut moves = Vec::new();
    // A node transfers only while it leads the most groups, so one node's moves can enable another's.
    loop {
        let before = moves.len();
        for (address, reply) in statuses {
            let answer = admin::balance_leaders(&trust, &address, left()).await?;
            moves.extend(answer.moves.into_iter().map(|it| (reply.node, it)));
        }
        let failed = moves.iter().any(|(_, it)| !it.failed.is_empty());
        let is_balanced = moves.len() == before;
        if is_balanced || failed || left().is_zero() {
            line(render(&query_status_fast(&trust, &metas, target).await?, &moves, format))?;
            if !is_balanced && !failed {
                return Err(Failure::new(Code::Unavailable, "the timeout passed while leaderships were still moving"));
            }
            return Ok(if failed { Code::Error.into() } else { ExitCode::SUCCESS });
        }
        statuses = query_status_fast(&trust, &metas, target).await?;
    }
}

pub(crate) async fn drain(node: u64, undo: bool, target: &ClusterArgs, format: Format) -> Result<ExitCode, Failure> {
    let (metas, trust) = current_metas(target).await?;
    let mut statuses = query_status_fast(&trust, &metas, target).await?;
    if address(&statuses, node).is_none() {
        statuses = query_status(&trust, &metas, target.timeout).await?;
    }
    let Some(address) = address(&statuses, node) else {
        return Err(Failure::new(Code::NotFound, format!("node {node} is not among the responding meta nodes")));
    };
    let deadline = Instant::now() + target.timeout;
    let left = || deadline.saturating_duration_since(Instant::now());
    let led = loop {
        let answer = admin::drain(&trust, address, undo, left()).await?;
        if answer.led.is_empty() || left() <= PAUSE {
            break answer.led;
        }
        sleep(PAUSE).await;
    };
    if let Some(first) = led.first() {
        let groups: Vec<String> = led.iter().map(|it| it.group.to_string()).collect();
        let why = format!(
            "node {node} is draining but still leads {} ({}): {}",
            plural(groups.len(), "group"),
            groups.join(" "),
            first.why
        );
        return Err(Failure::new(Code::Unavailable, why).hint("the node keeps retrying; see raft-admin status"));
    }
    line(match format {
        Format::Json => json!({ "node": node, "draining": !undo }).to_string(),
        Format::Text if undo => format!("node {node} accepts leaderships again"),
        Format::Text => format!("node {node} is draining and leads no group"),
    })?;
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(node: u64, leads: &[u32]) -> (String, v1::StatusReply) {
        let group = |group| v1::GroupStatus {
            group,
            role: if leads.contains(&group) { "leader" } else { "follower" }.into(),
            term: 1,
            ..Default::default()
        };
        let reply =
            v1::StatusReply { node, groups: (0..3).map(group).collect(), draining: node == 2, ..Default::default() };
        (format!("h:{node}"), reply)
    }

    #[test]
    fn the_list_shows_every_group_and_every_responding_node() {
        let statuses = [reply(1, &[0, 2]), reply(2, &[])];
        let moves = [(2, v1::LeaderMove { group: 2, to: 1, failed: String::new() })];
        let shown: Value = serde_json::from_str(&render(&statuses, &moves, Format::Json)).unwrap();
        assert_eq!(shown["groups"][1], json!({ "group": 1, "leader": null }));
        assert_eq!(shown["groups"][2], json!({ "group": 2, "leader": 1 }));
        assert_eq!(shown["nodes"][0], json!({ "node": 1, "draining": false, "leads": [0, 2] }));
        assert_eq!(shown["nodes"][1], json!({ "node": 2, "draining": true, "leads": [] }));
        assert_eq!(shown["moves"][0], json!({ "group": 2, "from": 2, "to": 1, "failed": null }));
        let text = render(&statuses, &moves, Format::Text);
        assert!(text.contains("group 2: 2 -> 1\n") && text.contains("group 1 has no leader"), "{text}");
    }
}
