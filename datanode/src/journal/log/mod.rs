//! The journal's single writer. Every method blocks on the disk and is deterministic.
//!
//! - `operations` defines `Log`, and `writer` drives it from a thread.
//! - `head` appends to the newest segment, `files` manages the files, and `space` computes the room for them.
//! - `clean` frees segments, and `rewrite` brings them under the current data key.
//! - `probe` measures a slow disk.
//! - `evidence` encrypts the damaged files that the journal keeps.

mod clean;
pub(crate) mod evidence;
pub(crate) mod files;
pub(crate) mod head;
mod operations;
mod probe;
mod rewrite;
pub(crate) mod space;
pub(crate) mod writer;

pub use operations::Log;
