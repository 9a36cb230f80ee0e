//! The meta node: serves the directory and the shards.
//!
//! Hosts group 0 (the directory) and one group per shard on one consensus host; turns calls into commands and reads, outcomes into messages.
//! What a command means is decided in `quarry-meta-state`, when it is committed in `quarry-raft`; the bytes of values never come here.
//!
//! | file | decides | keeps |
//! | --- | --- | --- |
//! | `timekeeper` | the next stamp, and when one is due | *Log time only creeps* |
//! | `proposer` | what stands in which entry | *Linearizable* (which errors are definite) |
//! | `grants` | plans of grants | – (apply validates) |
//! | `leader_balance` | which leadership moves to even out | – |
//! | `leadership` | who takes over from a node that leads too much, drains or stops | *Log time only creeps* (the last stamp goes first) |
//! | `leases` | when the horizon is raised; how long a lease is | *Leases hold* |
//! | `feed` | when shards are told, when extents are lent | *Nothing leaks* |
//! | `member_change` | the next step of a change of the meta nodes | *Epochs only grow* |
//! | `liveness` | who is silent, who is dead | – |
//! | `service/publish` | whom to believe | *Nothing unsigned* |
//! | `service/resolve` | what a descriptor is sent with | *No half-truth* |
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
