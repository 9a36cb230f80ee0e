//! The leader's jobs for the disk tier of one shard.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `disks` | recording the nodes' reports of their disks in the shard |
//! | `spills` | writing values to disk |
//! | `loads` | bringing them back into memory |
//! | `moves` | emptying the disk of a retiring node |
//! | `messages` | conversions for the calls to data nodes |
//!
//! Eviction and puts never wait for any of them, so a bad disk costs only hits.

mod disks;
mod loads;
mod messages;
mod moves;
mod spills;

use super::context::CopyContext;

/// The three tasks of one shard's disk tier: `run_spills`, `run_loads` and `run_moves`.
pub(crate) struct TierJobs {
    context: CopyContext,
}

impl TierJobs {
    pub(crate) const fn new(context: CopyContext) -> Self {
        Self { context }
    }
}
