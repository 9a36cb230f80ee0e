//! The meta node: serves the directory and the shards.
//!
//! Hosts Raft group 0 (the directory) and one group per shard, and translates gRPC calls into commands and reads.
//! `quarry-meta-state` implements the commands and `quarry-raft` replicates them. Value payloads never pass through a
//! meta node.
//!
//! | module | responsibility | invariants |
//! | --- | --- | --- |
//! | `node` | startup, shutdown, the data folder, health and status | |
//! | `service` | the gRPC services | *Nothing unsigned*, *No partial copies* |
//! | `groups` | the Raft groups: proposals, log time, leases and the feed | *Linearizable*, *Leases hold* |
//! | `shard` | the unreplicated state of a shard's leader | |
//! | `members` | membership, leadership and state versions of the meta nodes | *Epochs are monotonic* |
//! | `datanodes` | failure detection, calls to data nodes, their signatures | *Nothing unsigned* |
//! | `space` | grants, extent lending, eviction and journal space | *Nothing leaks* |
//! | `budget` | the voters' capacities, and eviction for the metadata budget | *Metadata is bounded* |
//! | `copies` | moves, loads, repair and replenishing | *Durable means durable* |
//! | `objects` | uploads, deletes in the origin, eviction of uploaded pages | *Deleted stays deleted* |
//! | [`recovery`] | backups, restores and recovery from a lost quorum | *Whole or absent* |
//! | `config`, `error`, `metrics` | settings, fatal errors and metrics | |
//!
//! `node` builds the components and passes each one its dependencies:
//!
//! | component | owns |
//! | --- | --- |
//! | `Groups` | the replicas of the directory and of the shards |
//! | `NodeLiveness` | each data node's last heartbeat and journal status |
//! | `Detector` | the deaths of data nodes, and this node's deafness to them |
//! | `Holders` | the connections to data nodes |
//! | `Origins` | the calls that data nodes relay to origins |
//! | `Health` | the result of the latest health check |
//! | `Leaderships` | leadership transfers: balancing and draining |
//! | `Allocator`, `Evictor` | allocation and eviction of slabs |
//! | `MovePlanner`, `LoadPlanner`, `RepairPlanner`, `ReplenishPlanner` | the copy jobs that data nodes execute |
//! | `Gate` | the calls in progress in the gRPC services |
//!
//! Every wait has a deadline: the caller's (`grpc-timeout`), or the configured one.

mod budget;
mod calls;
mod clock;
mod config;
mod copies;
mod datanodes;
mod error;
mod folder;
mod groups;
mod lending;
mod members;
mod metrics;
mod node;
mod objects;
pub mod recovery;
mod replica;
mod service;
mod shard;
#[cfg(feature = "sim")]
pub mod sim;
mod space;

pub use clock::WallClock;
pub use config::{MetaConfig, ObjectsConfig, ReadsConfig, RepairConfig, SHARDS_MAX, Timing, Watermarks};
pub use error::MetaError;
pub use members::{exclusion::old_generation_advice, marks::lost_folder_advice};
pub use metrics::describe_metrics;
pub use node::{MetaNode, probe::MetaProbe};
pub use quarry_meta_state::StateVersion;
pub use quarry_meta_state::map::RegionMap;
pub use quarry_raft::{Fault, FaultCause};
pub use recovery::backup;
pub use replica::revocations::ListConflict;
