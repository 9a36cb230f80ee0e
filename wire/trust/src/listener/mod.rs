//! Assembles the authentication, authorization and limits of a gRPC listener.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `policy` | the parts from which a node builds its server |
//! | `accept` | TLS handshakes |
//! | `connections` | the limits on connections |
//! | `admission` | the limits on calls and on their bytes |
//! | `budget` | the counters behind those limits |

pub(crate) mod accept;
pub(crate) mod admission;
mod budget;
pub(crate) mod connections;
mod policy;

pub(crate) use policy::describe_metrics;
pub use policy::{ListenerPolicy, listen};
