//! The page journal: append-only, synced segment files and an index of the pages in them.
//!
//! The journal stores and verifies pages. The shards decide which pages it keeps.
//! `docs/internals/formats.md` has the layout.
//!
//! Invariants:
//!
//! - A page enters the index only after its record is synced.
//! - No write touches a block that holds a synced record, and no process appends to a segment of an earlier process.
//! - A segment is recycled only if it has no live page and precedes the checkpoint, so replay does not need it.
//! - After a failed write or sync, or the removal of its folder, the journal writes and acknowledges nothing.
//! - With keys, the journal writes no plain key or payload, and all records of a segment have one data key.
//!
//! The modules form layers:
//!
//! 1. Bytes: `record`, `blocks`, `encrypted`, `checkpoint`, `buffer` and `batch`.
//! 2. Decisions without I/O: `index`, `scan`, `space` and `latency`.
//! 3. The synchronous, deterministic core over a [`Disk`]: `files`, `recover`, `inspect`, `contents`,
//!    `shortcuts`, `head` and `log`.
//! 4. The asynchronous driver: `writer` is the thread that owns the [`Log`], and `handle` sends it requests.
//!    `read_queue` admits its large reads. `located` reads a page without taking a lock.

mod config;
mod contents;
pub(crate) mod disk;
mod error;
mod format;
mod handle;
mod index;
mod inspect;
mod located;
mod log;
#[cfg(any(test, feature = "sim"))]
mod mutant;
mod read_queue;
mod recover;
mod reservation;
mod room;
mod shortcuts;
#[cfg(test)]
mod tests;

pub use config::JournalConfig;
pub use contents::{Contents, Health, Scrubbed, Status};
#[cfg(any(test, feature = "sim"))]
pub use disk::sim::SimDisk;
pub use disk::{Disk, DiskSpace};
pub(crate) use disk::{
    folder::{Folder, space_of},
    latency::Pace,
};
pub use error::JournalError;
pub use format::batch::Batch;
pub(crate) use format::blocks::{BLOCK_BYTES, BlockSums, blocks_around};
pub(crate) use format::record::checksum;
pub use format::record::{RECORD_OVERHEAD_BYTES, record_bytes};
pub use handle::Journal;
pub use inspect::{
    CheckpointReport, PageReport, Report, SegmentReport, inspect, inspect_disk, inspect_disk_with, inspect_with,
    read_evidence,
};
pub(crate) use located::Located;
pub use log::Log;
#[cfg(any(test, feature = "sim"))]
pub use mutant::Mutant;
pub use recover::Finding;
#[cfg(test)]
pub(crate) use reservation::Ledger;
pub use reservation::Reservation;
pub use room::check_room_for_encryption;
pub(crate) use shortcuts::PlainPage;

/// The name of the journal's folder inside a data node's folder.
pub const FOLDER: &str = "journal";
