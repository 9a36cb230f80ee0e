//! The node's relation to the meta nodes: registration, heartbeats, keys and its view of the cluster.
//!
//! `view` holds keys and addresses, and `meta_client` calls the meta nodes. `sync` applies their replies and voids
//! memory when the generation changes. `revoked` keeps revoked credentials across restarts. `peers` finds the data
//! nodes that this one cannot reach.

pub(crate) mod heartbeat;
pub(crate) mod meta_client;
mod names;
pub(crate) mod peers;
pub(crate) mod re_sign;
pub(crate) mod registration;
pub(crate) mod revoked;
pub(crate) mod sync;
pub(crate) mod view;
