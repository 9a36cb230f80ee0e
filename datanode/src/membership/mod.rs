//! Keeps the node and its memory in step with the directory.
//!
//! `sync` applies the replies of the meta nodes, and voids memory when the generation changes. `regions` registers each
//! region and rotates its read key, and `re_sign` rotates the signing key. `peers` finds the data nodes that this one
//! cannot reach.

mod discover;
pub(crate) mod peers;
pub(crate) mod re_sign;
pub(crate) mod regions;
pub(crate) mod sync;
