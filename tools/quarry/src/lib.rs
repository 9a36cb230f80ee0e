//! Code shared by the `quarry` binary, the other tools and the tests: configuration, identities, local clusters, admin
//! RPCs and metrics.
#![warn(missing_docs)]

pub mod admin;
pub mod build;
pub mod config;
pub mod credentials;
mod failures;
pub mod identity;
pub mod key_form;
pub mod local;
pub mod master_key;
pub mod metrics;
pub mod named;

pub use quarry_tools_common::{exit, machine, output, size, span, stderr, stdout};
