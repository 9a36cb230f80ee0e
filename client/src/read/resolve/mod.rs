//! Resolves keys to verified descriptors.
//!
//! `batcher.rs` joins concurrent resolves, and `requests.rs` sends them to the shards. `proof.rs` and `signatures.rs`
//! verify the replies, and `cache.rs` keeps the descriptors until their leases end.

pub(crate) mod batcher;
pub(crate) mod cache;
pub(crate) mod proof;
mod requests;
pub(crate) mod signatures;

pub(crate) use requests::{
    ResolveOptions, all, by_shard, call, current_version, each_shard, encode_keys, probe, verify_reply,
};
