//! Spreads transfers over the rails of each data node, and moves them off a rail that has failed.
//!
//! A client starts on the rail that the region records name, so a node with one rail costs it no wait. It asks for the
//! others once an Arm mentions them, it has read a few MiB, or a transfer stalls or fails.
//!
//! A rail has *failed* if it fails reads or writes while its node answers calls, or is far slower than another. That never
//! counts against the node. `host.rs` and `pairing.rs` find the local address for each rail, and `table.rs` chooses among
//! them. `trial.rs` tests a rail, for `monitor.rs` in the background and for `survey.rs` on request.
//! The rest of the client calls `selector.rs`.

pub(crate) mod host;
pub(crate) mod monitor;
mod pairing;
mod selector;
pub(crate) mod survey;
mod table;
mod trial;

pub(crate) use pairing::Route;
pub(crate) use selector::{HAS_CARD, Job, RailKey, Rails};
pub(crate) use trial::{LAG_MIN, SLOWER_MAX};
