//! Builds the components of a data node, starts its tasks and stops them.
//!
//! `handle` has the public type, `start` builds the components, and `heartbeat` reports to the meta nodes.
//! `stop_drain` has the node's values moved away before it stops.

mod handle;
pub(crate) mod heartbeat;
mod start;
mod stop_drain;

pub use handle::DataNode;
