//! The arguments of `quarry cluster`.

use super::ValidityArgs;
use clap::{Args, Subcommand};
use quarry_meta::SHARDS_MAX;
use std::path::PathBuf;

/// The keys of all data nodes must fit into one Secret, which holds 1 MiB.
const DATA_PODS_MAX: i64 = 500;

#[derive(Subcommand, Debug)]
pub(crate) enum ClusterCommand {
    /// Turn a list of hosts into a folder per node, with its keys and configuration, or make the Secrets for Kubernetes.
    /// Existing keys stay as they are.
    Files(FilesArgs),
    /// Install a node's folder on this host, and start the node under systemd. Run it as root.
    Install(InstallArgs),
    /// Make the keys of a new cluster, without configurations. This is what deploy/cluster-files runs.
    #[command(hide = true)]
    Keys(ClusterKeysArgs),
}

#[derive(Args, Debug)]
pub(crate) struct FilesArgs {
    /// The list of hosts: a TOML file with a table of nodes, such as meta-1 = "192.0.2.1".
    #[arg(value_name = "LIST", required_unless_present = "PodArgs", conflicts_with = "kubernetes")]
    pub(crate) list: Option<PathBuf>,
    /// The folder of the cluster's files; by default, cluster beside the list, or else in the working directory.
    #[arg(long, value_name = "DIR")]
    pub(crate) out: Option<PathBuf>,
    /// The root key, if it is not root.key in that folder.
    #[arg(long, value_name = "FILE")]
    pub(crate) root: Option<PathBuf>,
    /// Replace the credentials of all listed nodes, admin.pem and client.pem. Signing keys stay.
    #[arg(long)]
    pub(crate) renew: bool,
    /// Replace the configurations, the cluster file and the plan where the list has changed.
    #[arg(long)]
    pub(crate) update: bool,
    /// Show what would change, and change nothing.
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) lasting: ValidityArgs,
    #[command(flatten)]
    pub(crate) pods: PodArgs,
}

#[derive(Args, Debug)]
pub(crate) struct PodArgs {
    /// Make Secrets for pods, without a list. Name the Kubernetes namespace only the first time: the folder remembers
    /// it, and the options below.
    #[arg(long, value_name = "NAMESPACE")]
    pub(crate) kubernetes: Option<Option<String>>,
    /// The number of meta node pods; 3 in a new cluster.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=9))]
    pub(crate) meta_nodes: Option<u16>,
    /// The number of data node pods; 3 in a new cluster. An added pod always gets a new node number.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=DATA_PODS_MAX))]
    pub(crate) data_nodes: Option<u16>,
    /// The permanent number of shards of a cluster in Kubernetes; 1 in a new cluster.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=i64::from(SHARDS_MAX)))]
    pub(crate) shards: Option<u32>,
    /// Add a Kubernetes namespace whose pods may read and write; may be repeated. A list limits them to these
    /// namespaces of Quarry, as in engines=kv,models:reader, which may only read models.
    #[arg(long = "client-namespace", value_name = "NAMESPACE[=LIST]")]
    pub(crate) client_namespaces: Vec<String>,
    /// Give a pod that has lost its volume a new node number and new keys; may be repeated.
    #[arg(long, value_name = "POD")]
    pub(crate) replace: Vec<String>,
}

impl PodArgs {
    /// The first given option that needs `--kubernetes`.
    pub(crate) fn first_option(&self) -> Option<&'static str> {
        let options = [
            ("--meta-nodes", self.meta_nodes.is_some()),
            ("--data-nodes", self.data_nodes.is_some()),
            ("--shards", self.shards.is_some()),
            ("--client-namespace", !self.client_namespaces.is_empty()),
            ("--replace", !self.replace.is_empty()),
        ];
        options.into_iter().find(|(_, is_given)| *is_given).map(|(name, _)| name)
    }
}

#[derive(Args, Debug)]
pub(crate) struct InstallArgs {
    /// The node's folder, as quarry cluster files has made it.
    #[arg(value_name = "DIR")]
    pub(crate) folder: PathBuf,
    /// Replace an installed configuration or cluster file that differs. The node reads them at its next start.
    #[arg(long)]
    pub(crate) update: bool,
    /// Do not enable or start the node, for example because a restore or a master key must come first.
    #[arg(long)]
    pub(crate) no_start: bool,
    /// Show what would change, and change nothing.
    #[arg(long)]
    pub(crate) dry_run: bool,
}

#[derive(Args, Debug)]
pub(crate) struct ClusterKeysArgs {
    pub(crate) out: PathBuf,
    #[arg(value_name = "META=HOST:PORT", required = true)]
    pub(crate) metas: Vec<String>,
    #[arg(value_name = "DATA", last = true)]
    pub(crate) data_nodes: Vec<String>,
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=i64::from(SHARDS_MAX)))]
    pub(crate) shards: u32,
    #[command(flatten)]
    pub(crate) lasting: ValidityArgs,
}
