//! The section `[cache]` of a data node. Generated files omit its defaults.

use super::{InvalidSetting, schema::span, units};
use quarry_datanode::DiskTierConfig;
use serde::Deserialize;
use std::{
    path::{Path, PathBuf},
    time::Duration,
};

/// The default of `cache.drain_timeout`. It must fit into the unit's `TimeoutStopSec`.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(240);
const SIZE_BYTES_MAX: u64 = 1 << 50;
const STOP_TIMEOUT_MAX: Duration = Duration::from_secs(3600);
const NAMESPACES_MAX: usize = 256;

/// How `cache` values outlast a restart: on a disk tier, which also keeps them beyond their eviction, or by a drain.
#[derive(Clone, PartialEq, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct CacheSection {
    /// The disk space for `cache` values. Setting it turns the disk tier on, and changing it empties the tier.
    #[serde(deserialize_with = "units::size")]
    pub size: Option<u64>,
    /// An existing folder, best on a drive of its own; `cache` in the data folder by default.
    pub folder: Option<PathBuf>,
    /// How many times its size the tier may write per day; 0 means no limit.
    #[serde(deserialize_with = "units::number")]
    pub writes_per_day: Option<f64>,
    /// How long an orderly stop may take to write the values that are only in memory.
    #[serde(deserialize_with = "span::deserialize")]
    pub stop_timeout: Option<Duration>,
    /// How long a stopping node may take to move the values that no disk keeps to other nodes; 0s means no drain, and
    /// is the default in a local cluster.
    #[serde(deserialize_with = "span::deserialize")]
    pub drain_timeout: Option<Duration>,
    /// The namespaces that never go to this node's disk.
    #[serde(deserialize_with = "units::list")]
    pub memory_only: Vec<String>,
}

impl CacheSection {
    pub(super) fn first_invalid(&self) -> Option<InvalidSetting> {
        let sizes = "64MiB to 1024TiB, or 0 for no disk tier".to_owned();
        match self.size {
            None if self.folder.is_some() => {
                return Some(InvalidSetting {
                    key: "cache.size",
                    expected: "set together with cache.folder".to_owned(),
                    found: "nothing".to_owned(),
                });
            }
            Some(size) if size != 0 && !(DiskTierConfig::SIZE_BYTES_MIN..=SIZE_BYTES_MAX).contains(&size) => {
                return Some(InvalidSetting { key: "cache.size", expected: sizes, found: format!("{size} bytes") });
            }
            _ => {}
        }
        if self.folder.as_ref().is_some_and(|folder| folder.as_os_str().is_empty()) {
            return Some(InvalidSetting {
                key: "cache.folder",
                expected: "a folder".to_owned(),
                found: "an empty name".to_owned(),
            });
        }
        if let Some(writes) = self.writes_per_day.filter(|writes| !(0.0..=1e6).contains(writes)) {
            return Some(InvalidSetting {
                key: "cache.writes_per_day",
                expected: "a number such as 3 or 0.5, or 0 for no limit".to_owned(),
                found: writes.to_string(),
            });
        }
        for (key, timeout) in [("cache.stop_timeout", self.stop_timeout), ("cache.drain_timeout", self.drain_timeout)] {
            if let Some(timeout) = timeout.filter(|timeout| *timeout > STOP_TIMEOUT_MAX) {
                let found = humantime::format_duration(timeout).to_string();
                return Some(InvalidSetting { key, expected: "at most 1h".to_owned(), found });
            }
        }
        let count = self.memory_only.len();
        if count <= NAMESPACES_MAX {
            return None;
        }
        Some(InvalidSetting {
            key: "cache.memory_only",
            expected: format!("at most {NAMESPACES_MAX} names"),
            found: count.to_string(),
        })
    }

    /// `None` if the tier is off.
    #[must_use]
    pub fn config(self, data_dir: &Path) -> Option<DiskTierConfig> {
        let size = self.size.filter(|size| *size > 0)?;
        let creates_folder = self.folder.is_none();
        let mut config = DiskTierConfig::new(self.folder.unwrap_or_else(|| data_dir.join("cache")), size);
        config.creates_folder = creates_folder;
        config.writes_per_day = self.writes_per_day.unwrap_or(config.writes_per_day);
        config.stop_timeout = self.stop_timeout.unwrap_or(config.stop_timeout);
        config.memory_only = self.memory_only.iter().map(|name| name.trim().to_owned()).collect();
        Some(config)
    }
}
