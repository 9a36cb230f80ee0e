//! Endpoints and their peers.
//!
//! `post` starts operations and limits their number and duration. `progress` polls and closes an endpoint. `poller`
//! waits for network events, and `client` reopens endpoints. Callers retry failed operations.
//!
//! Calls on the endpoint hold `gate` for reading and `close` takes it for writing, so no call overlaps or follows the
//! close. Code that could re-enter (wakers, peer destructors) never runs while `gate` is held.
//!
//! `handles` defines the endpoint, its peers and the state that they share.

pub(crate) mod activity;
pub(crate) mod client;
pub(crate) mod congestion;
mod handles;
pub(crate) mod operation;
pub(crate) mod poller;
mod post;
mod progress;
pub(crate) mod shared_domains;
mod sockets;
pub(crate) mod wait;

pub(crate) use handles::{Core, PeerEntry};
pub use handles::{Endpoint, EndpointConfig, Peer};
