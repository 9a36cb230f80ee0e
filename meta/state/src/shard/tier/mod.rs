//! The disk tier: copies of `cache` values on the disks of data nodes. State version 10 adds this.
//!
//! An *entry* says what a value contains and where one node has written it. Eviction and the loss of memory keep the
//! entry, and a load brings the value back. Entries belong to a disk and not to an incarnation, so they outlast restarts.
//!
//! Keeps *Deleted stays deleted* and *No wrong value* (`tests/models/src/tier.rs`):
//!
//! - An entry is made only from a slot that still holds the current value. Disks never offer keys.
//! - A put, a delete and a clear remove it in the same apply, also while its disk is away.
//! - A load is published only if the entry still names its version and content.
//!
//! `entries` has the state, `command` and `apply` change it, and `read` queries it.
//! `backlog`, `spills`, `loads` and `moves` plan the leader's jobs, and `grace` keeps eviction from overtaking them.
//! `victims` chooses the entries that the metadata budget has no room for.

mod apply;
mod backlog;
mod command;
mod entries;
mod grace;
mod loads;
mod moves;
mod read;
mod spills;
mod victims;

pub use backlog::{Backlog, SpillJob};
pub use command::{DiskReport, TierCommand};
pub(super) use entries::Tier;
pub use entries::{DiskUsage, is_marker};
use entries::{Entry, Place};
pub use grace::WriteGrace;
pub use loads::{Loadable, PlannedDiskLoad};
pub use moves::{DiskFrame, DiskMove, DiskMoveBatch};
pub use spills::{SpillPlanner, SpillTarget, SpillTargets, SpilledFrame, Unspilled, Writing};
