//! The node's registered memory, and the endpoints through which peers write and read it.
//!
//! [`claims`] decides which writer may write which bytes, without I/O. `lanes` and `readers` are the endpoints that
//! enforce it. `holdings` combines the three, and `store` shares them behind one lock. `ports` and `mappings` keep
//! an old key from working again. Each of the `rails` has lanes, readers and ports of its own. `zeroing` hides a
//! slab's earlier contents from a limited writer, and `confirmed` lists the bytes that a limited reader may get.
//! `reservations` has the journal space of the armed grants. `local_path` lets clients on this host reach the same
//! endpoints through shared memory.

pub(crate) mod arm_refusals;
pub mod claims;
pub(crate) mod clock;
pub(crate) mod confirmed;
#[cfg(test)]
mod fences;
pub(crate) mod holdings;
pub(crate) mod lanes;
pub(crate) mod local_path;
pub(crate) mod lock_budget;
pub(crate) mod mappings;
pub(crate) mod ports;
pub(crate) mod probe_target;
pub(crate) mod rail_search;
pub(crate) mod rail_upkeep;
pub(crate) mod rails;
pub(crate) mod readers;
pub(crate) mod released;
mod reservations;
pub(crate) mod rotations;
pub(crate) mod slot_ledger;
pub(crate) mod store;
pub(crate) mod zeroing;
