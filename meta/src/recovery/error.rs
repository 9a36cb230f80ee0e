//! Errors of restore, recovery and log inspection.

use crate::{error::MetaError, recovery::backup::BackupError};
use quarry_raft::{LogIndex, RaftError};
use quarry_wire::ids::{Generation, NodeId};
use std::{io, path::PathBuf};

/// Why a restore, a recovery or a log dump failed.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// The backup cannot be used.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// The data folder or its node file is unusable.
    #[error(transparent)]
    Folder(#[from] MetaError),
    /// The Raft storage failed.
    #[error(transparent)]
    Raft(#[from] RaftError),
    /// The revocation list cannot follow the one in the backup.
    #[error(transparent)]
    Revocations(#[from] crate::ListConflict),
    /// The destination folder is not empty.
    #[error("{} is not empty: name a new folder, or empty it", dir.display())]
    NotEmpty {
        /// The folder.
        dir: PathBuf,
    },
    /// The backup or the folder belongs to a different cluster than the plan.
    #[error("{what} of the cluster: expected {expected} as planned, found {found}")]
    OtherCluster {
        /// The property that differs.
        what: &'static str,
        /// The value in the plan.
        expected: String,
        /// The actual value.
        found: String,
    },
    /// The folder belongs to a different node.
    #[error("{} is the folder of {found}, not of {expected}", dir.display())]
    OtherNode {
        /// The folder.
        dir: PathBuf,
        /// The requested node.
        expected: NodeId,
        /// The folder's owner.
        found: NodeId,
    },
    /// The plan names a node or an address twice.
    #[error("the plan names {found} twice: each meta node has a number and an address of its own")]
    PlannedTwice {
        /// The node or the address.
        found: String,
    },
    /// The node is not in the plan.
    #[error("the plan has no {node}, it has {}", planned.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "))]
    NotPlanned {
        /// The requested node.
        node: NodeId,
        /// The nodes of the plan.
        planned: Vec<NodeId>,
    },
    /// The plan names a node that the backup records as retired.
    #[error(
        "the plan names {node}, whose number cannot be reused: it was removed or forgotten before; give it another number"
    )]
    PlannedRetired {
        /// The node.
        node: NodeId,
    },
    /// The node's removal had begun.
    #[error(
        "{node} was removed from the cluster and its number cannot be reused: use another node, or restore a backup"
    )]
    Retired {
        /// The node.
        node: NodeId,
    },
    /// The folder contains no bootstrapped cluster.
    #[error("this node has no cluster state: it was not bootstrapped, or lost its log; restore a backup")]
    NoCluster,
    /// A group is missing.
    #[error("this node has no data of group {group}: use another node, or restore a backup")]
    NoGroup {
        /// The group.
        group: u32,
    },
    /// The requested generation is not above the current one.
    #[error("the next generation must be above {current}, found {found}")]
    Generation {
        /// The highest generation found.
        current: Generation,
        /// The requested generation.
        found: Generation,
    },
    /// A group's state cannot be read or advanced to the new generation.
    #[error("group {group} cannot be recovered: {why}")]
    State {
        /// The group.
        group: u32,
        /// The cause.
        why: String,
    },
    /// The log has a gap.
    #[error("entries {first} to {last} of group {group} are missing: the log is truncated or damaged")]
    Missing {
        /// The group.
        group: u32,
        /// The first missing entry.
        first: LogIndex,
        /// The last missing entry.
        last: LogIndex,
    },
    /// An I/O operation failed.
    #[error("{operation}: {source}")]
    Disk {
        /// The operation that failed.
        operation: String,
        /// The cause.
        source: io::Error,
    },
}
