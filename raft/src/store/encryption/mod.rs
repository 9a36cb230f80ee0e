//! Encryption of a node's folder: the payloads of log entries (`keys.rs`) and snapshot files (`snapshot.rs`). Votes,
//! log positions and the checkpoint hold no user's data, and stay plain.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `data_keys` | lists the keys of a folder |
//! | `entries` | reads and encrypts the log in steps |
//! | `convert` | replaces a plain log database at startup |
//! | `retire` | rewrites what is plain or under older keys, online |
//! | `usage` | counts the bytes under each key |
//!
//! Invariant *FORMAT lists the needed keys*: a data key enters the FORMAT file before its first use, and leaves it
//! before it is destroyed. A key store that lacks a listed key is thus refused before anything changes, and a record
//! that names a key outside the store is damage.

pub(super) mod convert;
mod data_keys;
mod entries;
mod retire;
#[cfg(test)]
mod tests;
mod usage;

pub(crate) use data_keys::{DataKeys, KeyList};
pub(super) use entries::altered_entries;
use entries::{LOG_START, empty_write, insert_encrypted, read_step};
pub use usage::{folder_usage, needed_keys};

/// Marks a point between two durable changes. Tests copy the folder here, as a crash would leave it.
fn step_done() {
    #[cfg(test)]
    tests::step_done();
}
