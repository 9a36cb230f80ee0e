//! Why keys are unusable, or bytes do not decrypt. No message contains a key.

use crate::{DataKeyId, MasterKeyId};
use std::io;

/// The bytes were changed after their encryption. This is damage.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the encrypted bytes fail their authentication")]
pub struct Altered;

/// A key is missing or unusable. The records are not at fault, so the caller must not drop any.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum KeyError {
    /// The file or command of the master keys failed.
    #[error("cannot get the master key: {0}")]
    Source(String),
    /// None of the offered master keys wrapped the data key.
    #[error(
        "master key {needed} is needed, but only {} was given; add the missing key to the master key's file or command",
        list(offered)
    )]
    WrongMasterKey {
        /// The master key that wrapped the data key.
        needed: MasterKeyId,
        /// The keys of the source.
        offered: Vec<MasterKeyId>,
    },
    /// The source's first key is one that a rotation has replaced. It may have leaked.
    #[error(
        "the first key of the file or command is the retired master key {0}; install the newest file, or put a new key in front with quarry keys master --new-key"
    )]
    RetiredMasterKey(MasterKeyId),
    /// The key store lacks the data key of a record.
    #[error("data key {0} is not in this node's file of data keys; put back the file that belongs to this folder")]
    MissingDataKey(DataKeyId),
    /// A wrapped key, or both copies in the key store's file, are damaged.
    #[error("the wrapped data keys in {0} are damaged")]
    Damaged(String),
    /// A newer build wrote the key store's file.
    #[error("{place} has format {found}, but this build reads format {supported}")]
    UnknownFormat {
        /// The file.
        place: String,
        /// Its format.
        found: u32,
        /// This build's format.
        supported: u32,
    },
    /// The key store has its greatest number of data keys.
    #[error("{0} data keys are still in use; wait until the older ones are retired")]
    TooManyKeys(usize),
    /// The key store's file cannot be read or written.
    #[error("cannot access the data keys in {place}: {source}")]
    Io {
        /// The file.
        place: String,
        /// The cause.
        source: io::Error,
    },
}

fn list(keys: &[MasterKeyId]) -> String {
    keys.iter().map(MasterKeyId::to_string).collect::<Vec<_>>().join(", ")
}
