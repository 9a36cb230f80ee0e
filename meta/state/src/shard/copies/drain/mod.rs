//! Plans the moves of `cache` values off draining nodes. Planning is pure and runs outside apply.
//!
//! A value leaves by an ordinary move (`moves.rs`) to a slab in which other nodes replace its draining holders. The
//! draining nodes are replicated state and everything else derives from the slabs, so any leader can continue a drain.
//!
//! `scan` finds the values, and `planner` consumes the resulting [`Backlog`].

mod planner;
mod scan;

pub use planner::{Job, Limits, Obstacle, Planned, Step};
pub use scan::{Backlog, OpenGrant, Remaining};
use scan::{Group, Recency, Source, consume};
