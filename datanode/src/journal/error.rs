//! The journal's errors.

use quarry_encryption::DataKeyId;
use std::io;

/// Why a journal operation failed. It is `Clone` because all appends that share a sync share its outcome.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum JournalError {
    /// The journal or its file system is full.
    #[error("the journal has no space for {wanted_bytes} bytes: {free_bytes} are free")]
    NoSpace {
        /// The bytes requested.
        wanted_bytes: u64,
        /// The bytes available.
        free_bytes: u64,
    },
    /// A write or sync failed. Reads continue.
    #[error("the journal accepts no writes until the node restarts: {0}")]
    Failed(String),
    /// The folder does not last. Reads continue.
    #[error(
        "the journal is in memory or in a container's own layer: move node.data_dir to a disk or volume, or set \
         journal.allow_volatile"
    )]
    Volatile,
    /// A payload differs from its checksum, or from the page that the journal holds under the same name.
    #[error("the payload does not match the page's length and checksum")]
    Mismatch,
    /// The writer thread has stopped.
    #[error("the journal is closed")]
    Closed,
    /// A setting is out of range.
    #[error("{0}")]
    Invalid(String),
    /// The folder needs an operator's decision. The journal has changed nothing in it.
    #[error("the journal cannot be opened: {0}")]
    Unusable(String),
    /// The journal has bytes under a data key that the node lacks. This is no damage, and drops nothing.
    #[error(
        "the journal is encrypted with data key {0}, which the node lacks; it needs the setting [encryption] and the \
         file `keys` that belongs to this folder"
    )]
    MissingKey(DataKeyId),
    /// An I/O error that does not put acknowledged records in doubt.
    #[error("journal I/O failed: {0}")]
    Io(String),
}

impl JournalError {
    pub(crate) fn io(verb: &str, file: &str) -> impl FnOnce(io::Error) -> Self {
        move |error| Self::Io(format!("cannot {verb} {file}: {error}"))
    }

    pub(crate) fn failed(verb: &str, file: &str) -> impl FnOnce(io::Error) -> Self {
        move |error| Self::Failed(format!("cannot {verb} {file}: {error}"))
    }
}

pub(crate) type Result<T, E = JournalError> = std::result::Result<T, E>;

/// Turns a lack of space into `false`, for callers that can continue without the operation.
pub(crate) fn had_space(result: Result<()>) -> Result<bool> {
    match result {
        Err(JournalError::NoSpace { .. }) => Ok(false),
        result => result.map(|()| true),
    }
}
