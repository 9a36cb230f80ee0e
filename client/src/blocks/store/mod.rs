//! Runs the jobs that store blocks.
//!
//! `job` orders the steps: `inspect` finds the blocks that the cluster lacks, and `write` writes their values in slices.

mod inspect;
pub(super) mod job;
mod write;
