//! How the clients of one bottleneck share it (decision 0086).
//!
//! A data node's readers and a shard's writers each wait in a [`FairQueue`]. Its [`Shares`] keep namespaces equal, and
//! [`SlowHosts`] finds the hosts that their own link limits. This crate performs no I/O, and callers supply the time.
#![warn(missing_docs)]

mod queue;
mod rate;
mod shares;
mod slow_hosts;

pub use queue::{FairQueue, Line, LineId, Lines, Place};
pub use rate::Rate;
pub use shares::Shares;
pub use slow_hosts::{SlowHosts, Transfer};

/// The address from which a client connects. `None` if the transport has none.
pub type Host = Option<std::net::IpAddr>;
