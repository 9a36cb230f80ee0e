//! The refusals of a head.

use crate::VersionName;

/// Why a name is unusable, or a head refuses a step. The client has the messages for users.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum HeadError {
    /// A name is malformed or ambiguous, or a limit is reached.
    #[error("{0}")]
    Invalid(String),
    /// Another trainer has claimed the model.
    #[error("the trainer is fenced")]
    Fenced,
    /// The attempt of this step is no longer the running one.
    #[error("the attempt of step {0} has ended")]
    Superseded(u64),
    /// The step is lower than that of the current version.
    #[error("step {step} is behind step {current}")]
    StepBehind {
        /// The step to publish.
        step: u64,
        /// The step of the current version.
        current: u64,
    },
    /// No kept version has this name.
    #[error("no version is named {0}")]
    NotFound(VersionName),
    /// These tags prevent the model's removal.
    #[error("the model has tags")]
    Tagged(Vec<String>),
    /// The content is damaged, or has the format of a later release.
    #[error("{0}")]
    Unreadable(String),
}
