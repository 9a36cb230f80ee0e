//! The state of this client's paths to the data nodes, so that only one wait is spent on each bad path.
//!
//! A failed transfer makes its node a *suspect*, which `endpoints/monitor.rs` probes. A path that fails its probe is
//! *broken* until it passes another. Grants avoid it, writes on it fail at once, and reads prefer other copies.
//!
//! A client that [skips silent nodes](crate::Client::skip_silent_nodes) does more. It probes while it waits, it ends
//! the waits on a broken or slow path, and it skips even the last copy of a value. `table.rs` makes the decisions.
//! `tracker.rs` shares them among the client's tasks.
//!
//! See `docs/internals/slow-nodes.md` for all rules about slow and failed nodes.

mod table;
mod tracker;

pub(crate) use table::Limits;
pub(crate) use tracker::Paths;

/// Whether a transfer writes to a data node or reads from it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) enum Direction {
    Write,
    Read,
}

/// What a caller waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Traffic {
    Call,
    Transfer(Direction),
}
