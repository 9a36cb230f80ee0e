//! The benchmarks. Each module has a `run` that adds its rows to the session.

pub(super) mod calls;
pub(super) mod durable;
pub(super) mod fabric;
pub(super) mod failover;
pub(super) mod frozen;
pub(super) mod full;
pub(super) mod object;
