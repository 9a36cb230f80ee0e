//! The harness of the cluster suites, which run real processes and libfabric on loopback.
//!
//! It starts, shares and removes clusters, and exposes the individual steps of the write protocol. It uses no fixed
//! sleeps: every wait polls a condition and names that condition on timeout.

pub mod bare;
pub mod calls;
pub mod cluster;
pub mod limited;
pub mod memory;
pub mod network;
pub mod raw;
mod raw_messages;
pub mod relay;
pub mod rounds;
pub mod seed;
pub mod sockets;
pub mod strace;
pub mod tools;
pub mod untrusted_client;
pub mod victim;
pub mod wait;

pub use cluster::{Shared, TestCluster, shared, shared_without_tls};
pub use quarry_local::{LocalSpec, Member, Signal};
pub use seed::Seed;
pub use wait::{eventually, soon};
