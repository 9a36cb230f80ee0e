//! Commits: how written frames become values.
//!
//! - `coordinator` serves a writer's commit.
//! - `confirm` is each holder's check of the frames, and `attestations` collects the holders' signatures.
//! - `quorum` decides how long a durable commit waits for its holders.
//! - `publish_batcher` sends the confirmed entries to the shard's leader.

mod attestations;
pub(crate) mod confirm;
mod coordinator;
pub(crate) mod publish_batcher;
mod quorum;

pub(crate) use coordinator::Coordinator;
