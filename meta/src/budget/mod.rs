//! The tasks behind the metadata budget. `quarry-meta-state` counts and divides it, and `shard/admission.rs` enforces it.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `voters` | finding the smallest budget, full disks and volatile folders among the voters |
//! | `evictor` | evicting the cached records of namespaces at their limit |
//! | `status` | what health learns of the budget |

mod evictor;
mod status;
mod voters;

pub(crate) use evictor::run_evictor;
pub(crate) use status::status;
pub(crate) use voters::{Voters, own_capacity};
