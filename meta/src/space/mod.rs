//! Memory and journal space.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `reclaimer` | returning extents (*Nothing leaks*) |
//! | `eviction` | keeping memory free |
//! | `purger` | finishing the deletes of namespaces |
//! | `journals` | journal space for durable grants; the data node reserves it |

pub(crate) mod eviction;
pub(crate) mod journals;
pub(crate) mod purger;
pub(crate) mod reclaimer;
