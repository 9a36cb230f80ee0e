//! The `Durability` service, which has the calls about durable values and drains.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `server` | the entry point of each call, `Locate` and `Evacuate` |
//! | `reports` | the pages that data nodes offer |
//! | `positions` | history positions |
//! | `orphans` | listing and deciding orphans |
//! | `drains` | the progress of a drain |

mod drains;
pub(crate) mod orphans;
pub(crate) mod positions;
pub(crate) mod reports;
mod server;

pub(crate) use server::{DurabilityService, located};
