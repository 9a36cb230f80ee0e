//! The sections `[journal]` of a data node and `[repair]` of a meta node.
//!
//! All keys are optional, and the daemons own the defaults. Generated files omit both sections, because builds without
//! durable values reject them.

use super::{InvalidSetting, schema::span, units};
use quarry_datanode::journal::JournalConfig;
use quarry_meta::RepairConfig;
use serde::Deserialize;
use std::{ops::RangeInclusive, time::Duration};

const JOURNAL_BYTES: RangeInclusive<u64> = (1 << 20)..=(1 << 50);
const STAGING_BYTES: RangeInclusive<u64> = (4 << 20)..=(16 << 30);
/// Bytes per second. A lower rate is probably a number without its unit.
const RATES: RangeInclusive<u64> = (1 << 10)..=(1 << 40);
const HOLDER_GRACE_MAX: Duration = Duration::from_secs(24 * 3600);

/// A data node's journal of durable pages.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct JournalSection {
    /// The disk space that the journal may use, in bytes.
    #[serde(deserialize_with = "units::size")]
    pub size: Option<u64>,
    /// Bytes per second that the scrub verifies; 0 disables it.
    #[serde(deserialize_with = "units::rate")]
    pub scrub_rate: Option<u64>,
    /// The memory from which clients read pages of the journal and of origins by RDMA; 0 keeps them on the TLS stream.
    #[serde(deserialize_with = "units::size")]
    pub staging: Option<u64>,
    /// Whether a journal in memory or in a container's own layer takes durable data. In a local cluster, it does.
    pub allow_volatile: Option<bool>,
}

impl JournalSection {
    pub(super) fn first_invalid(&self) -> Option<InvalidSetting> {
        if let Some(size) = self.size.filter(|size| !JOURNAL_BYTES.contains(size)) {
            return Some(InvalidSetting {
                key: "journal.size",
                expected: "1MiB to 1024TiB".to_owned(),
                found: format!("{size} bytes"),
            });
        }
        if let Some(size) = self.staging.filter(|size| *size != 0 && !STAGING_BYTES.contains(size)) {
            return Some(InvalidSetting {
                key: "journal.staging",
                expected: "0, or 4MiB to 16GiB".to_owned(),
                found: format!("{size} bytes"),
            });
        }
        invalid_rate("journal.scrub_rate", self.scrub_rate?)
    }
}

impl From<JournalSection> for JournalConfig {
    fn from(section: JournalSection) -> Self {
        let mut config = Self::default();
        config.capacity_bytes = section.size.unwrap_or(config.capacity_bytes);
        config.scrub_bytes_per_second = section.scrub_rate.unwrap_or(config.scrub_bytes_per_second);
        config.staging_bytes = section.staging.unwrap_or(config.staging_bytes);
        config
    }
}

/// How a shard leader replaces lost copies. The settings should match on all meta nodes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RepairSection {
    /// How long a data node may be unreachable before its pages are copied elsewhere.
    #[serde(deserialize_with = "span::deserialize")]
    pub holder_grace: Option<Duration>,
    /// Bytes per second that each shard copies, to repair values or to even out journals; 0 disables both. Unless
    /// it is set, it grows by as much again for every further four data nodes per shard.
    #[serde(deserialize_with = "units::rate")]
    pub rate: Option<u64>,
    /// Whether `cache` values get their lost copies back too.
    pub cache: Option<bool>,
}

impl RepairSection {
    pub(super) fn first_invalid(&self) -> Option<InvalidSetting> {
        if let Some(grace) = self.holder_grace.filter(|grace| *grace > HOLDER_GRACE_MAX) {
            let found = humantime::format_duration(grace).to_string();
            return Some(InvalidSetting { key: "repair.holder_grace", expected: "at most 24h".to_owned(), found });
        }
        invalid_rate("repair.rate", self.rate?)
    }
}

impl From<RepairSection> for RepairConfig {
    fn from(section: RepairSection) -> Self {
        let mut config = Self::default();
        config.holder_grace = section.holder_grace.unwrap_or(config.holder_grace);
        config.bytes_per_second = section.rate.unwrap_or(config.bytes_per_second);
        config.follows_nodes = section.rate.is_none();
        config.cache = section.cache.unwrap_or(config.cache);
        config
    }
}

fn invalid_rate(key: &'static str, rate: u64) -> Option<InvalidSetting> {
    let is_valid = rate == 0 || RATES.contains(&rate);
    if is_valid {
        return None;
    }
    Some(InvalidSetting {
        key,
        expected: "0, or 1KiB/s to 1TiB/s".to_owned(),
        found: format!("{rate} bytes per second"),
    })
}
