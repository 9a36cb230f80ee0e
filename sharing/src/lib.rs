//! How the clients of one bottleneck share it (decision 0086).
//!
//! A data node's queue of readers and a shard's queue of writers use the same rules. [`Shares`] keeps namespaces
//! equal, and [`SlowHosts`] finds the hosts that their own link limits. Callers supply the time.
#![warn(missing_docs)]

mod rate;
mod shares;
mod slow_hosts;

pub use rate::Rate;
pub use shares::Shares;
pub use slow_hosts::{SlowHosts, Transfer};

/// The address from which a client connects. `None` if the transport has none.
pub type Host = Option<std::net::IpAddr>;
