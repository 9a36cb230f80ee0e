//! Owned handles for libfabric objects, and one wrapper for each libfabric call.
//!
//! This module sets flags and attributes. It does not track operations, deadlines or polling. Objects are opened with
//! `FI_THREAD_SAFE`, so handles are `Send` and `Sync`. They must close in this order: endpoint, queue, address vector,
//! registrations, domain, fabric, `fi_info`. Field order ensures that within a struct, and `Arc`s between structs.
//!
//! - `info` finds a provider and reads its attributes.
//! - `domain` opens it and registers memory.
//! - `endpoint` posts operations and reads their completions.
//! - `handle` closes objects and converts error numbers.
//!
//! *Region* and *descriptor* have libfabric's meanings here: any registered memory, and its handle for local
//! operations. An *address vector* is an endpoint's table of peers.

mod domain;
mod endpoint;
mod handle;
mod info;

pub(crate) use domain::{Domain, Region};
pub(crate) use endpoint::{
    Completion, CompletionError, Completions, Direction, Piece, PostRequest, RawEndpoint, WaitObject,
};
pub(crate) use handle::{library_error, strerror};
pub(crate) use info::{BindAddress, Info, discover, version};
