//! Fatal errors of a meta node. Refusals of calls are in `quarry_proto::refusal`.

use quarry_encryption::{KeyError, MasterKeyId};
use quarry_raft::RaftError;
use quarry_wire::keyring::TrustError;
use std::{io, path::PathBuf};

/// Why a meta node cannot start or continue.
#[derive(Debug, thiserror::Error)]
pub enum MetaError {
    /// The configuration is invalid.
    #[error("meta settings: {why}")]
    Settings {
        /// The invalid setting and its valid range.
        why: String,
    },
    /// The root key or the node's certificate failed verification.
    #[error("this node's certificate is not valid for the cluster: {source}")]
    Trust {
        /// The cause.
        source: TrustError,
    },
    /// The data folder belongs to another node or cluster.
    #[error("{} belongs to {found}, this is {expected}: give each node a folder of its own", dir.display())]
    WrongFolder {
        /// The folder.
        dir: PathBuf,
        /// This node and cluster.
        expected: String,
        /// The node and cluster that the folder names.
        found: String,
    },
    /// A file is corrupt or has an unknown format.
    #[error("{} cannot be read: expected {expected}, found {found}", file.display())]
    WrongFile {
        /// The file.
        file: PathBuf,
        /// The expected content.
        expected: String,
        /// The actual content.
        found: String,
    },
    /// An I/O operation failed.
    #[error("{operation}: {source}")]
    Disk {
        /// The operation that failed.
        operation: String,
        /// The cause.
        source: io::Error,
    },
    /// A restore or a recovery of this folder was interrupted.
    #[error(
        "{} was left by an interrupted recovery or restore: run the recovery again (or, if {} still exists, remove the leftover to keep the old state), or restore into an empty folder",
        dir.join("raft.next").display(), dir.join("raft").display()
    )]
    InterruptedRecovery {
        /// The folder of the node.
        dir: PathBuf,
    },
    /// The Raft folder and its directory replica have different generations.
    #[error("{} has generation {folder}, but its directory replica has generation {directory}: restore the node, or add it as a new node with an empty folder", dir.display())]
    Generations {
        /// The folder of the node.
        dir: PathBuf,
        /// The generation of the Raft folder.
        folder: u32,
        /// The generation of the directory replica.
        directory: u32,
    },
    /// The data folder is encrypted, and no source of master keys was given.
    #[error(
        "{} is encrypted and needs master key {needed}: name its file or command in the setting [encryption], or for raft-admin with --master-key-file or --master-key-command",
        dir.display()
    )]
    NoMasterKey {
        /// The folder.
        dir: PathBuf,
        /// The master key that wraps its data keys.
        needed: MasterKeyId,
    },
    /// The data folder is encrypted, and lacks the file of its data keys.
    #[error(
        "{} is missing, and the folder is encrypted with its data keys: put it back, or replace this node (raft-admin member replace)",
        file.display()
    )]
    NoDataKeys {
        /// The file.
        file: PathBuf,
    },
    /// A key is missing or unusable. The folder is unchanged.
    #[error(transparent)]
    Keys(#[from] KeyError),
    /// Binding the listen address failed.
    #[error("cannot listen on {address}: {source}; set node.listen to an address of this host with a free port")]
    Listen {
        /// The address.
        address: String,
        /// The cause.
        source: io::Error,
    },
    /// Raft failed to start.
    #[error(transparent)]
    Raft(#[from] RaftError),
}
