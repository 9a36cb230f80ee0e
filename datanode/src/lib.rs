//! The data node: exposes registered memory, fences stale writers, journals durable values and attests stored copies.
//!
//! The shards are the authority on which values exist and where. A node forgets an intact page only on their order. The
//! node is the authority only on which writer can reach which bytes (*Fenced writers*).
//!
//! The modules form layers, and no module depends on a later layer:
//!
//! 1. Memory. [`claims`] decides which writer may write which bytes, without I/O. `lanes` and `readers` are the
//!    endpoints that enforce it. `holdings` combines the three, and `store` shares them behind one lock.
//! 2. Cluster. `node_view` holds keys and addresses, and `meta_client` calls the meta nodes. `cluster_sync` applies
//!    their replies and voids memory when the generation changes.
//! 3. Operations. `confirm`, `commit`, `moves`, `damage` and `re_sign` handle requests; `regions` and `heartbeat` run
//!    in the background. Each has one main type, whose constructor lists its dependencies.
//! 4. Process. `service` routes gRPC calls, `probe` reports status, `disk` owns the data folder, and `node` builds,
//!    starts and stops the components.
//!
//! Durable values add three modules. [`journal`] stores their pages, and [`offer`] decides what the node reports about
//! them, without I/O; both belong to the first layer. `durable` connects them to the operations of the third.
//! `origins`, in the third layer, uploads the pages of objects to object stores and reads objects from them.

pub mod claims;
mod clock;
mod cluster_sync;
mod commit;
mod config;
mod confirm;
mod damage;
mod deadlines;
mod disk;
mod durable;
mod entropy;
mod error;
#[cfg(test)]
mod fences;
mod heartbeat;
mod holdings;
mod identity;
pub mod journal;
mod lanes;
mod lock_budget;
mod meta_client;
mod metrics;
mod moves;
mod node;
mod node_view;
pub mod offer;
mod origins;
mod own_slab;
mod probe;
mod publish_batcher;
mod re_sign;
mod readers;
mod refusals;
mod regions;
mod registration;
mod replenish;
mod rotations;
mod service;
mod slot_ledger;
mod store;

pub use config::{DataNodeConfig, KeySource, Labels};
pub use error::DataNodeError;
pub use journal::JournalConfig;
pub use metrics::describe_metrics;
pub use node::DataNode;
pub use origins::OriginConfig;
pub use probe::DataProbe;
