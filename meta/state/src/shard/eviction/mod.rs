//! Eviction of whole slabs: the commands, and the choice of victims.
//!
//! | module | responsibility | invariants |
//! | --- | --- | --- |
//! | `evict` | eviction of whole slabs | *Fresh space*, *Leases hold* |
//! | `cold` | a quarantine that counts from the slab's own last lease | *Leases hold* |
//! | `victims`, `headroom`, `candidates` | choosing the slabs to evict | |

pub(super) mod candidates;
pub(super) mod cold;
pub(super) mod evict;
pub(super) mod headroom;
pub(super) mod victims;
