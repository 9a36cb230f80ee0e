//! Decides how large a node's log may be, and whether its disk is full. `compactor.rs` measures and acts.
//!
//! Invariant *Room to compact*: a disk counts as full while a snapshot of every group still fits.

/// What a snapshot must leave free, so that the log database can go on writing.
pub(crate) const SLACK_BYTES: u64 = 4 << 20;
/// Room for the writes that pass on a full disk, such as deletes. A tiny disk gives a quarter of its size.
const MARGIN_BYTES: u64 = 64 << 20;
/// A disk is low a tenth of its size before it is full, but a large disk only this long before.
const WARNING_BYTES: u64 = 1 << 30;
/// The log gets one in this many bytes that the next snapshots leave free. Its database takes several times its size.
const LOG_SHARE: u64 = 8;
/// A shorter log would not make its database smaller.
const LOG_BYTES_MIN: u64 = 1 << 20;
/// A generous estimate of the bytes that one byte of the log adds to a snapshot.
const GROWTH_PER_LOG_BYTE: u64 = 4;
// A log within its limit must not make the compactor count the states' bytes.
const _: () = assert!(GROWTH_PER_LOG_BYTE < LOG_SHARE);

/// How close a node is to running out of disk space.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum DiskLevel {
    /// There is enough room.
    #[default]
    Ample,
    /// The operator should make room.
    Low,
    /// The application must stop the states from growing. The node can still compact and apply deletes.
    Full,
}

/// The room on a node's disk. Both sizes are 0 until the first measurement.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskSpace {
    /// The verdict.
    pub level: DiskLevel,
    /// The free bytes, including those of the snapshot files that the node can do without.
    pub free_bytes: u64,
    /// The disk is full while fewer bytes are free.
    pub reserve_bytes: u64,
}

/// One measurement of a node's folder, over all groups.
#[derive(Debug, Clone, Copy)]
pub(super) struct Usage {
    /// The size of the file system.
    pub(super) disk_bytes: u64,
    /// As in [`DiskSpace`], so it does not change while a snapshot is being written.
    pub(super) free_bytes: u64,
    /// The size of the states when they were last written or counted.
    pub(super) snapshot_bytes: u64,
    /// The applied entries that no snapshot covers.
    pub(super) log_bytes: u64,
}

impl Usage {
    /// The `log_bytes` at which snapshots are due. Large states get a longer log than `usual_bytes`, so that snapshots
    /// cost a fixed share of the writes, and a small disk gets a shorter one.
    pub(super) fn log_limit(self, usual_bytes: u64) -> u64 {
        let wanted = usual_bytes.max(2 * self.snapshot_bytes);
        let affordable = self.free_bytes.saturating_sub(self.snapshot_bytes) / LOG_SHARE;
        wanted.min(affordable.max(LOG_BYTES_MIN))
    }

    /// The free bytes with which the next snapshots fit, even if the states have grown.
    pub(super) fn needed_bytes(self) -> u64 {
        self.snapshot_bytes + GROWTH_PER_LOG_BYTE * self.log_bytes + SLACK_BYTES
    }

    pub(super) fn judge(self, before: DiskLevel) -> DiskSpace {
        let mut reserve_bytes = self.snapshot_bytes + self.snapshot_bytes / 4 + MARGIN_BYTES.min(self.disk_bytes / 4);
        let low_bytes = reserve_bytes + WARNING_BYTES.min(self.disk_bytes / 10).max(reserve_bytes / 2);
        // A full disk must gain some room, or writes would stop and resume with every compaction.
        if before == DiskLevel::Full {
            reserve_bytes += reserve_bytes / 8;
        }

        let level = if self.free_bytes < reserve_bytes {
            DiskLevel::Full
        } else if self.free_bytes < low_bytes {
            DiskLevel::Low
        } else {
            DiskLevel::Ample
        };
        DiskSpace { level, free_bytes: self.free_bytes, reserve_bytes }
    }
}

#[cfg(test)]
mod tests {
    use super::DiskLevel::{Ample, Full, Low};
    use super::*;

    fn usage_mib(disk: u64, free: u64, snapshots: u64) -> Usage {
        Usage { disk_bytes: disk << 20, free_bytes: free << 20, snapshot_bytes: snapshots << 20, log_bytes: 0 }
    }

    #[test]
    fn a_disk_is_low_and_then_full_while_its_snapshots_still_fit() {
        for (free, before, level) in
            [(300, Ample, Ample), (280, Ample, Low), (180, Low, Full), (200, Full, Full), (220, Full, Low)]
        {
            assert_eq!(usage_mib(1024, free, 100).judge(before).level, level, "{free} MiB after {before:?}");
        }
    }

    #[test]
    fn a_large_disk_with_one_percent_free_is_ample() {
        assert_eq!(usage_mib(500_000, 5_000, 100).judge(Ample).level, Ample);
    }

    #[test]
    fn the_log_grows_with_the_states_as_far_as_the_disk_allows() {
        for (free, snapshots, limit) in [(9000, 1, 32), (9000, 100, 200), (500, 100, 50), (50, 100, 1)] {
            assert_eq!(usage_mib(10_000, free, snapshots).log_limit(32 << 20), limit << 20);
        }
    }
}
