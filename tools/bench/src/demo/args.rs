//! The arguments of `quarry demo`.

use clap::Args;
use quarry_tools_common::{fabric_args::FabricArgs, size};
use std::path::PathBuf;

#[derive(Args, Debug)]
pub struct DemoArgs {
    /// Blocks per round.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub blocks: u32,
    /// Bytes per block.
    #[arg(long, value_name = "BYTES", default_value = "64KiB", value_parser = size::parse)]
    pub size: u64,
    /// Seed for the block contents.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Folder of the cluster. Defaults to a temporary folder that is removed afterwards.
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Restart the killed nodes and leave the cluster running.
    #[arg(long)]
    pub keep: bool,
    #[command(flatten)]
    pub fabric: FabricArgs,
}
