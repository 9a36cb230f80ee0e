//! Background jobs that copy values. The shard's leader plans them, and data nodes execute them.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `moves` | moving values to other slabs, for compaction and ahead of eviction |
//! | `loads` | loading durable values from journals into memory |
//! | `repair` | restoring the copies of durable values |
//! | `replenish` | restoring the copies of `cache` values |
//! | `drain` | moving `cache` values off draining nodes |
//! | `tier` | writing `cache` values to disk, and loading them again |
//! | `context` | the shard, its leader's term and the data nodes, as every task sees them |
//! | `driver` | running a task's jobs: their limits, the pauses after failures, and waking the task |
//! | `job` | the grant, the calls and the publish of a move, a load, a drain or replenishing |
//! | `pacer` | the byte rate of repair and replenishing |
//! | `pauses` | backoff for data nodes whose jobs fail |

pub(crate) mod context;
pub(crate) mod drain;
mod driver;
mod job;
pub(crate) mod loads;
pub(crate) mod moves;
pub(crate) mod pacer;
mod pauses;
pub(crate) mod repair;
pub(crate) mod replenish;
pub(crate) mod tier;
