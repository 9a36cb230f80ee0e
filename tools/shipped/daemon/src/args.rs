//! The flags of the daemons.

use clap::{Args, ValueEnum};
use std::path::PathBuf;

/// The format of log lines.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

#[derive(Args, Debug)]
pub struct DaemonArgs {
    /// Configuration file.
    #[arg(long, short, value_name = "FILE")]
    pub config: PathBuf,
    /// Check the configuration and the key file, warn of what this host cannot do, then exit.
    #[arg(long)]
    pub check_config: bool,
    /// Address to listen on: node.listen.
    #[arg(long, value_name = "HOST:PORT")]
    pub listen: Option<String>,
    /// Address that others connect to: node.advertise.
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise: Option<String>,
    /// HTTP address for metrics, health and status: admin.listen.
    #[arg(long, value_name = "HOST:PORT")]
    pub admin_listen: Option<String>,
    /// Folder for persistent data: node.data_dir.
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Cluster file: node.cluster.
    #[arg(long, value_name = "FILE")]
    pub cluster: Option<PathBuf>,
    /// Key file: node.key.
    #[arg(long, value_name = "FILE")]
    pub key: Option<PathBuf>,
    /// Credentials for connections: tls.credentials.
    #[arg(long, value_name = "FILE")]
    pub credentials: Option<PathBuf>,
    /// Override any setting; may be repeated.
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE")]
    pub settings: Vec<String>,
}
