//! A node's folder as a whole: its generation, its mark, and access while the node is stopped.

pub(crate) mod generation;
pub(crate) mod mark;
pub(crate) mod offline;
