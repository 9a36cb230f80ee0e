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
//! | `upgrade` | entering state versions 7 and 8 once all members read them | – |
//! | `liveness` | failure detection for data nodes | – |
//! | `journals` | journal space for durable grants | – (the data node reserves) |
//! | `loader`, `repair` | copying pages into memory and to other journals | *Durable means durable* |
//! | `objects` | uploads, deletes in the origin, eviction of uploaded pages | *Deleted stays deleted* |
//! | `service/publish` | verifying attestations | *Nothing unsigned* |
//! | `service/resolve` | descriptors and their proofs | *No partial copies* |
//!
//! `node` builds the components and passes each one its dependencies:
//!
//! | component | owns |
//! | --- | --- |
//! | `Groups` | the replicas of the directory and of the shards |
//! | `NodeLiveness` | each data node's last heartbeat and journal status |
//! | `Holders` | the connections to data nodes |
//! | `Origins` | the calls that data nodes relay to origins |
//! | `Health` | the result of the latest health check |
//! | `Leaderships` | leadership transfers: balancing and draining |
//! | `Allocator`, `Evictor`, `Mover` | allocation, eviction and compaction of slabs |
//! | `Gate` | the calls in progress in the gRPC services |
//!
//! Every wait has a deadline: the caller's (`grpc-timeout`), or the configured one.

mod config;
mod copies;
mod datanodes;
mod error;
mod groups;
mod members;
mod metrics;
mod node;
mod objects;
pub mod recovery;
mod service;
mod shard;
#[cfg(feature = "sim")]
pub mod sim;
mod space;

pub use config::{Marks, MetaConfig, ObjectsConfig, RepairConfig, SHARDS_MAX, Timing};
pub use datanodes::revocations::ListConflict;
pub use error::MetaError;
pub use members::exclusion::old_generation_advice;
pub use members::marks::lost_folder_advice;
pub use metrics::describe_metrics;
pub use node::MetaNode;
pub use node::clock::WallClock;
pub use node::probe::MetaProbe;
pub use quarry_meta_state::map::RegionMap;
pub use quarry_raft::{Fault, FaultCause};
pub use recovery::backup;
