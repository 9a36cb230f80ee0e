//! One shard on this node: its Raft group and the unreplicated state of its leader.
//!
//! Request handlers and background tasks communicate through this state. It is lost when the process ends.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `hosted_shard` | the replica and all the parts below |
//! | `read_leases`, `slab_leases`, `recent` | granting leases, and recording them by slab and by value |
//! | `admission`, `turns` | which requests the metadata budget and the disks have room for, and when |
//! | `volatility` | whether the voters' folders would keep new durable data |
//! | `catalog` | telling the shard about namespaces of durable values and of objects |
//! | `suspend` | whether a read may rely on the leader lease |
//! | `tree` | the Merkle trees from which descriptors get their paths |
//! | `homes` | the history from which home sets are derived |
//! | `allowance`, `write_queue` | the pages that writers may have in flight, and the writers that wait |
//! | `eviction`, `reclaim`, `moves` | the input to eviction, to the return of extents and to compaction |
//! | `turnover` | when a namespace of the class `memory` waits for its own quarantine |
//! | `victims` | proposing evictions, whose slabs get no lease meanwhile |
//! | `usage` | counting lookups and commits by namespace |
//! | `pin_limit` | the namespaces that lack room, for whose sake new pins are limited |
//! | `loads`, `disk_loads` | the values that callers want in memory, from journals and from the disk tier |
//! | `pending_loads` | the table through which the callers of a key share one load |
//! | `tier`, `disk_moves` | the other input to the tasks of the disk tier |
//! | `drains`, `page_moves`, `objects` | the progress of drains, of moves between journals and of uploads |

pub(crate) mod admission;
pub(crate) mod allowance;
pub(crate) mod catalog;
pub(crate) mod disk_loads;
pub(crate) mod disk_moves;
pub(crate) mod drains;
pub(crate) mod eviction;
pub(crate) mod homes;
mod hosted_shard;
pub(crate) mod loads;
mod moves;
pub(crate) mod objects;
mod page_moves;
mod pending_loads;
mod pin_limit;
pub(crate) mod read_leases;
pub(crate) mod recent;
pub(crate) mod reclaim;
mod shares;
pub(crate) mod slab_leases;
pub(crate) mod suspend;
pub(crate) mod tier;
pub(crate) mod tree;
mod turnover;
mod turns;
mod usage;
mod victims;
pub(crate) mod volatility;
pub(crate) mod write_queue;

pub(crate) use hosted_shard::HostedShard;
pub(crate) use victims::VICTIMS_MAX;
