//! Error types.
//!
//! Invariant *Most errors are indeterminate*: only a refusal before the append proves that a command was not applied.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;

use crate::ids::{GroupId, RaftNodeId};

/// A leader and its `host:port`, as far as a node knows.
pub type LeaderHint = Option<(RaftNodeId, String)>;

/// An error from operating a host or a group, or from changing its membership.
#[derive(Debug, thiserror::Error)]
pub enum RaftError {
    /// The disk, or the database on it, failed.
    #[error("{operation}: {source}")]
    Storage {
        /// The operation that failed.
        operation: String,
        /// The cause.
        source: io::Error,
    },
    /// Another process uses the folder.
    #[error("{} is in use by another process: stop it first", dir.display())]
    Locked {
        /// The folder.
        dir: PathBuf,
    },
    /// The folder belongs to another node.
    #[error("{} belongs to node {found}, this is node {expected}: give each node a folder of its own", dir.display())]
    WrongNode {
        /// The folder.
        dir: PathBuf,
        /// This node.
        expected: RaftNodeId,
        /// The node that the folder names.
        found: RaftNodeId,
    },
    /// The folder was written by another version of the storage format.
    #[error("{} has storage format {found:?}, this program reads {expected:?}", dir.display())]
    WrongVersion {
        /// The folder.
        dir: PathBuf,
        /// The format that this program reads and writes.
        expected: String,
        /// The format that was found.
        found: String,
    },
    /// The folder is encrypted, and the configuration has no keys.
    #[error("{} is encrypted, but no master key was given", dir.display())]
    Encrypted {
        /// The folder.
        dir: PathBuf,
    },
    /// A key is missing or unusable. This is not damage.
    #[error(transparent)]
    Keys(#[from] quarry_encryption::KeyError),
    /// The settings are invalid.
    #[error("raft settings: {why}")]
    Settings {
        /// The invalid setting and its valid values.
        why: String,
    },
    /// The group is already running in this process.
    #[error("group {group} is already started")]
    AlreadyStarted {
        /// The group.
        group: GroupId,
    },
    /// The group is already initialized.
    #[error("group {group} is already initialized")]
    AlreadyInitialized {
        /// The group.
        group: GroupId,
    },
    /// The member list does not include this node.
    #[error("node {node} is not among the members {members:?}")]
    NotAMember {
        /// The node that is missing.
        node: RaftNodeId,
        /// The members as given.
        members: BTreeSet<RaftNodeId>,
    },
    /// Only a leader can do this.
    #[error("this node does not lead; leader: {leader:?}")]
    NotLeader {
        /// The last known leader.
        leader: LeaderHint,
    },
    /// A membership change was refused.
    #[error("membership change refused: {why}")]
    Membership {
        /// The reason.
        why: String,
    },
    /// The operation timed out. It may still complete.
    #[error("{operation}: deadline exceeded")]
    DeadlinePassed {
        /// The operation that timed out.
        operation: String,
    },
    /// The group has failed on this node. The process must be restarted after the cause is fixed.
    #[error("the group has failed on this node: {why}")]
    Failed {
        /// The cause.
        why: String,
    },
    /// The host is shutting down.
    #[error("shutting down")]
    ShuttingDown,
}

/// Why a proposal has no outcome.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Not appended: this node is not the leader, or cannot reach a quorum. Retry at the leader.
    #[error("this node does not lead; leader: {leader:?}")]
    NotLeader {
        /// The last known leader.
        leader: LeaderHint,
    },
    /// The command may have been applied, or may be later, or never.
    #[error("outcome unknown: {why}")]
    Indeterminate {
        /// The cause.
        why: String,
    },
    /// Not appended: the command is too large.
    #[error("a command of {bytes} bytes is over the limit of {limit}: split it")]
    TooLarge {
        /// Its length.
        bytes: usize,
        /// The limit, [`crate::MAX_COMMAND_BYTES`].
        limit: usize,
    },
    /// Not appended: the host is shutting down, or its disk has failed (see the group's status).
    #[error("shutting down")]
    ShuttingDown,
}

/// Why a read-index request failed. Reads have no side effects, so a retry is always safe.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// This node does not lead.
    #[error("this node does not lead; leader: {leader:?}")]
    NotLeader {
        /// The last known leader.
        leader: LeaderHint,
    },
    /// The leader could not reach a majority.
    #[error("no majority: {why}")]
    NoQuorum {
        /// A description of which nodes replied.
        why: String,
    },
    /// The caller's deadline passed first.
    #[error("the deadline passed before leadership was confirmed and the log applied")]
    DeadlinePassed,
    /// The host is shutting down, or the group has failed on this node (see the group's status).
    #[error("shutting down")]
    ShuttingDown,
}

/// Adds the failed operation to an I/O error.
pub(crate) trait IoContext<T> {
    fn context(self, what: impl FnOnce() -> String) -> Result<T, RaftError>;
}

impl<T, E: Into<io::Error>> IoContext<T> for Result<T, E> {
    fn context(self, what: impl FnOnce() -> String) -> Result<T, RaftError> {
        self.map_err(|error| RaftError::Storage { operation: what(), source: explain(error.into()) })
    }
}

/// Adds a hint to out-of-space errors.
fn explain(error: io::Error) -> io::Error {
    let full = match error.kind() {
        io::ErrorKind::StorageFull => "the disk is full",
        io::ErrorKind::QuotaExceeded => "the disk quota is used up",
        _ => return error,
    };
    io::Error::new(error.kind(), format!("{full}: free some space, then try again"))
}
