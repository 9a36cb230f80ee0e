//! The pure state machines of Quarry's control plane: directory and shard.
//!
//! `apply(LogTime, Command) -> Outcome` is deterministic: the same entries produce the same state and outcomes on every
//! replica. The leader proposes (holders, offsets, dead nodes) and apply validates; a refusal is an outcome too. This
//! crate uses no clock, randomness, floating point or host resources. `quarry-meta` handles persistence, timers and
//! networking.
//!
//! [`Shard::check`] and [`Directory::check`] verify states; [`Shard::check_step`] and [`Directory::check_step`] verify
//! transitions. A [`Violation`] names the broken invariant.
#![warn(missing_docs)]
#![deny(clippy::wildcard_enum_match_arm, clippy::float_arithmetic)]

#[cfg(test)]
mod costs;
mod cow_arc;
pub mod directory;
pub mod entry;
mod features;
mod ids;
mod invariant;
pub mod lending;
pub mod map;
mod ordered;
mod requests;
#[doc(hidden)]
pub mod rig;
pub mod shard;
mod snapshot;
mod version;

use features::Feature;

pub use directory::Directory;
pub use entry::{Entry, EntryError};
pub use invariant::{Invariant, Violation};
pub use requests::{RequestId, RequestRefusal};
pub use shard::Shard;
pub use snapshot::{SNAPSHOT_SINCE, SnapshotError, StateHash, hash_written};
pub use version::StateVersion;
