//! How this process identifies itself to the directory and to administrators.

use super::joined::Joined;
use crate::Labels;
use quarry_wire::ids::NodeId;
use std::sync::Arc;

/// The node's identifiers and addresses, which are fixed at start, and the generation that it has joined.
#[derive(Clone)]
pub(crate) struct Identity {
    pub(crate) id: NodeId,
    /// Distinguishes processes with the same node id. Random, never 0, and not stored, because a folder can be copied.
    pub(crate) instance: u64,
    /// Advertised `host:port` of the gRPC server.
    pub(crate) address: String,
    pub(crate) admin_address: Option<String>,
    pub(crate) labels: Labels,
    pub(crate) joined: Arc<Joined>,
}
