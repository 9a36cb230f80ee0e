//! Tests of statement verification and wire format compatibility.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod recorded;
mod runs;
mod statements;
