//! Errors of a local cluster.

use crate::{
    admin::{CallError, PlanError},
    build::BUILD_ID,
    identity::IdentityError,
};
use quarry_client::ClusterError;
use quarry_tools_common::member::Member;
use quarry_trust::CredentialsError;
use std::{io, path::PathBuf, process::ExitStatus};

/// What can go wrong with a local cluster.
#[derive(Debug, thiserror::Error)]
pub enum LocalError {
    /// The folder holds something else.
    #[error("{} is not empty and holds no cluster made by this command: name another folder", dir.display())]
    NotEmpty {
        /// Which folder.
        dir: PathBuf,
    },
    /// The folder cannot be read or written.
    #[error("{}: {source}", path.display())]
    Io {
        /// Which file.
        path: PathBuf,
        /// What the system says.
        source: io::Error,
    },
    /// The folder's description cannot be understood.
    #[error("{}: {why}", path.display())]
    Layout {
        /// Which file.
        path: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// No ports.
    #[error("no ports for the cluster: {0}")]
    Ports(io::Error),
    /// Keys.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// Credentials.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The plan of the bootstrap.
    #[error(transparent)]
    Plan(#[from] PlanError),
    /// The cluster file.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// The binary is not there or does not run.
    #[error("the binary {} cannot be run: {why}; build it: cargo build -p quarry", path.display())]
    Binary {
        /// Which.
        path: PathBuf,
        /// What happened.
        why: String,
    },
    /// The binary is of another build.
    #[error("{} is of build {found}, this is build {BUILD_ID}: build it again: cargo build -p quarry", path.display())]
    StaleBinary {
        /// Which.
        path: PathBuf,
        /// Its build id.
        found: String,
    },
    /// A process cannot be started or signalled.
    #[error("{member}: {source}")]
    Process {
        /// Which.
        member: Member,
        /// What the system says.
        source: io::Error,
    },
    /// A member that should run does not.
    #[error("{member} is not running: restart it first")]
    NotRunning {
        /// Which.
        member: Member,
    },
    /// A process ended by itself.
    #[error("{member} ended ({status}); its log ends with:\n{log}")]
    Ended {
        /// Which.
        member: Member,
        /// How.
        status: ExitStatus,
        /// Its last words.
        log: String,
    },
    /// Something did not happen in time.
    #[error("gave up waiting: {missing}")]
    Deadline {
        /// What was missing.
        missing: String,
    },
    /// Processes did not end when asked to.
    #[error("killed, since they did not end when asked to: {}", members.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "))]
    Killed {
        /// Which.
        members: Vec<Member>,
    },
    /// The cluster cannot be made.
    #[error("the cluster cannot be made: {0}")]
    Bootstrap(CallError),
    /// A process did not answer.
    #[error("{member}: {source}")]
    Call {
        /// Which.
        member: Member,
        /// Why.
        source: CallError,
    },
}
