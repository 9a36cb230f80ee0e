//! The files of a cluster's keys: its root key, the nodes' signing keys, TLS credentials and master keys.
#![warn(missing_docs)]

pub mod credentials;
pub mod identity;
pub mod master_key;
