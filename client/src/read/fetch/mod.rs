//! Reads located values over the fabric: plans a round of reads, executes it, and repeats for the copies that failed.
//!
//! `fetcher.rs` runs the rounds. `plan.rs` chooses the copies by the `backlog.rs` of their nodes, `schedule.rs` orders
//! their reads, and `execution.rs` performs them through `post.rs`, cut up by `parts.rs` and spread by `stripes.rs`.
//! `hedge.rs` decides when to read a second copy, `renewal.rs` renews the leases of slow reads, and `records.rs` finds a
//! new read key after a failure. `source.rs` lets the data nodes serve a client that has no keys. `reports.rs` tells them
//! about reads that have used much of their time. `mapped.rs` copies from a node on this host.

mod backlog;
pub(crate) mod execution;
mod fetcher;
pub(crate) mod hedge;
mod mapped;
mod parts;
pub(crate) mod plan;
mod post;
pub(crate) mod records;
mod renewal;
mod reports;
mod schedule;
mod source;
pub(crate) mod stripes;

pub(crate) use fetcher::{Call, Fetcher};
