//! The cluster administration tool: bootstrap, status, health, membership, keys and backups.
//!
//! `status` and `health` query all current meta nodes, starting from the cluster file, and work without a leader.

mod check;
mod cluster_status;
mod encryption;
mod finish_upgrade;
mod hash;
mod leader;
mod log;
mod member;
mod node;
mod orphan;
mod recover;
mod region;
mod report;
mod revoked_credentials;
mod snapshot;
mod trust;

use clap::{Args, CommandFactory as _, Parser, Subcommand};
use quarry_admin as admin;
use quarry_admin::{BootstrapPlan, Checkup, State};
use quarry_build_id::VERSION;
use quarry_tools_common::{
    completions::CompletionsArgs,
    exit,
    exit::{CODES_HELP, Code, Failure, Format},
    named,
    output::plural,
    stdout::line,
};
use quarry_trust::Trust;
use serde_json::json;
use std::{collections::BTreeSet, path::PathBuf, process::ExitCode, time::Duration};

/// The prefix of error messages.
const PROGRAM: &str = "raft-admin";

fn after_help() -> String {
    format!(
        "{CODES_HELP}\n\nhealth: 0 healthy, 1 degraded (including fewer than 3 voters), 6 a group has no leader or a namespace has too few serving data nodes"
    )
}

/// Administer the meta nodes of a Quarry cluster.
#[derive(Parser, Debug)]
#[command(name = "raft-admin", version = VERSION, after_help = after_help())]
struct Cli {
    /// Format of output and errors.
    #[arg(long, short, value_enum, global = true, default_value_t)]
    output: Format,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Initialize a new cluster once all its meta nodes are running. Safe to repeat.
    Bootstrap {
        /// The cluster plan: ID, root key, shards, meta nodes and their certificates.
        #[arg(long, value_name = "FILE")]
        plan: PathBuf,
        /// Credentials of an administrator.
        #[arg(long, value_name = "FILE", env = "QUARRY_CREDENTIALS", required_unless_present = "no_tls")]
        credentials: Option<PathBuf>,
        /// The meta nodes run with tls.mode = "off".
        #[arg(long, conflicts_with = "credentials")]
        no_tls: bool,
        /// Total timeout, including retries.
        #[arg(long, value_name = "SPAN", default_value = "30s", value_parser = quarry_tools_common::span::deadline)]
        timeout: Duration,
    },
    /// Show the status of every meta node; works without a leader.
    Status(ClusterArgs),
    /// Report cluster health, also as the exit code.
    Health(ClusterArgs),
    /// List, transfer and balance group leaderships.
    #[command(subcommand)]
    Leader(leader::LeaderCommand),
    /// Move all leaderships off a meta node before maintenance. The node accepts none until --undo or a restart, but
    /// still votes and replicates. A graceful stop (SIGTERM) also drains it.
    Drain {
        /// The meta node.
        node: u64,
        /// Let the node accept leaderships again.
        #[arg(long)]
        undo: bool,
        #[command(flatten)]
        target: ClusterArgs,
    },
    /// Enter the newest state version after all nodes are updated. Older builds cannot run afterwards. Safe to repeat.
    FinishUpgrade(ClusterArgs),
    /// Certificates of the cluster.
    #[command(subcommand)]
    Certificate(trust::CertificateCommand),
    /// Revoked certificates and credentials.
    #[command(subcommand)]
    Revocation(trust::RevocationCommand),
    /// Manage which meta nodes are members. Each change applies to all groups.
    #[command(subcommand)]
    Member(member::MemberCommand),
    /// Manage data nodes and their signing keys.
    #[command(subcommand)]
    Node(node::NodeCommand),
    /// List the regions of data nodes and rotate their read keys.
    #[command(subcommand)]
    Region(region::RegionCommand),
    /// Show how the nodes' files are encrypted, and rotate the keys.
    #[command(subcommand)]
    Encryption(encryption::EncryptionCommand),
    /// Save, inspect and restore backups.
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotCommand),
    /// List, adopt and discard the durable values that a restored backup lacks.
    #[command(subcommand)]
    Orphan(orphan::OrphanCommand),
    /// Recover the cluster from one stopped meta node after permanent loss of quorum.
    Recover(recover::Recover),
    /// Compare the states of all meta nodes.
    Hash(hash::Hash),
    /// Inspect the logs of a stopped meta node.
    #[command(subcommand)]
    Log(log::LogCommand),
    /// Check whether a machine is suitable for a meta node.
    #[command(subcommand)]
    Check(check::CheckCommand),
    /// Print the script that completes this command in a shell.
    Completions(CompletionsArgs),
}

#[derive(Args, Debug)]
struct ClusterArgs {
    /// Cluster file, or quarry://host:port,host:port?uuid=..&root=..
    #[arg(long, value_name = "FILE|URL", env = "QUARRY_CLUSTER")]
    cluster: String,
    /// Administrator credentials; overrides those in the cluster file.
    #[arg(long, value_name = "FILE", env = "QUARRY_CREDENTIALS")]
    credentials: Option<PathBuf>,
    /// Timeout of each request, after the lookup of its host name.
    #[arg(long, value_name = "SPAN", default_value = "3s", value_parser = quarry_tools_common::span::deadline)]
    timeout: Duration,
}

fn main() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => return exit::usage(&error, PROGRAM),
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let result = match runtime {
        Ok(runtime) => {
            let result = runtime.block_on(Box::pin(run(cli.command, cli.output)));
            // An abandoned name lookup cannot be cancelled, and may hang for a minute.
            runtime.shutdown_timeout(Duration::from_secs(1));
            result
        }
        Err(error) => Err(error.into()),
    };
    match result {
        Ok(code) => code,
        Err(failure) => failure.report(PROGRAM, cli.output),
    }
}

async fn run(command: Command, format: Format) -> Result<ExitCode, Failure> {
    match command {
        Command::Bootstrap { plan, credentials, no_tls: _, timeout } => {
            let plan = BootstrapPlan::read(&plan).map_err(Failure::of)?;
            let trust = match credentials {
                Some(file) => Trust::mutual(&file, plan.cluster, plan.root).map_err(Failure::of)?,
                None => Trust::off(),
            };
            bootstrap(&plan, &trust, timeout, format).await
        }
        Command::Status(target) => status(&target, format).await,
        Command::Health(target) => health(&target, format).await,
        Command::Leader(command) => leader::run(command, format).await,
        Command::Drain { node, undo, target } => leader::drain(node, undo, &target, format).await,
        Command::FinishUpgrade(target) => finish_upgrade::run(&target, format).await,
        Command::Certificate(command) => trust::certificate(command, format).await,
        Command::Revocation(command) => trust::revocation(command, format).await,
        Command::Member(command) => member::run(command, format).await,
        Command::Node(command) => node::run(command, format).await,
        Command::Region(command) => region::run(command, format).await,
        Command::Encryption(command) => encryption::run(command, format).await,
        Command::Snapshot(command) => snapshot::run(command, format).await,
        Command::Orphan(command) => orphan::run(command, format).await,
        Command::Recover(args) => recover::run(&args, format),
        Command::Hash(args) => hash::run(args, format).await,
        Command::Log(command) => log::run(command, format),
        Command::Check(command) => check::run(command, format).await,
        Command::Completions(args) => Ok(args.print(PROGRAM, &Cli::command()).map(|()| ExitCode::SUCCESS)?),
    }
}

async fn bootstrap(
    plan: &BootstrapPlan,
    trust: &Trust,
    timeout: Duration,
    format: Format,
) -> Result<ExitCode, Failure> {
    admin::bootstrap(plan, trust, timeout).await.map_err(|error| {
        let transient = error.is_transient();
        let failure = Failure::from(error);
        if transient { failure.hint("start all meta nodes of the plan; --timeout waits longer") } else { failure }
    })?;
    let cluster = plan.cluster;
    let (metas, shards) = found_instead_of(plan, trust).await.unwrap_or((plan.metas.len(), plan.shards as usize));
    line(match format {
        Format::Json => json!({ "cluster": cluster.to_string(), "metas": metas, "shards": shards }).to_string(),
        Format::Text => format!("cluster {cluster} has {} and {}", plural(metas, "meta node"), plural(shards, "shard")),
    })?;
    Ok(ExitCode::SUCCESS)
}

/// The numbers of meta nodes and shards, with a warning, if the cluster existed and differs from `plan`. That is no
/// error, because a deployment repeats its bootstrap after the members have changed.
async fn found_instead_of(plan: &BootstrapPlan, trust: &Trust) -> Option<(usize, usize)> {
    let named: Vec<String> = plan.metas.iter().map(|it| it.address.clone()).collect();
    let (_, answers) = admin::status_of_present(trust, &named, admin::PROBE_TIMEOUT).await;
    let leader = admin::leader_of(answers.iter().flatten(), admin::DIRECTORY)?;
    let reply = answers.iter().flatten().find(|reply| reply.node == leader.0)?;
    let metas: BTreeSet<u64> = reply.metas.iter().map(|it| it.node).filter(|it| !reply.retired.contains(it)).collect();
    let shards = reply.groups.len().saturating_sub(1);
    if metas == plan.metas.iter().map(|it| it.node).collect() && shards == plan.shards as usize {
        return None;
    }
    quarry_tools_common::stderr::line(format_args!(
        "warning: the plan was not applied: the cluster exists, with the meta nodes {metas:?} and {}; to change its members, see raft-admin member --help",
        plural(shards, "shard")
    ));
    Some((metas.len(), shards))
}

/// The meta node addresses and TLS settings from the cluster file.
fn configured_metas(target: &ClusterArgs) -> Result<(Vec<String>, Trust), Failure> {
    let cluster = named::cluster(&target.cluster, target.credentials.as_deref())?;
    let trust = cluster.trust().map_err(Failure::of)?;
    Ok((cluster.metas, trust))
}

/// Like [`configured_metas`], but with the current members: the file may predate a membership change.
async fn current_metas(target: &ClusterArgs) -> Result<(Vec<String>, Trust), Failure> {
    let (named, trust) = configured_metas(target)?;
    // A short timeout suffices, because the responding nodes also list the others.
    let (metas, answers) = admin::status_of_present(&trust, &named, admin::PROBE_TIMEOUT.min(target.timeout)).await;
    admin::check_permitted(&answers)?;
    Ok((metas, trust))
}

async fn status(target: &ClusterArgs, format: Format) -> Result<ExitCode, Failure> {
    let (metas, trust) = configured_metas(target)?;
    let (metas, mut answers) = admin::status_of_present(&trust, &metas, target.timeout).await;
    admin::check_permitted(&answers)?;
    answers.iter_mut().flatten().for_each(report::drop_forgotten);
    let probe = admin::PROBE_TIMEOUT.min(target.timeout);
    let encrypted = admin::encryption::Report::if_in_use(&trust, &metas, &answers, probe).await;
    match format {
        Format::Json => {
            let mut status = report::json(&metas, &answers);
            status["encryption"] = admin::encryption::json(&encrypted);
            line(status)?;
        }
        Format::Text => {
            line(report::text(&metas, &answers))?;
            if !encrypted.is_empty() {
                line(admin::encryption::text(&encrypted))?;
            }
        }
    }
    admin::require_reply(&answers)?;
    Ok(ExitCode::SUCCESS)
}

async fn health(target: &ClusterArgs, format: Format) -> Result<ExitCode, Failure> {
    let (metas, trust) = configured_metas(target)?;
    let (metas, answers) = admin::status_for_health(&trust, &metas, target.timeout).await;
    admin::check_permitted(&answers)?;
    let checkup = Checkup::run(&trust, &metas, &answers, target.timeout).await;
    let health = &checkup.health;
    match format {
        Format::Json => line(serde_json::to_string(&checkup).map_err(Failure::error)?)?,
        Format::Text => {
            line(format!("{:?}", health.state).to_lowercase())?;
            for problem in &health.problems {
                line(format_args!("  {problem}"))?;
            }
            for warning in &checkup.expiring {
                line(format_args!("  {warning}: renew it with quarry keys"))?;
            }
            // Scripts compare standard output with "healthy".
            for warning in &checkup.warnings {
                quarry_tools_common::stderr::line(format_args!("warning: {warning}"));
            }
            for check in &checkup.unchecked {
                quarry_tools_common::stderr::line(format_args!("not checked: {check}"));
            }
        }
    }
    // The problems are the command's output, so no error is printed.
    Ok(match health.state {
        State::Healthy => ExitCode::SUCCESS,
        State::Degraded => Code::Error.into(),
        State::Unavailable => Code::Unavailable.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::error::ErrorKind;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn status_needs_a_cluster_and_bootstrap_a_plan() {
        let kind = |line: &str| Cli::try_parse_from(line.split(' ')).unwrap_err().kind();
        assert_eq!(kind("raft-admin bootstrap"), ErrorKind::MissingRequiredArgument);
        assert_eq!(kind("raft-admin status --output xml --cluster c"), ErrorKind::InvalidValue);
        let cli = Cli::try_parse_from(["raft-admin", "health", "--cluster", "c", "-o", "json"]).unwrap();
        assert!(matches!(cli.command, Command::Health(_)) && cli.output == Format::Json);
    }
}
