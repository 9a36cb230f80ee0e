//! The data node: lends registered memory to writers and readers, judges who may write it, and signs what it holds.
//!
//! What it holds can be rebuilt or dropped; what exists, and where, is only what the shards say. It is the last judge of one thing: which
//! writer can reach which bytes (*Fenced writers*).
//!
//! The modules form layers, and no module depends on a later layer:
//!
//! 1. Memory. [`claims`] decides which writer may write which bytes, without I/O. `lanes` and `readers` are the
//!    endpoints that enforce it. `holdings` combines the three, and `store` shares them behind one lock.
//! 2. Cluster. `membership` holds keys and addresses, and `metas` calls the meta nodes. `cluster_sync` applies their
//!    replies and voids memory when the generation changes.
//! 3. Operations. `confirm`, `commit`, `moves`, `damage` and `re_sign` handle requests; `regions` and `heartbeat` run
//!    in the background. Each has one main type, whose constructor lists its dependencies.
//! 4. Process. `service` routes gRPC calls, `probe` reports status, `disk` owns the data folder, and `node` builds,
//!    starts and stops the components.
//!
//! Class `cache` alone is served: a durable grant is refused when it is armed, because its pages belong in a journal. The journal's place is
//! between `confirm`, which would copy a frame out and wait for its fsync, and `disk`, which owns every fsync ritual.

pub mod claims;
mod clock;
mod cluster_sync;
mod commit;
mod config;
mod confirm;
mod damage;
mod disk;
mod entropy;
mod error;
#[cfg(test)]
mod fences;
mod heartbeat;
mod holdings;
mod identity;
mod lanes;
mod membership;
mod metas;
mod metrics;
mod moves;
mod node;
mod probe;
mod publish_batcher;
mod re_sign;
mod readers;
mod refusals;
mod regions;
mod registration;
mod rotations;
mod service;
mod store;

pub use config::{DataNodeConfig, KeySource, Labels};
pub use error::DataNodeError;
pub use metrics::describe_metrics;
pub use node::DataNode;
pub use probe::DataProbe;
