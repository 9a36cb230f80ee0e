//! The data node: exposes registered memory, fences stale writers, journals durable values and attests stored copies.
//!
//! The shards are the authority on which values exist and where. A node forgets an intact page only on their order. The
//! node is the authority only on which writer can reach which bytes (*Fenced writers*).
//!
//! | folder | responsibility |
//! | --- | --- |
//! | `memory` | regions and their endpoints; [`claims`] decides which writer may write which bytes |
//! | [`journal`] | the pages of durable values on disk |
//! | `cluster` | what the node knows of the cluster, and its calls to the meta nodes |
//! | `membership` | registering regions, rotating keys and following the directory |
//! | `folder` | the data folder's lock, owner and data keys |
//! | `commit` | confirming written frames and publishing them at their shard |
//! | `copies` | moving, replenishing and checking copies in memory |
//! | `durable` | writing, reading and repairing pages; [`offer`] decides what the node reports about them |
//! | `origins` | uploads to object stores, and reads from them |
//! | `staging` | the memory from which clients read pages of journals and origins by RDMA |
//! | `tier` | `cache` values on a local disk |
//! | `service` | routing gRPC calls to the components |
//! | `node` | building, starting and stopping the components; heartbeats |
//!
//! A component has one main type, whose constructor lists its dependencies.

mod calls;
mod cluster;
mod commit;
mod config;
mod copies;
mod durable;
mod entropy;
mod error;
mod folder;
pub mod journal;
mod membership;
mod memory;
mod metrics;
mod node;
mod origins;
mod service;
mod staging;
mod tier;

pub use config::DiskTierConfig;
pub use config::{DataNodeConfig, KeySource, Labels, LocalPathConfig, PortRange};
pub use durable::offer;
pub use error::DataNodeError;
pub use folder::keys::{check_room_for_encryption, inspect_keys};
pub use journal::JournalConfig;
pub use memory::claims;
pub use memory::rail_search::FoundRails;
pub use node::DataNode;
pub use origins::OriginConfig;
pub use service::probe::DataProbe;
#[cfg(feature = "sim")]
pub use tier::sim::SimRing;

/// Registers the descriptions of this crate's metrics with the installed recorder.
pub fn describe_metrics() {
    metrics::describe();
    origins::metrics::describe();
    staging::metrics::describe();
    tier::metrics::describe();
}
