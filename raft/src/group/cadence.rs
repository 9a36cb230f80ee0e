//! Tracks the sizes of one replica's state and log, and decides whether a snapshot that is due by its number of entries
//! is worth writing. The compactor reads the same sizes to limit the log by bytes.
//!
//! A large state waits for a log of half its size. Snapshots then write at most twice as many bytes as the log, and a
//! follower that is sent one has time to install it before the entries after it are purged.

use std::time::Duration;

use tokio::time::Instant;

use crate::compaction::log_sizes::LogSizes;

/// A snapshot up to this size is cheap, and never deferred.
const CHEAP_BYTES: u64 = 16 << 20;
/// What an entry costs in the log besides its command.
const ENTRY_BYTES: u64 = 64;

/// The sizes of one replica's newest snapshot and of the log after it.
#[derive(Default)]
pub(crate) struct Cadence {
    snapshot_bytes: u64,
    /// When `snapshot_bytes` was recorded, or the snapshot that will update it began.
    sized_at: Option<Instant>,
    log_bytes: u64,
    is_requested: bool,
    is_blocked: bool,
    /// The whole log, including the entries before the snapshot.
    pub(crate) sizes: LogSizes,
}

impl Cadence {
    pub(crate) fn record_entry(&mut self, index: u64, command_bytes: usize) {
        let bytes = ENTRY_BYTES + command_bytes as u64;
        self.log_bytes += bytes;
        self.sizes.record(index, bytes);
    }

    /// Notes the size of a snapshot that was written, installed or only counted.
    pub(crate) fn record_size(&mut self, bytes: u64) {
        self.snapshot_bytes = bytes;
        self.sized_at = Some(Instant::now());
    }

    pub(crate) fn snapshot_bytes(&self) -> u64 {
        self.snapshot_bytes
    }

    /// How old [`Self::snapshot_bytes`] is.
    pub(crate) fn age(&self) -> Duration {
        self.sized_at.map_or(Duration::MAX, |at| at.elapsed())
    }

    pub(crate) fn log_bytes(&self) -> u64 {
        self.log_bytes
    }

    /// Makes the next snapshot due whatever the sizes, because a caller has asked for one.
    pub(crate) fn request(&mut self) {
        self.is_requested = true;
    }

    /// Defers even a requested snapshot, while it might not fit the disk.
    pub(crate) fn set_blocked(&mut self, is_blocked: bool) {
        self.is_blocked = is_blocked;
    }

    pub(crate) fn is_due(&self) -> bool {
        if self.is_blocked {
            return false;
        }
        self.is_requested || self.snapshot_bytes <= CHEAP_BYTES || self.log_bytes >= self.snapshot_bytes / 2
    }

    /// Notes that a snapshot covers all entries so far.
    pub(crate) fn restart(&mut self) {
        self.log_bytes = 0;
        self.is_requested = false;
        self.sized_at = Some(Instant::now());
    }
}
