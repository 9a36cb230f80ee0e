//! Maps blocks to the keys and values of a namespace.
//!
//! `key` names blocks and their groups. `layout` turns a block into values, and `heads` tells from the value under a
//! block's head key whether the block exists.

pub(super) mod heads;
pub(super) mod key;
pub(super) mod layout;
