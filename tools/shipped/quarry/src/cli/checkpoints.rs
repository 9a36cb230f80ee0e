//! The arguments of the commands on checkpoints.

use super::Connect;
use clap::{Args, Subcommand};
use std::{ffi::OsString, time::Duration};

const PRUNE_HELP: &str = "\
These stay too: the N checkpoints that were saved last, the newest one in the origin, up to two newer ones that are being
uploaded, the newest one without a TTL, and the milestones. A folder without .metadata counts as a failed save if it has
only files that a save writes, a later step is complete, no put in it is open, and the grace has passed.";
const REWIND_HELP: &str = "\
Stop the trainer first. The step must be complete and the origin must answer, or nothing is deleted. Milestones are
deleted too.";
const PERSIST_HELP: &str = "\
A step that persist_every skipped becomes a milestone. Any other step is only uploaded, and a later prune may delete it.";

#[derive(Subcommand, Debug)]
pub(crate) enum CheckpointCommand {
    /// List the folders step-N, step_N, checkpoint-N and N of a run: whether each is complete, and where.
    Ls(CheckpointLsArgs),
    /// Delete the older checkpoints of a run, and the leftovers of failed saves, also from the origin.
    #[command(after_help = PRUNE_HELP)]
    Prune(PruneArgs),
    /// Delete all steps after one, also from the origin, so that the run resumes from it.
    #[command(after_help = REWIND_HELP)]
    Rewind(RemoveStepArgs),
    /// Delete one step of a run, also from the origin; refuses if several folders have that step.
    Rm(RemoveStepArgs),
    /// Upload one step of a run, and wait until the origin has it.
    #[command(after_help = PERSIST_HELP)]
    Persist(PersistStepArgs),
}

#[derive(Args, Debug)]
pub(crate) struct CheckpointLsArgs {
    /// The folder of the run.
    #[arg(value_name = "quarry://NAMESPACE/PREFIX")]
    pub(crate) run: OsString,
    /// Print only the URL of the newest complete checkpoint; exits with code 3 if there is none, or with 1 if some
    /// are broken.
    #[arg(long)]
    pub(crate) latest: bool,
    /// Do not ask the origin, so that its outage is no error. --latest still asks it if the cluster has no checkpoint.
    #[arg(long)]
    pub(crate) cluster_only: bool,
    #[command(flatten)]
    pub(crate) connect: Connect,
}

#[derive(Args, Debug)]
pub(crate) struct PruneArgs {
    /// The folder of the run.
    #[arg(value_name = "quarry://NAMESPACE/PREFIX")]
    pub(crate) run: OsString,
    /// Keep this many of the newest complete checkpoints.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) keep: u32,
    /// Keep the multiples of this step as milestones, or none if it is 0 [default: those that persist_every uploaded]
    #[arg(long, value_name = "STEPS")]
    pub(crate) keep_every: Option<u64>,
    /// How long a folder without .metadata counts as a save in progress after its last put [default: 1h]
    #[arg(long, value_name = "SPAN", value_parser = humantime::parse_duration)]
    pub(crate) grace: Option<Duration>,
    /// Print what would be deleted, and change nothing.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Also delete checkpoints that only the origin has.
    #[arg(long)]
    pub(crate) include_origin_only: bool,
    #[command(flatten)]
    pub(crate) connect: Connect,
}

#[derive(Args, Debug)]
pub(crate) struct StepArgs {
    /// The folder of the run.
    #[arg(value_name = "quarry://NAMESPACE/PREFIX")]
    pub(crate) run: OsString,
    /// The number of the step.
    #[arg(value_name = "STEP")]
    pub(crate) number: u64,
    #[command(flatten)]
    pub(crate) connect: Connect,
}

#[derive(Args, Debug)]
pub(crate) struct RemoveStepArgs {
    /// Print what would be deleted, and change nothing.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Also delete checkpoints that only the origin has.
    #[arg(long)]
    pub(crate) include_origin_only: bool,
    #[command(flatten)]
    pub(crate) step: StepArgs,
}

#[derive(Args, Debug)]
pub(crate) struct PersistStepArgs {
    /// How long to wait for the upload, which continues afterwards.
    #[arg(long, value_name = "SPAN", default_value = "1h", value_parser = humantime::parse_duration)]
    pub(crate) wait: Duration,
    #[command(flatten)]
    pub(crate) step: StepArgs,
}
