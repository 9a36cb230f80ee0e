//! Metrics of a meta node, apart from the gRPC and Raft metrics.
//!
//! Only a shard's leader reports its gauges and the other nodes report zero, so that sums over all nodes are correct.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `general` | grants, commits, memory, leaderships and data nodes |
//! | `namespaces` | hits, stores and evictions by namespace |
//! | `durable` | durable values, their loads and repair |
//! | `objects` | objects and their uploads |
//! | `tier` | the disk tier |

pub(crate) mod durable;
mod general;
pub(crate) mod namespaces;
pub(crate) mod objects;
pub(crate) mod tier;

pub use general::describe_metrics;
pub(crate) use general::{
    Reason, ShardGauges, committed, damaged, data_nodes, evicted, extent_returned, failed_paths, granted, groups_led,
    impaired, leader_moved, moved, proposal_commands, replenished, set_shard_gauges, unheard_data_nodes, voters,
};
