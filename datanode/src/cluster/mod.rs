//! What the node knows of the cluster, and its calls to the meta nodes.
//!
//! `view` holds keys and addresses, and `meta_client` makes the calls. `revoked` and `joined` keep
//! across restarts what a restored cluster needs to know.

pub(crate) mod identity;
pub(crate) mod joined;
pub(crate) mod meta_client;
pub(crate) mod names;
pub(crate) mod registration;
pub(crate) mod revoked;
mod small_file;
pub(crate) mod view;
