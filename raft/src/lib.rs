//! Many Raft groups on one log: consensus behind a few traits.
//!
//! A [`Host`] runs one node's replicas of all groups. A [`Group`] replicates a [`Machine`] through commands, which are
//! opaque bytes here. The API exposes neither the Raft library nor the log database.
//!
//! Invariants:
//! - *Acknowledged is on disk*: a vote or entry counts only after the journal's `fdatasync` (`store/committer`).
//! - *A failed sync is final*: the host acknowledges nothing after it and does not retry.
//! - *Most errors are indeterminate*: only a refusal before the append proves that a command was not applied
//!   ([`ProposeError`]).
//! - *Whole or absent*: a snapshot file gets its final name only when complete and synced (`store/snapshot`).
//! - *State and index together*: a reader sees a machine and the index that it has applied ([`Group::with`]).
//! - *No vote without its log*: a node that lost its folder refuses all peers ([`Host::require_mark`]).
//! - *No silent loss*: a folder that lacks a synced vote or entry does not open (`store/journal`, `store/checkpoint`).
//! - *Room to compact*: the log is bounded in bytes, and a disk counts as full while snapshots still fit (`compaction`).
//! - A restarted leader does not lead again without an election; a group serves only after it was recovered.
//!
//! The application provides command semantics, time, authorization and TLS (through [`Connect`] and its server).

mod compaction;
mod config;
mod error;
mod folder;
mod group;
mod host;
mod ids;
mod machine;
mod memory;
mod metrics;
#[cfg(feature = "sim")]
pub mod sim;
mod store;
mod transport;
mod types;
mod versions;

pub use compaction::space::{DiskLevel, DiskSpace};
pub use config::{Connect, DiskSync, Fdatasync, HostConfig, Timing};
pub use error::{LeaderHint, ProposeError, RaftError, ReadError};
pub use folder::mark::{FolderId, MarkStatus, Roster};
pub use folder::offline::{FoundEntry, FoundGroup, FoundKind, FoundVote, LogPosition, Offline, Seed, create_folder};
pub use group::Group;
pub use group::fault::{Fault, FaultCause};
pub use group::proposals::Applied;
pub use group::reads::Frozen;
pub use group::status::{GroupStatus, Member, Role};
pub use host::Host;
pub use ids::{GroupId, LogIndex, RaftNodeId, Term};
pub use machine::{MAX_COMMAND_BYTES, Machine, SnapshotWriter};
pub use memory::{ProcessMemory, UnknownMemory};
pub use metrics::describe_metrics;
pub use store::encryption::{folder_usage, needed_keys};
pub use transport::service::{ProvedPeer, RaftService};
pub use versions::{Span, StateVersions};
