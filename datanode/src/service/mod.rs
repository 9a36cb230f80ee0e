//! What a data node answers to others.
//!
//! `server` routes gRPC calls, `probe` answers queries for readiness and status, and `encryption` tracks which data
//! keys are in use.

pub(crate) mod encryption;
pub(crate) mod probe;
mod server;

pub(crate) use server::{Service, serve};
