//! The benchmarks. Each module has a `run` that adds its rows to the session.

pub(super) mod calls;
pub(super) mod durable;
pub(super) mod fabric;
pub(super) mod frozen;
pub(super) mod full;
pub(super) mod lifecycle;
pub(super) mod meta;
pub(super) mod object;
pub(super) mod small;
