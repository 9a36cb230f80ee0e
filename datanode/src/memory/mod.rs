//! The node's registered memory, and the endpoints through which peers write and read it.

pub mod claims;
pub(crate) mod clock;
#[cfg(test)]
mod fences;
pub(crate) mod holdings;
pub(crate) mod lanes;
pub(crate) mod lock_budget;
pub(crate) mod readers;
pub(crate) mod regions;
pub(crate) mod rotations;
pub(crate) mod store;
