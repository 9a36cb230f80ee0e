//! The arguments of `quarry up`, which runs a cluster on this host.

use clap::Args;
use quarry_tools_common::size;
use std::path::PathBuf;

#[derive(Args, Debug)]
pub(crate) struct UpArgs {
    /// Folder of the cluster; created if missing, reopened with its durable values if it holds a cluster.
    #[arg(long, value_name = "DIR", default_value = "quarry-data")]
    pub(crate) dir: PathBuf,
    /// Meta nodes of a new cluster [default: 3]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=9))]
    pub(crate) metas: Option<u32>,
    /// Data nodes of a new cluster [default: 2]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub(crate) data_nodes: Option<u32>,
    /// Shards of a new cluster; only a restore changes them [default: 1, more with 64 or more processor cores]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=i64::from(quarry_meta::SHARDS_MAX)))]
    pub(crate) shards: Option<u32>,
    /// Memory that each data node lends; in an existing cluster it can only grow [default: 256MiB]
    #[arg(long, value_name = "BYTES", value_parser = region)]
    pub(crate) region: Option<u64>,
    /// Keep this much of each data node's cache on disk, also through restarts; 0 turns that off again.
    #[arg(long, value_name = "BYTES", value_parser = disk)]
    pub(crate) disk: Option<u64>,
    /// Prefault the memory of a new cluster at startup, as deployed nodes do; otherwise first writes are slower.
    #[arg(long)]
    pub(crate) populate: bool,
    /// Take durable values and objects even if DIR is in memory, where a reboot loses them.
    #[arg(long)]
    pub(crate) allow_volatile: bool,
    /// Create the cluster without TLS: every user of this host has full access.
    #[arg(long)]
    pub(crate) plaintext: bool,
    /// Encrypt the nodes' files from now on, also those of an existing cluster, with the key in DIR/master.key.
    #[arg(long)]
    pub(crate) encrypt: bool,
    /// Also serve S3 on loopback and on a Unix socket in the folder, and print an access key.
    #[arg(long)]
    pub(crate) gateway: bool,
    /// Port of the gateway [default: a free one]
    #[arg(long, value_name = "PORT", requires = "gateway")]
    pub(crate) gateway_port: Option<u16>,
    /// Write the path of the cluster file to FILE once the cluster is ready; removed on exit.
    #[arg(long, value_name = "FILE")]
    pub(crate) ready_file: Option<PathBuf>,
    /// Also stop at the end of standard input, for example when the process that holds the pipe is killed.
    #[arg(long)]
    pub(crate) stop_on_eof: bool,
    #[command(flatten)]
    pub(crate) fabric: quarry_tools_common::fabric_args::FabricArgs,
}

/// Parses and validates the size of a disk tier.
fn disk(text: &str) -> Result<u64, String> {
    let bytes = size::parse(text)?;
    if bytes == 0 || (64 << 20..=1 << 50).contains(&bytes) {
        Ok(bytes)
    } else {
        Err(format!("expected 0, or 64MiB to 1024TiB, found {bytes}"))
    }
}

/// Parses and validates a region size.
fn region(text: &str) -> Result<u64, String> {
    let bytes = size::parse(text)?;
    match quarry_daemon::config::check_region_bytes(bytes) {
        None => Ok(bytes),
        Some(expected) => Err(format!("expected {expected}, found {bytes}")),
    }
}
