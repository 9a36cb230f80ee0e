//! The arguments of `quarry keys`.

use clap::{Args, Subcommand};
use quarry_keys::credentials::{client_role, node_role};
use quarry_wire::certificate::Role;
use std::path::PathBuf;

#[derive(Subcommand, Debug)]
pub(crate) enum KeysCommand {
    /// Revoke TLS credentials or signing certificates by adding them to the revocation list. Publish the list with
    /// raft-admin revocation apply.
    Revoke(RevokeArgs),
    /// Create the root key of a new cluster; prints the cluster's id and the public key. Keep the file offline.
    Root {
        /// The file to create.
        #[arg(long, value_name = "FILE", default_value = "root.key")]
        out: PathBuf,
    },
    /// Create a master key for encryption at rest. Keep a copy: without it, the data is lost.
    Master {
        /// The file to create.
        #[arg(long, value_name = "FILE", default_value = "master.key")]
        out: PathBuf,
        /// Put a new key in front of those in the existing file. Load it with raft-admin encryption rotate-master-key.
        #[arg(long)]
        new_key: bool,
    },
    /// Create a node's credentials (tls.pem), and its signing key (node.key) if that is missing or --new-key is given.
    Node {
        /// The root key.
        #[arg(long, value_name = "FILE")]
        root: PathBuf,
        /// meta or datanode.
        #[arg(long, value_parser = node_role)]
        role: Role,
        /// The node number; never reuse it for another node.
        #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
        id: u64,
        /// Host name or IP address of the node, for third-party TLS clients; may be repeated.
        #[arg(long = "address", value_name = "HOST")]
        addresses: Vec<String>,
        /// The node's folder; created if missing.
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
        /// Replace the signing key in node.key. Load it into a running data node with raft-admin node rotate-key.
        #[arg(long)]
        new_key: bool,
        #[command(flatten)]
        lasting: ValidityArgs,
    },
    /// Create a client's credentials.
    Client {
        /// The root key.
        #[arg(long, value_name = "FILE")]
        root: PathBuf,
        /// writer (reads too), reader or admin; may be repeated.
        #[arg(long = "role", required = true, value_parser = client_role)]
        roles: Vec<Role>,
        /// The client's name in logs and errors. Writers with the same name may end each other's grants.
        #[arg(long)]
        name: String,
        /// Limit a writer or reader to the namespace with this name; may be repeated. With NAME:reader, a writer may
        /// only read it. Default: all namespaces.
        #[arg(long = "namespace", value_name = "NAME[:ROLE]")]
        namespaces: Vec<String>,
        /// The file to create, or the credentials to replace.
        #[arg(long, value_name = "FILE")]
        out: PathBuf,
        #[command(flatten)]
        lasting: ValidityArgs,
    },
}

#[derive(Args, Debug)]
pub(crate) struct RevokeArgs {
    /// The root's key file.
    #[arg(long, value_name = "FILE")]
    pub(crate) root: PathBuf,
    /// The revocation list; created if missing. Keep it: the next list must include all serials of this one.
    #[arg(long, value_name = "FILE")]
    pub(crate) list: PathBuf,
    /// Give the list a number above NUMBER, the number of the cluster's list. Use this if the file is lost or outdated.
    #[arg(long, value_name = "NUMBER")]
    pub(crate) after: Option<u32>,
    /// Revoke the TLS credentials in this file; may be repeated.
    #[arg(long, value_name = "FILE")]
    pub(crate) credentials: Vec<PathBuf>,
    /// Revoke all credentials of the client with this name, also future ones; may be repeated. Also takes the
    /// quarry://.. identity that quarry keys client printed.
    #[arg(long = "name", value_name = "NAME")]
    pub(crate) names: Vec<String>,
    /// Revoke all TLS credentials of this node, also future ones; may be repeated. For a node that was removed.
    #[arg(long = "node", value_name = "NODE", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) nodes: Vec<u64>,
    /// Serials of signing certificates, as raft-admin certificate list shows them, or of TLS credentials, as quarry keys
    /// printed them.
    #[arg(value_name = "SERIAL", required_unless_present_any = ["after", "credentials", "names", "nodes"], value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) serials: Vec<u64>,
}

/// The validity period of credentials.
#[derive(Args, Debug)]
pub(crate) struct ValidityArgs {
    /// Days until the credentials expire.
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=36_500))]
    pub(crate) days: u32,
}
