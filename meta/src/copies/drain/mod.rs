//! Moves `cache` values off draining data nodes. Durable values stay in their journals: only `Evacuate` copies them.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `planner` | the task that scans a shard, makes room and starts the moves |
//! | `window` | the limit on the bytes in flight |

mod planner;
mod window;

pub(crate) use planner::DrainPlanner;
