//! Hosts on real disks and real sockets, in one process or in child processes that are killed and traced.

#![expect(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod cluster;
mod compaction;
mod crashes;
mod disks;
mod groups;
mod idle;
mod members;
mod recovery;
mod snapshots;
