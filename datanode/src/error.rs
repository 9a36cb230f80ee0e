//! Startup and readiness errors.

use crate::journal::JournalError;
use quarry_fabric::FabricError;
use quarry_wire::{
    ids::{ClusterUuid, NodeId},
    keyring::TrustError,
};
use std::{io, net::SocketAddr, path::PathBuf};

/// Why a data node cannot start, or is not ready.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DataNodeError {
    /// A setting is invalid.
    #[error("the setting {field} must be {expected}, found {found}")]
    Config {
        /// The setting's name.
        field: &'static str,
        /// The valid values.
        expected: String,
        /// The configured value.
        found: String,
    },
    /// The node's certificate does not verify against the cluster's root key.
    #[error("the node's certificate is not usable: {0}; have the cluster's root key sign one for this node")]
    Certificate(#[from] TrustError),
    /// Allocating memory or opening an endpoint failed.
    #[error(transparent)]
    Fabric(#[from] FabricError),
    /// Binding the listen address failed.
    #[error("cannot listen on {address}: {source}; set node.listen to an address of this host with a free port")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The underlying error.
        source: io::Error,
    },
    /// The data folder cannot be read or written.
    #[error("{operation} {path}: {source}")]
    Disk {
        /// The operation that failed.
        operation: &'static str,
        /// The affected file or folder.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// Another process has locked the data folder.
    #[error("{path} is in use by another process: stop it, or give this node a folder of its own")]
    Locked {
        /// The lock file.
        path: PathBuf,
    },
    /// The data folder belongs to another node.
    #[error(
        "{path} belongs to {found_node} of cluster {found_cluster}, this is {node} of cluster {cluster}: use this node's own folder"
    )]
    Foreign {
        /// The owner record.
        path: PathBuf,
        /// The configured node.
        node: NodeId,
        /// The configured cluster.
        cluster: ClusterUuid,
        /// The recorded node.
        found_node: NodeId,
        /// The recorded cluster.
        found_cluster: ClusterUuid,
    },
    /// The folder does not belong to a data node.
    #[error("{path} says that this is {found}, not a data node's folder: use this node's own folder")]
    NotADataFolder {
        /// The owner record.
        path: PathBuf,
        /// A description of the folder.
        found: String,
    },
    /// The folder's owner record is corrupt.
    #[error(
        "{path} is damaged: expected {expected}, found {found}; restore it, or remove only this file if the folder is this node's"
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The expected content.
        expected: String,
        /// The actual content.
        found: String,
    },
    /// The journal's settings are invalid, or its files cannot be used.
    #[error("cannot open the journal in {path}: {source}")]
    Journal {
        /// The journal's folder.
        path: PathBuf,
        /// The underlying error.
        source: JournalError,
    },
    /// The folder is or should be encrypted, but a key is missing or unusable. The folder is unchanged.
    #[error("cannot open {path}: {problem}")]
    Encryption {
        /// The folder, or the file that needs the key.
        path: PathBuf,
        /// Which key is missing, and what to do.
        problem: String,
    },
    /// Not all regions were registered in time.
    #[error("not ready in time: {ready} of {regions} regions are registered with the directory ({last})")]
    NotReady {
        /// The number of registered regions.
        ready: usize,
        /// The total number of regions.
        regions: usize,
        /// The last registration result.
        last: String,
    },
}
