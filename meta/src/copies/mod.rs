//! Background jobs that copy values: moves, loads from journals, and repair.

pub(crate) mod backoff;
pub(crate) mod loader;
pub(crate) mod moves;
pub(crate) mod pacer;
pub(crate) mod repair;
pub(crate) mod replenish;
