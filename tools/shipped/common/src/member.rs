//! Identifies a process of a local cluster.

use quarry_wire::ids::NodeId;
use serde::{Deserialize, Serialize};
use std::fmt;

/// One process of a cluster, by its node id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Member {
    /// A meta node. Their ids start at 1.
    Meta(u64),
    /// A data node. Their ids start at 101.
    Data(u64),
}

impl Member {
    /// The node id.
    #[must_use]
    pub const fn node(self) -> NodeId {
        match self {
            Self::Meta(node) | Self::Data(node) => NodeId(node),
        }
    }
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Meta(node) => write!(f, "meta-{node}"),
            Self::Data(node) => write!(f, "data-{node}"),
        }
    }
}
