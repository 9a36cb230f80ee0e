//! Fabric endpoints. Each data node gets a write endpoint and a read endpoint per rail and stripe, opened
//! on first use and closed when idle.
//!
//! Writes and reads are separate because a rejected write tears down its connection. Nodes are separate because an
//! unresponsive peer closes the endpoint for all its users. On an RDMA card they share one domain, which pins each window
//! once. A [local fault](quarry_fabric::FabricError::is_local) never counts against a node.
//!
//! | files | job |
//! | --- | --- |
//! | `registry.rs`, `upkeep.rs` | open and close the endpoints |
//! | `transport.rs` | chooses the fabric, the local path or served reads for a region |
//! | `transfer.rs`, `source.rs` | run one write or read |
//! | `local.rs`, `outbox.rs` | move their bytes through shared memory instead, to a node on this host |
//! | `served.rs` | reads by calls instead, for a client without read keys |
//! | `flow.rs` | fits transfers to the speed of a path |
//! | `monitor.rs`, `probe.rs` | probe the paths on which transfers have failed |
//! | `rails/` | chooses among the rails of a node |
//! | `buffers.rs`, `pinning.rs` | provide registered memory |
//! | `provider.rs`, `peer_settings.rs` | load libfabric, and check its settings |

pub(crate) mod buffers;
pub(crate) mod flow;
pub(crate) mod local;
pub(crate) mod monitor;
mod outbox;
pub(crate) mod peer_settings;
pub(crate) mod pinning;
pub(crate) mod probe;
pub(crate) mod provider;
pub(crate) mod rails;
mod registry;
mod served;
mod source;
mod transfer;
mod transport;
pub(crate) mod upkeep;

pub(crate) use crate::session::paths::Direction;
pub(crate) use registry::Endpoints;
pub(crate) use served::{ServedLink, ServedRegion};
pub(crate) use source::Source;
pub(crate) use transfer::{Target, transfer_time};
pub(crate) use transport::{LocalSource, Transport};

use quarry_wire::ids::NodeId;

/// Names an endpoint.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct EndpointId {
    node: NodeId,
    direction: Direction,
    rail: u32,
    stripe: usize,
}
