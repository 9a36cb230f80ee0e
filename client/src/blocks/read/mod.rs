//! Runs the two jobs that read: lookups and loads.
//!
//! `lookup` finds blocks piece by piece and locks them, and `search` makes the calls for one piece. `load` reads the
//! hits into the engine's memory.

pub(super) mod load;
pub(super) mod lookup;
mod search;
