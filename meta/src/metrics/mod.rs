//! Metrics of a meta node, apart from the gRPC and Raft metrics.
//!
//! Only a shard's leader reports its gauges and the other nodes report zero, so that sums over all nodes are correct.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `general` | grants, commits, memory, leaderships and data nodes |
//! | `namespaces` | hits, stores and evictions by namespace |
//! | `namespace_series` | the export of those, and of what each namespace occupies |
//! | `durable` | durable values, their loads and repair |
//! | `objects` | objects and their uploads |
//! | `budget` | the metadata and its budget, which every node reports because every node holds it |
//! | `tier` | the disk tier |
//! | `weights` | lost versions of live weights, and their servers |

pub(crate) mod budget;
pub(crate) mod durable;
mod general;
pub(crate) mod namespace_series;
pub(crate) mod namespaces;
pub(crate) mod objects;
pub(crate) mod tier;
pub(crate) mod weights;

pub use general::describe_metrics;
pub(crate) use general::{
    Reason, ShardGauges, committed, damaged, data_nodes, evicted, extent_returned, failed_paths, granted, groups_led,
    impaired, leader_moved, moved, proposal_commands, replenished, set_shard_gauges, unheard_data_nodes, voters,
};
