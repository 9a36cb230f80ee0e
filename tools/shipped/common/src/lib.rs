//! Code that `quarry`, `raft-admin` and the benchmarks share: exit codes, output, argument parsers and host facts.
//!
//! This crate does not depend on the daemons or their configuration, so a change there does not rebuild the benchmarks.
#![warn(missing_docs)]

pub mod completions;
pub mod exit;
pub mod fabric_args;
pub mod key_form;
pub mod machine;
pub mod member;
pub mod named;
pub mod output;
pub mod owner;
pub mod size;
pub mod span;
pub mod stderr;
pub mod stdout;
pub mod traffic;
