//! How clients, data nodes and tools reach a cluster.
//!
//! - [`ClusterView`] and [`MetaMembers`] hold the keyring and the known nodes of the current generation.
//! - [`Channels`] keeps one gRPC channel per address, and a [`Link`] sends small calls over one stream on it.
//! - [`LeaderSearch`] decides which meta node to try next, and when. It does no I/O and reads no clock.
//! - [`Leaders`] caches the leader of each group and drives the search.
//! - [`drain_tracker`] decides from the leaders' replies when a draining data node can stop.
//!
//! Callers send the requests and build their own error messages.

#![warn(missing_docs)]

mod channels;
pub mod drain_tracker;
mod failure;
mod leaders;
mod loopback;
mod members;
mod multiplex;
mod search;
mod view;

pub use channels::{Channels, Link, with_timeout};
pub use failure::{AttemptError, AttemptFailure};
pub use leaders::{CallFailed, CallPolicy, Leaders};
pub use loopback::loopback_warning;
pub use members::MetaMembers;
pub use search::{AttemptLimit, BACKOFF, LeaderSearch, Step};
pub use view::ClusterView;

/// The directory's Raft group.
pub const DIRECTORY: u32 = 0;
