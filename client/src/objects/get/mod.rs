//! Reads an object from the cluster or its origin.
//!
//! `object` and `stream` request pages, `page_reader` chooses the source of each, and `tally` sums their CRCs.

pub(crate) mod object;
pub(crate) mod page_reader;
pub(crate) mod stream;
pub(crate) mod tally;
