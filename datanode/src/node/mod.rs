//! Builds the components of a data node, starts its tasks and stops them.
//!
//! `handle` has the public type, `start` builds the components, and `heartbeat` reports to the meta nodes.

mod handle;
pub(crate) mod heartbeat;
mod start;

pub use handle::DataNode;
