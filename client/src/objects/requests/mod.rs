//! Requests to the shards, which hold the manifests, and through the data nodes to the origin.

pub(super) mod origin;
pub(super) mod pages;
pub(crate) mod shards;
