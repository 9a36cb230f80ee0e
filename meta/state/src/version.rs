//! The table of state versions. Code, tests and documents name a version by its number.
//!
//! A state version fixes the layout of snapshots and the set of commands. `features.rs` lists the behaviours that each
//! one changes, and `docs/internals/formats.md` describes the layouts and how to add a version.

use crate::{
    Directory, Shard,
    directory::DirectoryCommand,
    shard::{Settings, ShardCommand},
};
use quarry_wire::{ids::ShardId, units::LogTime};

/// A state version that this build can replicate. Each includes the earlier ones.
///
/// The versions before [`Self::BASELINE`] occur only in stored logs and snapshots. A cluster enters a later one at its
/// bootstrap, or at the end of an upgrade.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum StateVersion {
    /// The version of release f06f9ad.
    V6,
    /// The version of commit c8f53eb, which was not released.
    V7,
    /// The version of release 5d360e5.
    V8,
    /// The version of release 798b3f3d.
    V9,
    /// The version of release 0.2.0.
    V10,
    /// The version of release 0.3.0.
    V11,
    /// The version of release 0.4.0.
    V12,
    /// The version of release 0.5.0.
    V13,
    /// The version of release 0.6.0.
    V14,
}

struct Row {
    number: u16,
    storage_version: u32,
    adds: &'static str,
}

impl StateVersion {
    /// The version of a state to which no command of a later version was applied.
    pub const OLDEST: Self = Self::V6;
    /// The oldest version that is served. A leader raises its group to it before it does anything else.
    pub const BASELINE: Self = Self::V13;
    /// The version of a new cluster. A service that needs some version asks for that one by its number, because an updated
    /// cluster lacks the newest until its upgrade is finished.
    pub const NEWEST: Self = Self::V14;

    const fn row(self) -> Row {
        match self {
            Self::V6 => Row { number: 6, storage_version: 1, adds: "cache values" },
            Self::V7 => Row { number: 7, storage_version: 2, adds: "durable values" },
            Self::V8 => Row { number: 8, storage_version: 3, adds: "objects" },
            Self::V9 => Row { number: 9, storage_version: 4, adds: "fast evictions" },
            Self::V10 => Row { number: 10, storage_version: 5, adds: "the digests of objects" },
            Self::V11 => Row { number: 11, storage_version: 6, adds: "TTLs that wait for markers" },
            Self::V12 => Row { number: 12, storage_version: 7, adds: "limits on metadata" },
            Self::V13 => Row { number: 13, storage_version: 8, adds: "TTLs that wait for uploads" },
            Self::V14 => Row { number: 14, storage_version: 9, adds: "weights that stay while they are served" },
        }
    }

    /// The number that stands for this version in snapshots, on links and in messages.
    #[must_use]
    pub const fn number(self) -> u16 {
        self.row().number
    }

    /// The storage version of a meta node's folder that may hold this state version. Its files keep their format:
    /// a higher number only makes older builds refuse the folder before they replay its log.
    #[must_use]
    pub const fn storage_version(self) -> u32 {
        self.row().storage_version
    }

    /// The main addition of this version, as a plural noun for messages.
    #[must_use]
    pub const fn adds(self) -> &'static str {
        self.row().adds
    }
}

impl ShardCommand {
    /// Raises a shard from any earlier version to [`StateVersion::BASELINE`].
    pub const ENTER_BASELINE: Self = Self::EnableVersion13;
    /// Raises a shard to [`StateVersion::NEWEST`].
    pub const ENTER_NEWEST: Self = Self::EnableVersion14;
}

impl DirectoryCommand {
    /// Raises the directory from any earlier version to [`StateVersion::BASELINE`].
    pub const ENTER_BASELINE: Self = Self::EnableVersion13;
    /// Raises the directory to [`StateVersion::NEWEST`].
    pub const ENTER_NEWEST: Self = Self::EnableVersion14;
}

impl Shard {
    /// An empty shard as a new cluster has it, for tests and benchmarks. A replica starts from [`Shard::new`].
    #[must_use]
    pub fn newest(id: ShardId, settings: Settings) -> Self {
        let mut shard = Self::new(id, settings);
        shard.apply(LogTime(0), ShardCommand::ENTER_NEWEST);
        shard
    }
}

impl Directory {
    /// An empty directory as a new cluster has it, for tests and benchmarks. A replica starts from [`Directory::new`].
    #[must_use]
    pub fn newest() -> Self {
        let mut directory = Self::new();
        directory.apply(LogTime(0), DirectoryCommand::ENTER_NEWEST);
        directory
    }
}
