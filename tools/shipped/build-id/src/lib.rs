//! The build id and version.

/// A hash of all sources of this build, identical in the programs and their tests.
pub const BUILD_ID: &str = env!("QUARRY_BUILD_ID");

/// The output of `quarry --version`.
pub const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (build ", env!("QUARRY_BUILD_ID"), ")");
