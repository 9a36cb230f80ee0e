//! Keeps the blocks that a lookup has found readable until the engine has loaded them.
//!
//! A `hit` is one such block with its pin or lease. `locks` holds the hits until the engine unlocks them, and
//! `late_pins` pins a leased hit that waits long for its load.

pub(super) mod hit;
pub(super) mod late_pins;
pub(super) mod locks;
