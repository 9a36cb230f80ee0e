//! Reads a namespace's origin through the data nodes, which hold the credentials and the cache.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `calls` | stats, listings and reads |
//! | `page` | reading one page through one node |
//! | `rendezvous` | choosing the data node |
//! | `failover` | trying the next node after a failure |

mod calls;
pub(crate) mod failover;
mod page;
pub(crate) mod rendezvous;

pub(crate) use calls::{Origin, OriginPage};
