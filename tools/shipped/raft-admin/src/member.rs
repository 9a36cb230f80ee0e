//! `raft-admin member`: adds, promotes, removes and replaces meta nodes.
//!
//! The directory's leader accepts one change at a time, gives it a number, and has it applied to every Raft group. The
//! command only starts the change and polls its progress, so it can be interrupted and repeated.

use crate::{
    ClusterArgs,
    report::{print_if_new, table},
};
use bytes::Bytes;
use clap::{Args, Subcommand};
use quarry_admin as admin;
use quarry_admin::members;
use quarry_keys::identity::Identity;
use quarry_proto::{
    refusal::Refusal,
    v1::{self, change_members_request::Kind, node_refused::Reason},
};
use quarry_tools_common::{
    exit::{Code, Failure, Format},
    named, stderr,
    stdout::line,
};
use quarry_trust::Trust;
use quarry_wire::certificate::Role;
use serde_json::{Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    process::ExitCode,
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// The interval between progress checks.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Subcommand, Debug)]
pub(crate) enum MemberCommand {
    /// List the meta nodes with their roles and addresses, and any change in progress.
    List(ClusterArgs),
    /// Show the progress of the current membership change for each group.
    Status(ClusterArgs),
    /// Add a node as a non-voting learner. It must be running, with an empty folder and its own key.
    Add {
        /// Its node number, which must never have been used.
        #[arg(value_parser = node_number_parser())]
        node: u64,
        /// host:port where it listens.
        address: String,
        /// Key file to read its certificate from. By default the node presents its own, which the root must have
        /// signed.
        #[arg(long, value_name = "FILE")]
        certificate: Option<PathBuf>,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Promote a learner that has caught up to a voter.
    Promote {
        /// The node.
        #[arg(value_parser = node_number_parser())]
        node: u64,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Remove a node, dead or alive. Its number cannot be reused. Refused if the remaining nodes would have no quorum.
    Remove {
        /// The node.
        #[arg(value_parser = node_number_parser())]
        node: u64,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Replace a voter, which may be dead, with a new node.
    Replace {
        /// The node to remove.
        #[arg(value_parser = node_number_parser())]
        old: u64,
        /// The number of the new node.
        #[arg(value_parser = node_number_parser())]
        new: u64,
        /// host:port where the new node listens.
        address: String,
        /// Key file to read the new node's certificate from.
        #[arg(long, value_name = "FILE")]
        certificate: Option<PathBuf>,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Cancel the membership change in progress; completed steps are kept. A removal cannot be cancelled.
    Cancel(ClusterArgs),
}

/// Node numbers start at 1.
fn node_number_parser() -> clap::builder::RangedU64ValueParser {
    clap::value_parser!(u64).range(1..)
}

#[derive(Args, Debug)]
pub(crate) struct ChangeArgs {
    /// How long to wait for the change to complete; starting it is retried for at least --timeout. The change continues
    /// afterwards: repeat the command to wait again.
    #[arg(long, value_name = "SPAN", default_value = "60s", value_parser = humantime::parse_duration)]
    wait: Duration,
    #[command(flatten)]
    target: ClusterArgs,
}

pub(crate) async fn run(command: MemberCommand, format: Format) -> Result<ExitCode, Failure> {
    let request = |kind: Kind, node: u64| v1::ChangeMembersRequest { kind: kind.into(), node, ..Default::default() };
    match command {
        MemberCommand::List(target) => list(&target, format).await,
        MemberCommand::Status(target) => status(&target, format).await,
        MemberCommand::Add { node, address, certificate, change: args } => {
            let certificate = read_certificate(certificate, &args.target)?;
            change(v1::ChangeMembersRequest { address, certificate, ..request(Kind::Add, node) }, &args, format).await
        }
        MemberCommand::Promote { node, change: args } => change(request(Kind::Promote, node), &args, format).await,
        MemberCommand::Remove { node, change: args } => change(request(Kind::Remove, node), &args, format).await,
        MemberCommand::Replace { old, new, address, certificate, change: args } => {
            let certificate = read_certificate(certificate, &args.target)?;
            let request = v1::ChangeMembersRequest { address, certificate, old, ..request(Kind::Replace, new) };
            change(request, &args, format).await
        }
        MemberCommand::Cancel(target) => {
            let (metas, trust) = crate::configured_metas(&target)?;
            let (metas, _) = admin::status_of_present(&trust, &metas, admin::PROBE_TIMEOUT.min(target.timeout)).await;
            let reply =
                members::change(&trust, &metas, &request(Kind::Cancel, 0), target.timeout).await.map_err(failure)?;
            print_result(
                format,
                "cancelled",
                &number(reply.number),
                "completed steps are kept: see raft-admin member list",
            )
        }
    }
}

/// The certificate in a key file; empty if none is named.
fn read_certificate(file: Option<PathBuf>, target: &ClusterArgs) -> Result<Bytes, Failure> {
    let Some(file) = file else { return Ok(Bytes::new()) };
    let cluster = named::cluster(&target.cluster, target.credentials.as_deref())?;
    let identity = Identity::read(&file, Role::Meta, cluster.uuid, cluster.root).map_err(Failure::of)?;
    Ok(identity.certificate.encode().into())
}

fn failure(error: admin::CallError) -> Failure {
    let hint = match error.refusal() {
        Some(Refusal::NodeRefused(it)) => match it.reason() {
            Reason::UnderWay => Some("check its progress with raft-admin member status"),
            Reason::Silent => {
                Some("start it first: quarry meta with the same cluster file, a key of its own, an empty folder")
            }
            Reason::Behind => Some("--wait waits until it has caught up"),
            Reason::NoQuorum => {
                Some("restart the unresponsive nodes, or replace them one by one: raft-admin member replace")
            }
            _ => None,
        },
        _ => None,
    };
    let failure = Failure::from(error);
    match hint {
        Some(hint) => failure.hint(hint),
        None => failure,
    }
}

fn number(it: Option<v1::Ordinal>) -> String {
    it.map_or_else(|| "none".to_owned(), |it| format!("{}.{}", it.generation, it.number))
}

fn print_result(format: Format, state: &str, change: &str, text: &str) -> Result<ExitCode, Failure> {
    line(match format {
        Format::Json => json!({ "change": change, "state": state }).to_string(),
        Format::Text => format!("change {change} is {state}: {text}"),
    })?;
    Ok(ExitCode::SUCCESS)
}

/// Starts the change and waits for it, reporting progress on stderr.
async fn change(request: v1::ChangeMembersRequest, args: &ChangeArgs, format: Format) -> Result<ExitCode, Failure> {
    let (named, trust) = crate::configured_metas(&args.target)?;
    let start = Instant::now();
    let done_by = start + args.wait;
    // Allow one full request even if --wait is shorter.
    let accepted_by = start + args.wait.max(args.target.timeout);
    let left = |until: Instant| until.saturating_duration_since(Instant::now());
    let (metas, answers) =
        admin::status_of_present(&trust, &named, admin::PROBE_TIMEOUT.min(args.target.timeout)).await;
    admin::check_permitted(&answers)?;
    if answers.iter().all(Result::is_err) {
        // The nodes may only be slow: retry with the full timeout.
        admin::require_reply(&admin::status_all(&trust, &metas, args.target.timeout).await)?;
    }
    let mut last_message = String::new();
    let accepted = loop {
        match members::change(&trust, &metas, &request, args.target.timeout.min(left(accepted_by))).await {
            Ok(reply) => break reply.number,
            // Removal is idempotent.
            Err(admin::CallError::Refused { refusal, .. })
                if request.kind() == Kind::Remove && has_reason(&refusal, Reason::Retired) =>
            {
                line(match format {
                    Format::Json => json!({ "change": number(None), "state": "done" }).to_string(),
                    Format::Text => format!("node {} was already removed", request.node),
                })?;
                return Ok(ExitCode::SUCCESS);
            }
            Err(admin::CallError::Refused { refusal, .. })
                if has_reason(&refusal, Reason::Behind) && left(accepted_by) > POLL_INTERVAL =>
            {
                print_if_new(&mut last_message, refusal.to_string());
                sleep(POLL_INTERVAL).await;
            }
            // The directory's leader failed or is busy. A retry is safe: an identical request joins the same change.
            Err(error) if error.is_transient() && left(accepted_by) > POLL_INTERVAL => {
                print_if_new(&mut last_message, format!("retrying: {error}"));
                sleep(POLL_INTERVAL).await;
            }
            Err(error) => return Err(failure(error)),
        }
    };
    wait_for_change(&trust, &metas, accepted, done_by, args.wait, format).await
}

/// Polls the meta nodes until the change ends, and reports progress on stderr.
async fn wait_for_change(
    trust: &Trust,
    metas: &[String],
    accepted: Option<v1::Ordinal>,
    done_by: Instant,
    wait: Duration,
    format: Format,
) -> Result<ExitCode, Failure> {
    let mut last_progress = String::new();
    let mut sightings = Sightings::default();
    loop {
        let (_, answers) = admin::status_of_present(trust, metas, admin::PROBE_TIMEOUT).await;
        let replies: Vec<&v1::StatusReply> = answers.iter().filter_map(|answer| answer.as_ref().ok()).collect();
        if let Some(done) = replies.iter().filter_map(|it| it.change_done.as_ref()).find(|it| it.number == accepted) {
            return print_result(format, "done", &number(accepted), &done.what);
        }
        if replies.iter().any(|reply| sightings.has_vanished(accepted, reply)) {
            let what = format!("change {} was cancelled, or a later change has followed it", number(accepted));
            return Err(Failure::new(Code::Conflict, what).hint("check the members with raft-admin member list"));
        }
        let in_progress =
            directory_view(&replies).and_then(|it| it.change_under_way.as_ref()).filter(|it| it.number == accepted);
        if let Some(progress) = in_progress.map(progress).filter(|progress| *progress != last_progress) {
            stderr::line(format_args!("{progress}"));
            last_progress = progress;
        }
        if Instant::now() >= done_by {
            let what = format!("change {} is not done within {}", number(accepted), humantime::format_duration(wait));
            let hint =
                "the change continues; repeat the command to wait, or check its progress with raft-admin member status";
            return Err(Failure::new(
                Code::Unavailable,
                if last_progress.is_empty() { what } else { format!("{what}: {last_progress}") },
            )
            .hint(hint));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The directory's applied index at which each meta node last showed a change in progress.
#[derive(Default)]
struct Sightings(BTreeMap<u64, u64>);

impl Sightings {
    /// Records `reply`, and returns whether its node has shown `change` in progress and no longer does. A restarted
    /// node may not have applied the change again yet, so it counts only once it has reached its earlier index.
    fn has_vanished(&mut self, change: Option<v1::Ordinal>, reply: &v1::StatusReply) -> bool {
        let Some((_, directory)) = newest_view(&[reply], admin::DIRECTORY) else { return false };
        if reply.change_under_way.as_ref().is_some_and(|it| it.number == change) {
            self.0.insert(reply.node, directory.applied);
            return false;
        }
        self.0.get(&reply.node).is_some_and(|seen| directory.applied >= *seen)
    }
}

fn has_reason(refusal: &Refusal, reason: Reason) -> bool {
    matches!(refusal, Refusal::NodeRefused(it) if it.reason() == reason)
}

/// The reply that knows the most about `group`. A leader's is not enough: during a transfer there is none, and a
/// deposed one may not know it yet.
fn newest_view<'a>(replies: &[&'a v1::StatusReply], group: u32) -> Option<(&'a v1::StatusReply, &'a v1::GroupStatus)> {
    let views = replies.iter().filter_map(|reply| Some((*reply, reply.groups.iter().find(|it| it.group == group)?)));
    views.max_by_key(|(reply, view)| (reply.generation, view.applied, view.term, view.role == "leader"))
}

/// The reply that knows the most about the directory, or else the first reply.
fn directory_view<'a>(replies: &[&'a v1::StatusReply]) -> Option<&'a v1::StatusReply> {
    newest_view(replies, admin::DIRECTORY).map(|(reply, _)| reply).or_else(|| replies.first().copied())
}

fn progress(change: &v1::MemberChange) -> String {
    let done = change.groups.iter().filter(|group| group.done).count();
    let next = change.groups.iter().find(|group| !group.done);
    let next = next.map_or_else(String::new, |it| format!("; group {}: {}", it.group, it.next));
    format!("{}: {done} of {} groups{next}", change.what, change.groups.len())
}

/// One meta node in the member list.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Row {
    node: u64,
    address: String,
    answers: bool,
    /// The numbers of groups in which the node is a voter, a learner and the leader.
    votes: usize,
    learns: usize,
    leads: usize,
}

/// One row per meta node, ordered by node id.
fn rows(answers: &[Result<v1::StatusReply, admin::CallError>]) -> Vec<Row> {
    let replies: Vec<&v1::StatusReply> = answers.iter().filter_map(|answer| answer.as_ref().ok()).collect();
    let metas: BTreeMap<u64, &str> =
        replies.iter().flat_map(|reply| &reply.metas).map(|meta| (meta.node, meta.address.as_str())).collect();
    let retired: BTreeSet<u64> = replies.iter().flat_map(|reply| reply.retired.iter().copied()).collect();
    let groups: BTreeSet<u32> = replies.iter().flat_map(|reply| reply.groups.iter().map(|it| it.group)).collect();
    let views: Vec<(&v1::GroupStatus, Option<u64>)> = groups
        .iter()
        .filter_map(|group| {
            let leader = admin::leader_of(replies.iter().copied(), *group).map(|node| node.0);
            Some((newest_view(&replies, *group)?.1, leader))
        })
        .collect();
    let named: BTreeSet<u64> =
        views.iter().flat_map(|(view, _)| view.members.iter().copied()).chain(metas.keys().copied()).collect();
    let row = |node: u64| {
        let is_member = |view: &v1::GroupStatus| view.members.contains(&node);
        let learns = views.iter().filter(|(view, _)| view.learners.contains(&node)).count();
        Row {
            node,
            address: metas.get(&node).copied().unwrap_or_default().to_owned(),
            answers: replies.iter().any(|reply| reply.node == node),
            votes: views.iter().filter(|(view, _)| is_member(view)).count() - learns,
            learns,
            leads: views.iter().filter(|(_, leader)| *leader == Some(node)).count(),
        }
    };
    let stays = |row: &Row| row.votes + row.learns > 0 || !retired.contains(&row.node);
    named.into_iter().map(row).filter(stays).collect()
}

impl Row {
    fn role(&self, groups: usize) -> &'static str {
        match (self.votes, self.learns) {
            (votes, 0) if votes == groups => "voter",
            (0, learns) if learns == groups => "learner",
            (0, 0) => "no member",
            _ => "changing",
        }
    }
}

async fn query_status(
    target: &ClusterArgs,
) -> Result<(Trust, Vec<Result<v1::StatusReply, admin::CallError>>), Failure> {
    let (metas, trust) = crate::configured_metas(target)?;
    let (_, answers) = admin::status_of_present(&trust, &metas, target.timeout).await;
    admin::check_permitted(&answers)?;
    admin::require_reply(&answers)?;
    Ok((trust, answers))
}

async fn list(target: &ClusterArgs, format: Format) -> Result<ExitCode, Failure> {
    let (_, answers) = query_status(target).await?;
    let replies: Vec<&v1::StatusReply> = answers.iter().filter_map(|answer| answer.as_ref().ok()).collect();
    admin::lag::warn(&admin::lag::unconfirmed_groups(&replies), format);
    let groups = replies.iter().map(|reply| reply.groups.len()).max().unwrap_or(0);
    let view = directory_view(&replies);
    let in_progress = view.and_then(|it| it.change_under_way.as_ref());
    let retired: Vec<u64> = view.map(|it| it.retired.clone()).unwrap_or_default();
    let rows = rows(&answers);
    let problems: Vec<_> = replies.iter().filter_map(|reply| admin::outsider_advice(reply, &replies)).collect();
    line(match format {
        Format::Json => {
            let row = |row: &Row| {
                json!({ "node": row.node, "address": row.address, "role": row.role(groups), "answers": row.answers,
                    "votes": row.votes, "learns": row.learns, "leads": row.leads })
            };
            json!({ "members": rows.iter().map(row).collect::<Value>(), "groups": groups, "retired": retired,
                "problems": problems,
                "change": in_progress.map(as_json) })
            .to_string()
        }
        Format::Text => {
            let retired = match &retired[..] {
                [] => String::new(),
                retired => {
                    format!("\nnever used again: {}", retired.iter().map(u64::to_string).collect::<Vec<_>>().join(", "))
                }
            };
            let mut shown = table(&["meta node", "address", "role", "leads", "answers"]);
            for row in &rows {
                shown.add_row(vec![
                    row.node.to_string(),
                    row.address.clone(),
                    row.role(groups).to_owned(),
                    format!("{} of {groups} groups", row.leads),
                    row.answers.to_string(),
                ]);
            }
            let change = in_progress.map_or_else(|| "no change is under way".to_owned(), progress);
            problems.iter().fold(format!("{shown}\n{change}{retired}"), |text, problem| text + "\n" + problem)
        }
    })?;
    Ok(ExitCode::SUCCESS)
}

fn as_json(change: &v1::MemberChange) -> Value {
    let group = |it: &v1::MemberProgress| json!({ "group": it.group, "done": it.done, "next": it.next });
    json!({ "number": number(change.number), "what": change.what,
        "groups": change.groups.iter().map(group).collect::<Value>() })
}

async fn status(target: &ClusterArgs, format: Format) -> Result<ExitCode, Failure> {
    let (_, answers) = query_status(target).await?;
    let replies: Vec<&v1::StatusReply> = answers.iter().filter_map(|answer| answer.as_ref().ok()).collect();
    let view = directory_view(&replies);
    let in_progress = view.and_then(|it| it.change_under_way.as_ref());
    let done = view.and_then(|it| it.change_done.as_ref());
    admin::lag::warn(&admin::lag::unconfirmed_groups(&replies), format);
    line(match format {
        Format::Json => json!({ "under_way": in_progress.map(as_json), "done": done.map(as_json) }).to_string(),
        Format::Text => match (in_progress, done) {
            (Some(change), _) => {
                let mut shown = format!("change {}: {}", number(change.number), change.what);
                for it in &change.groups {
                    shown.push_str(&format!("\n  group {}: {}", it.group, it.next));
                }
                shown
            }
            (None, Some(done)) => {
                format!("no change is under way; the last, {}, is done: {}", number(done.number), done.what)
            }
            (None, None) => "no change is under way".to_owned(),
        },
    })?;
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(node: u64, leader: u64, members: &[u64], learners: &[u64]) -> Result<v1::StatusReply, admin::CallError> {
        let role = if node == leader { "leader" } else { "follower" };
        let group = |group| v1::GroupStatus {
            group,
            role: role.to_owned(),
            term: 1,
            leader,
            members: members.to_vec(),
            learners: learners.to_vec(),
            ..Default::default()
        };
        let meta = |node: &u64| v1::MetaInfo { node: *node, address: format!("h:{node}") };
        let metas = members.iter().map(meta).collect();
        Ok(v1::StatusReply { node, groups: vec![group(0), group(1)], metas, retired: vec![9], ..Default::default() })
    }

    #[test]
    fn the_list_uses_the_view_of_each_groups_leader() {
        // Node 2 lags and does not know node 4 yet.
        let answers = [reply(2, 1, &[1, 2, 3], &[]), reply(1, 1, &[1, 2, 3, 4], &[4])];
        let rows = rows(&answers);
        let roles: Vec<(u64, &str, bool)> = rows.iter().map(|row| (row.node, row.role(2), row.answers)).collect();
        assert_eq!(roles, [(1, "voter", true), (2, "voter", true), (3, "voter", false), (4, "learner", false)]);
        assert_eq!((rows[0].leads, rows[3].address.as_str()), (2, "h:4"));
    }

    #[test]
    fn the_list_uses_the_newest_view_while_a_group_has_no_current_leader() {
        for stale_leader in [0, 1] {
            let mut newest = reply(2, 0, &[1, 2, 4], &[]);
            newest.as_mut().unwrap().groups.iter_mut().for_each(|group| group.applied = 8);
            let answers = [reply(1, stale_leader, &[1, 2, 4], &[4]), newest, reply(4, 0, &[1, 2, 4], &[4])];
            assert_eq!(rows(&answers).iter().map(|row| row.role(2)).collect::<Vec<_>>(), ["voter"; 3]);
        }
    }

    #[test]
    fn a_cancelled_change_vanishes_but_not_on_a_node_that_lags_or_has_restarted() {
        let number = Some(v1::Ordinal { generation: 1, number: 2 });
        let status = |node, applied, in_progress: bool| v1::StatusReply {
            node,
            groups: vec![v1::GroupStatus { group: admin::DIRECTORY, applied, ..Default::default() }],
            change_under_way: if in_progress { Some(v1::MemberChange { number, ..Default::default() }) } else { None },
            ..Default::default()
        };
        let mut sightings = Sightings::default();
        assert!(!sightings.has_vanished(number, &status(1, 10, true)));
        assert!(!sightings.has_vanished(number, &status(2, 9, false)));
        assert!(!sightings.has_vanished(number, &status(1, 4, false)));
        assert!(sightings.has_vanished(number, &status(1, 11, false)));
    }

    #[test]
    fn progress_names_the_first_group_that_is_not_done() {
        let group = |group, done| v1::MemberProgress { group, done, next: "wait".to_owned() };
        let change = v1::MemberChange {
            what: "add node-4".to_owned(),
            groups: vec![group(0, true), group(1, false), group(2, false)],
            ..Default::default()
        };
        assert_eq!(progress(&change), "add node-4: 1 of 3 groups; group 1: wait");
    }
}
