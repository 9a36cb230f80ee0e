//! `GrantWith` and `GrantPages`: allocate a slab, and start lending, eviction or compaction if there is no room for it.
//!
//! Writers call them on a shard's leader, for values and for the pages of objects. `Terms` are the options of a durable
//! put, whose holders also need journal space. A *terminal* shortage is one that waiting cannot end, so the client does
//! not retry.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `allocator` | the steps of one grant, and how many slots it gets |
//! | `holders` | the order in which nodes are preferred |
//! | `room` | planning and proposing, with the waits for memory and quota |

mod allocator;
mod holders;
mod room;

pub(crate) use allocator::{Allocator, Contents, Waiter};
