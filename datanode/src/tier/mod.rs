//! The disk tier: `cache` values on a local disk, from which they return to memory.
//!
//! Shard leaders decide what is spilled and loaded, and keep the only index.
//!
//! - `calls` serves their spills and loads, and `moves` their copies between two nodes' disks.
//! - `writes` appends frames within the write limit, which `budget` computes.
//! - `disk_tier` keeps the ring open and runs its I/O. `state` is what it knows about the disk.
//! - `ring` stores the frames in files, and `label` records who owns them.

mod budget;
pub(crate) mod calls;
mod disk_tier;
mod label;
pub(crate) mod metrics;
mod moves;
mod ring;
#[cfg(feature = "sim")]
pub(crate) mod sim;
mod state;
#[cfg(test)]
mod tests;
mod writes;

pub(crate) use disk_tier::DiskTier;
