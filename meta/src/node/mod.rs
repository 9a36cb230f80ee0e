//! Startup and graceful shutdown of a meta node.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `handle` | the running node, its faults and its shutdown |
//! | `start` | recovering the groups, and wiring the components together |
//! | `credentials` | revoked credentials, and draining while the TLS certificate is invalid |
//! | `probe` | readiness, status and metrics for the enclosing process |

pub(crate) mod credentials;
mod handle;
pub(crate) mod probe;
mod start;

use quarry_wire::ids::Generation;

pub use handle::MetaNode;

/// The initial generation of every cluster and shard. Shards learn later generations from the feed.
const FIRST_GENERATION: Generation = Generation(1);
