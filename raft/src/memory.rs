//! What a host knows about the memory of its process, and what follows from it.

use std::fmt::Debug;

/// The log database's cache takes one in this many bytes of the memory, within the bounds below. Replication and the
/// apply loop read from the logs' tails, so the cache only needs the pages that are being written.
const CACHE_SHARE: u64 = 32;
const CACHE_BYTES_MIN: u64 = 4 << 20;
pub(crate) const CACHE_BYTES_MAX: u64 = 32 << 20;

/// The memory of the process. The application implements it, because it owns the allocator.
pub trait ProcessMemory: Debug + Send + Sync + 'static {
    /// The most memory that the process may use, if that is known.
    fn total_bytes(&self) -> Option<u64>;

    /// The memory that it uses now, if that is known.
    fn resident_bytes(&self) -> Option<u64>;

    /// Returns freed memory to the system. Called after a whole state was dropped.
    fn release_freed(&self);
}

impl dyn ProcessMemory {
    /// A suitable [`HostConfig::log_cache_bytes`](crate::HostConfig::log_cache_bytes).
    pub fn log_cache_bytes(&self) -> u64 {
        let share = self.total_bytes().map_or(CACHE_BYTES_MAX, |total| total / CACHE_SHARE);
        share.clamp(CACHE_BYTES_MIN, CACHE_BYTES_MAX)
    }

    /// Whether a second copy of the states might not fit.
    pub(crate) fn is_short(&self) -> bool {
        self.resident_bytes().zip(self.total_bytes()).is_some_and(|(resident, total)| resident > total / 2)
    }
}

/// The default [`ProcessMemory`], with which a host assumes that there is enough.
#[derive(Debug, Default, Clone, Copy)]
pub struct UnknownMemory;

impl ProcessMemory for UnknownMemory {
    fn total_bytes(&self) -> Option<u64> {
        None
    }

    fn resident_bytes(&self) -> Option<u64> {
        None
    }

    fn release_freed(&self) {}
}
