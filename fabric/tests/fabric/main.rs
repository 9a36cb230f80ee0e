//! Tests on the real provider, over loopback. Peers that must be stopped or killed run in separate processes.

#![expect(clippy::unwrap_used, reason = "tests and their helpers may panic")]

mod baseline;
mod basics;
mod fake;
mod fences;
mod library;
mod many;
mod peers;
mod pieces;
mod refusals;
mod support;
