//! The node's side of the offer dialogue with one shard, as a state machine without I/O or a clock.
//!
//! The node offers its pages, and the shard answers keep, forget or undecided. The dialogue keeps *Durable means
//! durable* by these rules:
//!
//! - A report offers only pages that the journal holds when the report is built.
//! - An inventory enumerates the pages after its `Begin` was answered, and its `End` follows or accompanies the last
//!   of them. The shard takes every page that the inventory omits for lost.
//! - An order is acknowledged only after its forget record is synced.
//! - A statement stays queued until a reply confirms it, so a report with an unknown outcome is repeated.
//!
//! The caller has three duties. It finishes each [`Step`] before it requests the next. It gives every request a higher
//! sequence number than the last. When a region changes its incarnation, it finishes any [`Step::Forget`] and starts
//! new dialogues, with the shard count of the new incarnation's generation.
//!
//! `dialogue` has the state machine.

mod dialogue;
#[cfg(test)]
mod tests;

pub use dialogue::{Dialogue, PageIndex, Reply, Report, Step};
pub use quarry_proto::v1::{report_pages_reply::Verdict, report_pages_request::Inventory};
