//! Decides whether a snapshot that is due by its number of entries is worth writing.
//!
//! A large state waits for a log of half its size. Snapshots then write at most twice as many bytes as the log, and a
//! follower that is sent one has time to install it before the entries after it are purged.

/// A snapshot up to this size is cheap, and never deferred.
const CHEAP_BYTES: u64 = 16 << 20;
/// What an entry costs in the log besides its command.
const ENTRY_BYTES: u64 = 64;

/// The sizes of one replica's newest snapshot and of the log after it.
#[derive(Default)]
pub(crate) struct Cadence {
    snapshot_bytes: u64,
    log_bytes: u64,
    is_requested: bool,
}

impl Cadence {
    pub(crate) fn record_entry(&mut self, command_bytes: usize) {
        self.log_bytes += ENTRY_BYTES + command_bytes as u64;
    }

    pub(crate) fn record_snapshot(&mut self, bytes: u64) {
        self.snapshot_bytes = bytes;
    }

    /// Makes the next snapshot due whatever the sizes, because a caller has asked for one.
    pub(crate) fn request(&mut self) {
        self.is_requested = true;
    }

    pub(crate) fn is_due(&self) -> bool {
        self.is_requested || self.snapshot_bytes <= CHEAP_BYTES || self.log_bytes >= self.snapshot_bytes / 2
    }

    /// Notes that a snapshot covers all entries so far.
    pub(crate) fn restart(&mut self) {
        self.log_bytes = 0;
        self.is_requested = false;
    }
}
