//! The settings of the disk tier.

use std::{path::PathBuf, time::Duration};

/// Where and how a data node keeps `cache` values on disk.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct DiskTierConfig {
    /// It belongs to this node alone.
    pub folder: PathBuf,
    /// Whether a missing folder is created. Otherwise it means that the drive is not mounted.
    pub creates_folder: bool,
    /// At least [`Self::SIZE_BYTES_MIN`].
    pub size_bytes: u64,
    /// How many times its size the tier may write per day; 0 means no limit.
    pub writes_per_day: f64,
    /// How long an orderly stop may take to write what is only in memory.
    pub stop_timeout: Duration,
    /// The namespaces that never go to this disk.
    pub memory_only: Vec<String>,
}

impl DiskTierConfig {
    /// The smallest size.
    pub const SIZE_BYTES_MIN: u64 = 64 << 20;

    /// A tier with the default limits.
    #[must_use]
    pub const fn new(folder: PathBuf, size_bytes: u64) -> Self {
        Self {
            folder,
            creates_folder: false,
            size_bytes,
            writes_per_day: 3.0,
            stop_timeout: Duration::from_secs(15),
            memory_only: Vec::new(),
        }
    }
}
