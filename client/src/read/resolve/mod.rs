//! Resolves keys to verified descriptors.
//!
//! `batcher.rs` joins concurrent resolves, and `requests.rs` sends them to the shards. `proof.rs` and `signatures.rs`
//! verify the replies, and `cache.rs` keeps the descriptors until their leases end.
//! The leased hits of a lookup are in `runs.rs`, and `pending_proof.rs` verifies them when they are read.

pub(crate) mod batcher;
pub(crate) mod cache;
mod pending_proof;
pub(crate) mod proof;
mod requests;
pub(crate) mod runs;
pub(crate) mod signatures;

pub(crate) use requests::{
    ResolveOptions, by_shard, call, current_version, each_shard, encode_keys, lease_span, probe, verify_reply,
};
