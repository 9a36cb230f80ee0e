//! Changes to the copies of a stored value: moving, adding, re-signing and removing them.
//!
//! | module | responsibility | invariants |
//! | --- | --- | --- |
//! | `moves` | moving values between slabs | *No wrong value*, *Leases hold* |
//! | [`replenish`] | planning new copies of `cache` values | |
//! | [`drain`] | planning the moves of `cache` values off draining nodes | |
//! | `damage` | removal of damaged copies | *No partial copies* |
//! | `re_sign` | replacing signatures after key rotation | *Nothing unsigned* |
//! | `revoked` | removal of copies signed by a revoked key | *Nothing unsigned* |

pub(super) mod damage;
pub mod drain;
pub(super) mod moves;
pub(super) mod re_sign;
pub mod replenish;
pub(super) mod revoked;
