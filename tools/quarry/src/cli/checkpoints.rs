//! The arguments of the commands on checkpoints.

use super::Connect;
use clap::{Args, Subcommand};
use std::{ffi::OsString, time::Duration};

const PRUNE_HELP: &str = "\
The newest checkpoint in the origin stays too, and so do up to two newer ones that are being uploaded. A folder without
.metadata counts as a failed save once a later step is complete, no put in it is open, and the grace has passed.";

#[derive(Subcommand, Debug)]
pub(crate) enum CheckpointCommand {
    /// List the folders step-N, step_N, checkpoint-N and N of a run: whether each is complete, and where.
    Ls(CheckpointLsArgs),
    /// Delete the older checkpoints of a run, and the leftovers of failed saves, also from the origin.
    #[command(after_help = PRUNE_HELP)]
    Prune(PruneArgs),
}

#[derive(Args, Debug)]
pub(crate) struct CheckpointLsArgs {
    /// The folder of the run.
    #[arg(value_name = "quarry://NAMESPACE/PREFIX")]
    pub(crate) run: OsString,
    /// Print only the URL of the newest complete checkpoint; exits with code 3 if there is none.
    #[arg(long)]
    pub(crate) latest: bool,
    /// Do not ask the origin, so that its outage is no error.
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
