//! Errors of a local cluster.

use quarry_admin::{CallError, PlanError};
use quarry_build_id::BUILD_ID;
use quarry_client::ClusterError;
use quarry_keys::identity::IdentityError;
use quarry_tools_common::{
    exit::{Code, Failure},
    member::Member,
};
use quarry_trust::CredentialsError;
use std::{io, path::PathBuf, process::ExitStatus};

/// The error of an operation on a local cluster.
#[derive(Debug, thiserror::Error)]
pub enum LocalError {
    /// The folder holds unrelated files.
    #[error("{} is not empty and holds no cluster made by this command: name another folder", dir.display())]
    NotEmpty {
        /// The folder's path.
        dir: PathBuf,
    },
    /// The folder cannot be read or written.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file's path.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// `local.toml` is invalid.
    #[error("{}: {why}", path.display())]
    Layout {
        /// The file's path.
        path: PathBuf,
        /// The reason.
        why: String,
    },
    /// Ports cannot be reserved.
    #[error("no ports for the cluster: {0}")]
    Ports(io::Error),
    /// A key cannot be created or read.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The credentials cannot be loaded.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The bootstrap plan cannot be read or written.
    #[error(transparent)]
    Plan(#[from] PlanError),
    /// The cluster file cannot be loaded.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// The binary is missing or does not run.
    #[error("the binary {} cannot be run: {why}; build it: cargo build -p quarry", path.display())]
    Binary {
        /// The binary's path.
        path: PathBuf,
        /// The reason.
        why: String,
    },
    /// The binary has another build id.
    #[error("{} is of build {found}, this is build {BUILD_ID}: build it again: cargo build -p quarry", path.display())]
    StaleBinary {
        /// The binary's path.
        path: PathBuf,
        /// Its build id.
        found: String,
    },
    /// A process cannot be started or signalled.
    #[error("{member}: {source}")]
    Process {
        /// The member.
        member: Member,
        /// The I/O error.
        source: io::Error,
    },
    /// The operation needs a running member.
    #[error("{member} is not running: restart it first")]
    NotRunning {
        /// The member.
        member: Member,
    },
    /// A process exited unexpectedly.
    #[error("{member} ended ({status}); its log ends with:\n{log}")]
    Ended {
        /// The member.
        member: Member,
        /// The exit status.
        status: ExitStatus,
        /// The last lines of its log.
        log: String,
    },
    /// A wait timed out.
    #[error("gave up waiting: {missing}")]
    Deadline {
        /// The unmet condition.
        missing: String,
    },
    /// Processes did not exit after SIGTERM and were killed.
    #[error("killed after the shutdown timeout: {}", members.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "))]
    Killed {
        /// The killed members.
        members: Vec<Member>,
    },
    /// The bootstrap failed.
    #[error("bootstrap failed: {0}")]
    Bootstrap(CallError),
    /// A call to a process failed.
    #[error("{member}: {source}")]
    Call {
        /// The member.
        member: Member,
        /// The call's error.
        source: CallError,
    },
}

impl From<LocalError> for Failure {
    fn from(error: LocalError) -> Self {
        if matches!(error, LocalError::Deadline { .. }) { Self::new(Code::Unavailable, error) } else { Self::of(error) }
    }
}
