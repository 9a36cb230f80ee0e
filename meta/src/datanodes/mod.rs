//! What a meta node knows about the data nodes, and how it calls them and checks their signatures.

pub(crate) mod attestations;
pub(crate) mod duplicates;
pub(crate) mod holders;
pub(crate) mod liveness;
pub(crate) mod purge;
pub(crate) mod revocations;
