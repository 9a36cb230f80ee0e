//! `quarry bench` and `quarry demo`.
//!
//! This crate does not depend on the daemons or their configuration, so a change there does not rebuild it. The
//! `quarry` binary supplies local clusters through [`cluster::Launcher`].
//!
//! The entry points return boxed futures. The body of a plain `async fn` would be compiled again with the binary.

pub mod bench;
pub mod cluster;
pub mod demo;
mod scratch;
