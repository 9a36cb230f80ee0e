//! The meta node: serves the directory and the shards.
//!
//! Hosts Raft group 0 (the directory) and one group per shard, and translates gRPC calls into commands and reads.
//! `quarry-meta-state` implements the commands and `quarry-raft` replicates them. Value payloads never pass through a
//! meta node.
//!
//! | module | responsibility | invariant |
//! | --- | --- | --- |
//! | `timekeeper` | log time and the tick schedule | *Log time is monotonic* |
//! | `proposer` | batching commands into entries | *Linearizable* (which errors are definite) |
//! | `grants` | planning grants | – (the state machine validates) |
//! | `leader_balance` | planning leadership transfers | – |
//! | `leadership` | executing transfers, draining | *Log time is monotonic* (a last stamp precedes a transfer) |
//! | `leases` | the lease horizon and lease durations | *Leases hold* |
//! | `feed`, `lending` | updating shards, lending extents | *Nothing leaks* |
//! | `member_change` | the steps of a membership change | *Epochs are monotonic* |
//! | `liveness` | failure detection for data nodes | – |
//! | `service/publish` | verifying attestations | *Nothing unsigned* |
//! | `service/resolve` | descriptors and their proofs | *No partial copies* |
//!
//! `node` builds the components and passes each one its dependencies:
//!
//! | component | owns |
//! | --- | --- |
//! | `Groups` | the replicas of the directory and of the shards |
//! | `NodeLiveness` | the time of each data node's last heartbeat |
//! | `Health` | the result of the latest health check |
//! | `Leaderships` | leadership transfers: balancing and draining |
//! | `Allocator`, `Evictor`, `Mover` | allocation, eviction and compaction of slabs |
//! | `Gate` | the calls in progress in the three gRPC services |
//!
//! Every wait has a deadline: the caller's (`grpc-timeout`), or the configured one.

mod attestations;
pub mod backup;
mod clock;
mod config;
mod credentials;
mod disk;
mod duplicates;
mod error;
mod eviction;
mod exclusion;
mod feed;
mod grants;
mod groups;
mod health;
mod hosted;
mod leader_balance;
mod leadership;
mod leases;
mod lending;
mod liveness;
mod machine;
mod marks;
mod member_change;
mod messages;
mod metrics;
mod moves;
mod node;
mod peers;
mod probe;
mod proposer;
mod purge;
mod recent;
pub mod recovery;
mod revocations;
mod rpc;
mod service;
mod shard;
#[cfg(feature = "sim")]
pub mod sim;
mod status;
mod timekeeper;
mod tree;

pub use clock::WallClock;
pub use config::{Marks, MetaConfig, SHARDS_MAX, Timing};
pub use error::MetaError;
pub use exclusion::old_generation_advice;
pub use marks::lost_folder_advice;
pub use metrics::describe_metrics;
pub use node::MetaNode;
pub use probe::MetaProbe;
pub use quarry_meta_state::map::RegionMap;
pub use quarry_raft::{Fault, FaultCause};
pub use revocations::ListConflict;
