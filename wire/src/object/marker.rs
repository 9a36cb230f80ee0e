//! The limits of markers: objects that are uploaded only after the objects that they name.

use super::ObjectKey;
use crate::{
    limits::{COMMAND_BYTES_MAX, KEY_BYTES_MAX},
    version::Version,
};

/// An object that a marker names. It is in the marker's namespace.
pub type Named = (ObjectKey, Version);

/// The most objects that one marker names.
pub const NAMED_MAX: u32 = 100_000;
/// The most named objects that one call lists or persists.
pub const NAMED_PER_CALL_MAX: usize = 1024;
/// The most [`named_bytes`] that one call adds to a marker.
pub const NAMED_BYTES_PER_CALL_MAX: u64 = 24 << 10;
/// The most [`named_bytes`] of all markers and open puts of one shard.
pub const NAMED_BYTES_PER_SHARD_MAX: u64 = 256 << 20;
/// The bytes that a named object counts besides its key.
const OVERHEAD_BYTES: u64 = 64;

// One call is one log entry, which also has the marker's key.
const _: () = assert!(NAMED_BYTES_PER_CALL_MAX + 2 * (KEY_BYTES_MAX as u64) < COMMAND_BYTES_MAX as u64);
// The largest marker fits into an empty shard.
const _: () = assert!(NAMED_MAX as u64 * (KEY_BYTES_MAX as u64 + OVERHEAD_BYTES) <= NAMED_BYTES_PER_SHARD_MAX);

/// The bytes that a named object counts against the limits.
#[must_use]
pub fn named_bytes((key, _): &Named) -> u64 {
    key.as_ref().len() as u64 + OVERHEAD_BYTES
}
