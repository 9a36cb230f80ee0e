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

mod cluster;
mod commit;
mod config;
mod copies;
mod durable;
mod error;
pub mod journal;
mod memory;
mod metrics;
mod node;
mod origins;
mod service;

pub use config::{DataNodeConfig, KeySource, Labels};
pub use durable::offer;
pub use error::DataNodeError;
pub use journal::JournalConfig;
pub use memory::claims;
pub use metrics::describe_metrics;
pub use node::DataNode;
pub use node::probe::DataProbe;
pub use origins::OriginConfig;
