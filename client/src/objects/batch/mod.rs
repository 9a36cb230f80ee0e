//! Lets the concurrent calls of a handle and its clones share requests.
//!
//! Each call keeps its own steps. A step that finds others in flight joins a batch (`batcher`), which one of `requests`
//! sends. A step that its batch has not settled is repeated alone, so every retry and error is that of a single call.
//! `many` runs the calls of a list concurrently.

mod batcher;
mod many;
mod requests;

pub(crate) use batcher::{Flight, Turn};
pub(crate) use requests::{Batches, PAGE_BYTES_MAX};
