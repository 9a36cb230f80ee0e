//! Eviction of whole slabs: the commands, and the choice of victims.
//!
//! | module | responsibility | invariants |
//! | --- | --- | --- |
//! | `evict` | eviction of whole slabs | *Fresh space*, *Leases hold* |
//! | `cold` | a quarantine that counts from the slab's own last lease | *Leases hold* |
//! | `victims`, `headroom`, `candidates`, `clearing` | choosing the slabs to evict | |
//! | `metadata` | choosing the slabs to evict for the metadata budget | |
//! | `view` | the slabs as planners see them: which can be evicted, and when their memory is free | |
//! | `ages` | the leader's queues of slabs by age | |
//! | `demand` | the slot sizes in use, and the size of new slabs | |

pub(super) mod ages;
pub(super) mod candidates;
mod clearing;
pub(super) mod cold;
pub(super) mod demand;
pub(super) mod evict;
pub(super) mod headroom;
mod metadata;
pub(super) mod victims;
pub(super) mod view;
