//! `raft-admin snapshot`: saves, verifies and restores backups of all groups.

use crate::ClusterArgs;
use clap::{Args, Subcommand};
use comfy_table::{Table, presets};
use quarry_admin::{BootstrapPlan, backups, revocations::List};
use quarry_encryption::{KeyError, MasterKeySource, MasterKeys};
use quarry_keys::master_key::MasterKeyArgs;
use quarry_meta::{
    SHARDS_MAX,
    backup::{Backup, Manifest, Part},
    recovery::{self, DataNodes, NewMeta, RecoveryError, RecoveryReport, RestorePlan},
};
use quarry_tools_common::{
    exit::{Code, Failure, Format},
    output::plural,
    owner, stderr,
    stdout::line,
};
use quarry_wire::ids::{Generation, NodeId};
use serde_json::json;
use std::{
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
    time::Duration,
};

#[derive(Subcommand, Debug)]
pub(crate) enum SnapshotCommand {
    /// Save the states of all groups of a running cluster into one new file.
    Save {
        /// The file.
        file: PathBuf,
        /// Read each state from any responding node. Works without leaders, but may miss the latest changes.
        #[arg(long)]
        stale: bool,
        /// Cluster file, or quarry://host:port,host:port?uuid=..&root=..
        #[arg(long, value_name = "FILE|URL", env = "QUARRY_CLUSTER")]
        cluster: String,
        /// Administrator credentials; overrides those in the cluster file.
        #[arg(long, value_name = "FILE", env = "QUARRY_CREDENTIALS")]
        credentials: Option<PathBuf>,
        /// Timeout for each group.
        #[arg(long, value_name = "SPAN", default_value = "1m", value_parser = quarry_tools_common::span::deadline)]
        timeout: Duration,
    },
    /// Verify all checksums of a backup and show its contents.
    Status {
        /// The file.
        file: PathBuf,
    },
    /// Create the data folder of one meta node from a backup. Run it once on every new meta node, with the same file
    /// and plan, before starting any of them.
    ///
    /// Cache values are dropped. Durable values return from the data nodes' journals; those written after the backup
    /// become orphans.
    Restore(Box<Restore>),
}

#[derive(Args, Debug)]
pub(crate) struct Restore {
    /// The backup.
    file: PathBuf,
    /// The data folder of the node; it must be empty or absent.
    #[arg(long, value_name = "FOLDER")]
    dir: PathBuf,
    /// This node's number in the plan.
    #[arg(long, value_name = "NODE")]
    node: u64,
    /// The meta nodes of the restored cluster, in a plan file as for bootstrap.
    #[arg(long, value_name = "FILE")]
    plan: PathBuf,
    #[command(flatten)]
    history: History,
    /// Change the number of shards, overriding the plan's. Use the same number on every node.
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..=i64::from(SHARDS_MAX)))]
    shards: Option<u32>,
    /// A revocation list that is newer than the backup.
    #[arg(long, value_name = "FILE")]
    revocations: Option<PathBuf>,
    #[command(flatten)]
    master_key: MasterKeyArgs,
    /// Use the master keys only to read the backup. Otherwise they also encrypt the folder.
    #[arg(long)]
    plain_folder: bool,
}

/// What the operator knows of the time since the state was saved.
#[derive(Args, Debug)]
pub(crate) struct History {
    /// The new generation, by default the next one. The cluster raises it above any that a data node has joined.
    #[arg(long, value_name = "NUMBER")]
    generation: Option<u32>,
    /// Serve without waiting for a data node, because all their folders are lost. Revocations that the restored state
    /// lacks are then lost too, and --generation must exceed every earlier one.
    #[arg(long, requires = "generation")]
    data_nodes_lost: bool,
}

impl History {
    pub(crate) fn generation(&self) -> Option<Generation> {
        self.generation.map(Generation)
    }

    pub(crate) const fn data_nodes(&self) -> DataNodes {
        if self.data_nodes_lost { DataNodes::AreLost } else { DataNodes::Return }
    }
}

pub(crate) async fn run(command: SnapshotCommand, format: Format) -> Result<ExitCode, Failure> {
    match command {
        SnapshotCommand::Save { file, stale, cluster, credentials, timeout } => {
            let (metas, trust) = crate::current_metas(&ClusterArgs { cluster, credentials, timeout }).await?;
            let saved = backups::save(&trust, &metas, &file, stale, timeout).await?;
            if !saved.encrypted.is_empty() {
                let nodes = saved.encrypted.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
                stderr::line(format_args!(
                    "warning: the backup is plain, and shows keys and metadata that are encrypted on {nodes}; only a meta node can encrypt it: give the meta nodes the section [encryption], save again, and delete this file"
                ));
            }
            if !saved.unasked.is_empty() {
                let unasked = saved.unasked.join(", ");
                stderr::line(format_args!(
                    "warning: the backup is plain, because no meta node that replied is encrypted; no reply from {unasked}"
                ));
            }
            show(&file, &saved.manifest, "saved", format)
        }
        SnapshotCommand::Status { file } => {
            let backup = Backup::open(&file).map_err(Failure::of)?;
            show(&file, backup.manifest(), "whole", format)
        }
        SnapshotCommand::Restore(args) => restore(&args, format),
    }
}

fn show(file: &Path, manifest: &Manifest, state: &str, format: Format) -> Result<ExitCode, Failure> {
    let bytes: u64 = manifest.groups.iter().map(|part| part.length).sum();
    line(match format {
        Format::Json => json!({ "file": file, "state": state, "bytes": bytes, "manifest": manifest }).to_string(),
        Format::Text => {
            let mut table = Table::new();
            let head = ["group", "term", "applied", "log time", "feed", "bytes", "sha256"];
            table.load_style(presets::UTF8_FULL_CONDENSED).set_header(head);
            for Part { group, term, applied, log_time_ms, feed_generation, feed, length, sha256, .. } in
                &manifest.groups
            {
                let time = humantime::format_duration(Duration::from_millis(*log_time_ms)).to_string();
                let feed = format!("{feed_generation}.{feed}");
                let sha256 = sha256.get(..16).unwrap_or(sha256).to_owned();
                let number = u64::to_string;
                table.add_row([group.to_string(), number(term), number(applied), time, feed, number(length), sha256]);
            }
            let key = manifest.master_key.as_ref();
            let encrypted = key.map_or_else(String::new, |key| format!(", encrypted under master key {key}"));
            format!(
                "{} is {state}: cluster {}, generation {}, {}, saved by build {}{encrypted}\n{table}",
                file.display(),
                manifest.cluster,
                manifest.generation,
                plural(manifest.shards, "shard"),
                manifest.build
            )
        }
    })?;
    Ok(ExitCode::SUCCESS)
}

fn restore(args: &Restore, format: Format) -> Result<ExitCode, Failure> {
    let plan = BootstrapPlan::read(&args.plan).map_err(Failure::of)?;
    let mut backup = Backup::open(&args.file).map_err(Failure::of)?;
    let masters = read_master_keys(&args.master_key)?;
    if let Some(masters) = &masters {
        backup.unlock(masters).map_err(Failure::of)?;
    }
    let masters = if args.plain_folder { None } else { masters.map(as_source) };
    let revocations = match &args.revocations {
        None => None,
        Some(file) => {
            let list = List::read(file, plan.cluster, plan.root).map_err(Failure::of)?;
            let list =
                list.ok_or_else(|| Failure::new(Code::NotFound, format!("there is no file {}", file.display())))?;
            Some(list.signed)
        }
    };
    let metas = plan.metas.into_iter().map(|meta| NewMeta {
        node: NodeId(meta.node),
        address: meta.address,
        certificate: meta.certificate,
    });
    let plan = RestorePlan {
        cluster: plan.cluster,
        root: plan.root,
        shards: args.shards.unwrap_or(plan.shards),
        metas: metas.collect(),
        generation: args.history.generation(),
        data_nodes: args.history.data_nodes(),
        revocations,
    };
    let restore = if args.shards.is_some() { recovery::restore_resharded } else { recovery::restore };
    owner::write_as_owner_of(&args.dir)?;
    let report = restore(&backup, &plan, &args.dir, NodeId(args.node), masters.as_ref())
        .map_err(|error| recovery_failure(error, &args.dir))?;
    print_report(&report, args.node, &args.dir, format)
}

/// Reads the master keys once, so that a command runs once and a wrong source fails before any change.
pub(crate) fn read_master_keys(args: &MasterKeyArgs) -> Result<Option<MasterKeys>, Failure> {
    args.source().map(|source| source.read()).transpose().map_err(|why| Failure::error(KeyError::Source(why)))
}

pub(crate) fn as_source(keys: MasterKeys) -> Arc<dyn MasterKeySource> {
    Arc::new(keys)
}

/// Prints the result of a restore or recovery.
pub(crate) fn print_report(
    report: &RecoveryReport,
    node: u64,
    dir: &Path,
    format: Format,
) -> Result<ExitCode, Failure> {
    let metas: Vec<String> = report.metas.iter().map(|(id, address)| format!("{} at {address}", id.0)).collect();
    line(match format {
        Format::Json => json!({
            "cluster": report.cluster.to_string(),
            "node": node,
            "dir": dir,
            "generation": report.generation.0,
            "shards": report.shards,
            "namespaces": report.namespaces,
            "certificates": report.certificates,
            "metas": report.metas.iter().map(|(id, address)| json!({ "node": id.0, "address": address })).collect::<Vec<_>>(),
            "kept": report.kept,
        })
        .to_string(),
        Format::Text => {
            let kept = report.kept.as_ref().map_or_else(String::new, |kept| format!("\nthe previous folder is kept at {}", kept.display()));
            format!(
                "{} is node {node} of cluster {} in generation {} or later: {}, {}, {}; meta nodes: {}{kept}",
                dir.display(),
                report.cluster,
                report.generation.0,
                plural(report.shards, "shard"),
                plural(report.namespaces, "namespace"),
                plural(report.certificates, "certificate"),
                metas.join(", ")
            )
        }
    })?;
    Ok(ExitCode::SUCCESS)
}

/// Maps an error in the folder `dir` to an exit code and a hint.
pub(crate) fn recovery_failure(error: RecoveryError, dir: &Path) -> Failure {
    let hint = match &error {
        RecoveryError::OtherCluster { .. } => {
            Some("use the cluster's bootstrap plan and change only its meta nodes; --shards sets the number of shards")
        }
        RecoveryError::Generation { .. } => Some("raft-admin status shows the generation that a running cluster is in"),
        _ => None,
    };
    let failure = match &error {
        RecoveryError::NotEmpty { .. } | RecoveryError::Retired { .. } | RecoveryError::PlannedRetired { .. } => {
            Failure::new(Code::Conflict, error)
        }
        RecoveryError::NotPlanned { .. } | RecoveryError::NoGroup { .. } => Failure::new(Code::NotFound, error),
        _ => Failure::of(error),
    };
    match hint {
        Some(hint) => failure.hint(hint),
        None => owner::explain_folder(failure, dir),
    }
}
