//! Memory and journal space.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `grants` | planning and signing grants; the state machine validates them |
//! | `lending`, `reclaimer` | lending and returning extents (*Nothing leaks*) |
//! | `eviction` | keeping memory free |
//! | `purger` | finishing the deletes of namespaces |
//! | `recent` | the recently leased values, which eviction preserves |
//! | `journals` | journal space for durable grants; the data node reserves it |

pub(crate) mod eviction;
pub(crate) mod grants;
pub(crate) mod journals;
pub(crate) mod lending;
pub(crate) mod purger;
pub(crate) mod recent;
pub(crate) mod reclaimer;
