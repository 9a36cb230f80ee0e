//! Errors of restore, recovery and log inspection.

use crate::{backup::BackupError, error::MetaError};
use quarry_raft::{LogIndex, RaftError};
use quarry_wire::ids::{Generation, NodeId};
use std::{io, path::PathBuf};

/// Why a cluster cannot begin again.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// The backup cannot be used.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// The folder, or the file that says whose it is.
    #[error(transparent)]
    Folder(#[from] MetaError),
    /// The log.
    #[error(transparent)]
    Raft(#[from] RaftError),
    /// The revocation list cannot follow the one in the backup.
    #[error(transparent)]
    Revocations(#[from] crate::ListConflict),
    /// There is something in the folder.
    #[error("{} is not empty: name a new folder, or empty it", dir.display())]
    NotEmpty {
        /// The folder.
        dir: PathBuf,
    },
    /// The backup or the folder is of another cluster than the plan.
    #[error("{what} of the cluster: expected {expected} as planned, found {found}")]
    OtherCluster {
        /// What differs.
        what: &'static str,
        /// What the plan says.
        expected: String,
        /// What was found.
        found: String,
    },
    /// The folder is another node's than the one that was named.
    #[error("{} is the folder of {found}, {expected} was named", dir.display())]
    OtherNode {
        /// The folder.
        dir: PathBuf,
        /// The node that was named.
        expected: NodeId,
        /// The node whose folder it is.
        found: NodeId,
    },
    /// The plan names a node or an address twice.
    #[error("the plan names {found} twice: each meta node has a number and an address of its own")]
    PlannedTwice {
        /// The node or the address.
        found: String,
    },
    /// The node is none of those of the plan.
    #[error("the plan has no {node}, it has {}", planned.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "))]
    NotPlanned {
        /// The node that was named.
        node: NodeId,
        /// The nodes of the plan.
        planned: Vec<NodeId>,
    },
    /// The plan names a number that was used up when the backup was saved.
    #[error(
        "the plan names {node}, whose number is used up: it was removed or forgotten before; give it another number"
    )]
    UsedUp {
        /// The node.
        node: NodeId,
    },
    /// The node's removal had begun.
    #[error("{node} was removed from the cluster, its number is used up: take another node, or restore a backup")]
    Retired {
        /// The node.
        node: NodeId,
    },
    /// There is no cluster to go on with.
    #[error("this node never heard of its cluster: it was not bootstrapped, or lost its log; restore a backup")]
    NoCluster,
    /// The folder holds nothing of a group.
    #[error("this node holds nothing of group {group}: take another node, or restore a backup")]
    NoGroup {
        /// The group.
        group: u32,
    },
    /// The generation would not be a new one.
    #[error("the next generation must be above {current}, found {found}")]
    Generation {
        /// The highest that is known here.
        current: Generation,
        /// The one asked for.
        found: Generation,
    },
    /// A state cannot be read, or cannot go on.
    #[error("group {group} cannot go on: {why}")]
    State {
        /// The group.
        group: u32,
        /// Why.
        why: String,
    },
    /// The log has a hole.
    #[error("entries {first} to {last} of group {group} should be in the log and are not: it was cut, or is damaged")]
    Missing {
        /// The group.
        group: u32,
        /// The first entry that is missing.
        first: LogIndex,
        /// The last one.
        last: LogIndex,
    },
    /// The disk failed.
    #[error("{doing}: {source}")]
    Disk {
        /// What was being done.
        doing: String,
        /// The cause.
        source: io::Error,
    },
}
