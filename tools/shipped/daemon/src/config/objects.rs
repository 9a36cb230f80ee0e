//! The sections `[origin]` of a data node and `[objects]` of a meta node.
//!
//! All keys are optional, and the daemons own the defaults. Generated files omit both sections, because builds without
//! objects reject them.

use super::{InvalidSetting, schema::span, units};
use quarry_datanode::OriginConfig;
use quarry_meta::ObjectsConfig;
use quarry_wire::object::PAGE_PAYLOAD_BYTES;
use serde::Deserialize;
use std::{
    ops::RangeInclusive,
    path::{Path, PathBuf},
    time::Duration,
};

const CACHE_BYTES: RangeInclusive<u64> = (4 << 20)..=(1 << 50);
const TRANSFERS: RangeInclusive<u64> = 1..=512;
const REQUEST_TTL: RangeInclusive<Duration> = Duration::from_secs(5)..=Duration::from_secs(3600);
const CLOCK_MARGIN_MAX: Duration = Duration::from_secs(24 * 3600);

// A smaller cache would hold no full page.
const _: () = assert!(*CACHE_BYTES.start() >= PAGE_PAYLOAD_BYTES);

/// How a data node reaches origins, and what it keeps of them.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct OriginSection {
    /// The root of `folder://` origins. All data nodes must see the same files there.
    pub folder: Option<PathBuf>,
    /// The disk space for pages that were read from origins, in bytes; 0 disables the cache.
    #[serde(deserialize_with = "units::size")]
    pub cache: Option<u64>,
    /// How many full pages of one namespace the node reads from its origin at once. Each takes 4 MiB.
    pub reads: Option<u64>,
    /// How many full parts of one namespace the node uploads at once, up to `upload_parts`. Each takes 4 MiB.
    pub uploads: Option<u64>,
}

impl OriginSection {
    pub(super) fn first_invalid(&self) -> Option<InvalidSetting> {
        if let Some(folder) = self.folder.as_ref().map(|folder| folder.to_string_lossy())
            && (folder.is_empty() || folder.contains("://"))
        {
            // A URL may hold a secret.
            let found = if folder.is_empty() { "nothing" } else { "a URL" };
            return Some(InvalidSetting {
                key: "origin.folder",
                expected: "the path of a folder".to_owned(),
                found: found.to_owned(),
            });
        }
        for (key, count) in [("origin.reads", self.reads), ("origin.uploads", self.uploads)] {
            if let Some(count) = count.filter(|count| !TRANSFERS.contains(count)) {
                return Some(InvalidSetting { key, expected: "1 to 512".to_owned(), found: count.to_string() });
            }
        }
        let cache = self.cache.filter(|cache| *cache != 0 && !CACHE_BYTES.contains(cache))?;
        Some(InvalidSetting {
            key: "origin.cache",
            expected: "0, or 4MiB to 1024TiB".to_owned(),
            found: format!("{cache} bytes"),
        })
    }

    pub(super) fn resolve_paths(&mut self, base: &Path) {
        self.folder = self.folder.take().map(|folder| base.join(folder));
    }
}

impl From<OriginSection> for OriginConfig {
    fn from(section: OriginSection) -> Self {
        let mut config = Self::default();
        config.folder = section.folder;
        config.cache_bytes = section.cache.unwrap_or(config.cache_bytes);
        config.reads = section.reads.and_then(|count| u32::try_from(count).ok()).unwrap_or(config.reads);
        config.uploads = section.uploads.and_then(|count| u32::try_from(count).ok()).unwrap_or(config.uploads);
        config
    }
}

/// How a shard leader admits, uploads and deletes objects. The settings should match on all meta nodes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ObjectsSection {
    /// The percentage of a journal that may await an upload.
    pub unuploaded_share: Option<u64>,
    /// How long an origin accepts a commit or a delete after the leader has decided on it.
    #[serde(deserialize_with = "span::deserialize")]
    pub request_ttl: Option<Duration>,
    /// How much longer a tombstone waits for an unanswered request, because an origin's clocks may differ.
    #[serde(deserialize_with = "span::deserialize")]
    pub clock_margin: Option<Duration>,
    /// Whether to upload to S3 stores that ignore `If-None-Match`, where an upload can replace another writer's object.
    pub allow_overwrites: Option<bool>,
}

impl ObjectsSection {
    pub(super) fn first_invalid(&self) -> Option<InvalidSetting> {
        let text = |span| humantime::format_duration(span).to_string();
        if let Some(share) = self.unuploaded_share.filter(|share| !(1..=100).contains(share)) {
            return Some(InvalidSetting {
                key: "objects.unuploaded_share",
                expected: "a percentage from 1 to 100".to_owned(),
                found: share.to_string(),
            });
        }
        if let Some(ttl) = self.request_ttl.filter(|ttl| !REQUEST_TTL.contains(ttl)) {
            return Some(InvalidSetting {
                key: "objects.request_ttl",
                expected: "5s to 1h".to_owned(),
                found: text(ttl),
            });
        }
        let margin = self.clock_margin.filter(|margin| *margin > CLOCK_MARGIN_MAX)?;
        Some(InvalidSetting { key: "objects.clock_margin", expected: "at most 24h".to_owned(), found: text(margin) })
    }
}

impl From<ObjectsSection> for ObjectsConfig {
    fn from(section: ObjectsSection) -> Self {
        let mut config = Self::default();
        let share = section.unuploaded_share.and_then(|share| u8::try_from(share).ok());
        config.unuploaded_percent = share.unwrap_or(config.unuploaded_percent);
        config.request_ttl = section.request_ttl.unwrap_or(config.request_ttl);
        config.clock_margin = section.clock_margin.unwrap_or(config.clock_margin);
        config.allow_overwrites = section.allow_overwrites.unwrap_or(config.allow_overwrites);
        config
    }
}
