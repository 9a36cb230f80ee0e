//! Memory that the network may read and write.
//!
//! - `mapping` allocates it, and `copy` moves bytes in and out. `file` fills it from a file.
//! - `summed` copies out of it with a checksum.
//! - `shared` lets other processes of this host read it.
//! - `registration` makes it accessible to operations, within the limit that `locked` checks.
//! - `pool` divides it into buffers, and `pieces` lists the buffers of one operation.
//! - `targets` lets several threads fill a caller's own memory.

pub(crate) mod copy;
mod file;
pub(crate) mod locked;
pub(crate) mod mapping;
pub(crate) mod pieces;
pub(crate) mod pool;
pub(crate) mod registration;
pub(crate) mod shared;
pub(crate) mod summed;
pub(crate) mod targets;

pub use mapping::{Memory, inherit_memory_on_fork};
