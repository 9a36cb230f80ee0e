//! Lets the concurrent calls of one handle share requests.
//!
//! Each call keeps its own steps. At a step it joins a batch (`batcher`), which one of `requests` sends. A step that
//! its batch has not settled is repeated alone, so every retry and error is that of a single call. `many`
//! runs the calls of a list concurrently.

mod batcher;
mod many;
mod requests;

pub(crate) use requests::{Batches, PAGE_BYTES_MAX};
