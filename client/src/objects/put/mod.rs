//! Puts an object: divides it into pages, stores them within a session and publishes them.

pub(crate) mod ledger;
pub(crate) mod page_writer;
pub(crate) mod session;
pub(crate) mod source;
pub(crate) mod writer;
