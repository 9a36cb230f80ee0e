//! Read-through: serves an origin's metadata and pages, with one request for all concurrent callers.
//!
//! A page is read and cached under its ETag, so the bytes of two revisions of an object never mix.
//!
//! `flights` shares a request among its callers, `metadata` caches the replies to head requests, and `page_cache` keeps
//! pages in files. Both caches evict by `lru`.
//!
//! `verification` knows the CRCs that pages must have, and `scan` computes missing ones. `reader` combines them to answer a call.

pub(crate) mod flights;
pub(crate) mod lru;
pub(crate) mod metadata;
pub(crate) mod page_cache;
mod page_file;
mod reader;
mod scan;
mod verification;

pub(crate) use reader::{PageStream, ReadThrough};

/// How long one request waits for the origin.
const REQUEST_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(30);
