//! The `Registry` service, through which data nodes join the cluster and report their state.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `server` | the entry point of each call, and the registration of regions |
//! | `roll_call` | the revocation lists that data nodes bring back after a restore |
//! | `heartbeat` | heartbeats |
//! | `stops` | the drain of a node that stops |
//! | `damage` | reports of damaged copies |
//! | `re_sign` | the rotation of signing keys |

pub(crate) mod damage;
mod heartbeat;
pub(crate) mod re_sign;
mod roll_call;
mod server;
mod stops;

pub(crate) use server::RegistryService;
