//! Reads an object from the cluster or its origin.

pub(crate) mod object;
pub(crate) mod page_reader;
pub(crate) mod stream;
pub(crate) mod tally;
