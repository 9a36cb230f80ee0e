//! Control plane crashes: leader kills under load, full restarts, lagging followers and lost disks.
//!
//! The tests check that acknowledged writes survive, that replicas converge, and that a write is acknowledged only
//! after a quorum has synced it. The `faults` suite covers failures of data nodes and writers.

mod leaders;
mod load;
mod lost_folders;
mod outdated;
mod recovery;
mod restarts;
mod snapshots;
mod sync;
