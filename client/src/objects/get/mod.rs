//! Reads an object from the cluster or its origin.
//!
//! `object`, `stream` and `direct` request the pages that `plan` names. `page_reader` chooses the source of each, and
//! `tally` sums their CRCs, and `recent` does so across opens. `table` has what multipart objects need besides.

pub(crate) mod direct;
pub(crate) mod object;
pub(crate) mod page_reader;
pub(crate) mod plan;
pub(crate) mod recent;
pub(crate) mod stream;
mod table;
pub(crate) mod tally;
