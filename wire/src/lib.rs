//! Types shared by all Quarry processes: ids, units, frames, signed statements and limits.
//!
//! This crate defines layouts and verification. It performs no I/O and uses no clock or randomness. Layouts are
//! documented in their modules and in `docs/internals/wire.md`. A released layout never changes; a new version is added
//! instead.
//!
//! Maintains *Nothing unsigned* (see [`keyring`]) and provides the checks for *No wrong value* (see [`frame`]).
#![warn(missing_docs)]

pub mod attestation;
pub mod backoff;
mod batch_verify;
pub mod canonical;
pub mod certificate;
pub mod frame;
pub mod grant;
pub mod ids;
pub mod key;
pub mod keyring;
pub mod limits;
pub mod manifest;
pub mod merkle;
pub mod object;
pub mod owner;
pub mod page;
pub mod region;
pub mod runs;
pub mod signed;
pub mod units;
pub mod version;
