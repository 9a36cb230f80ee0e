//! Converts an object's metadata for Python. Stats, listings and puts return it.

use pyo3::prelude::*;
use quarry_client::{ObjectStat, UploadState};
use std::{collections::BTreeMap, time::SystemTime};

/// The fields of `quarry_store.ObjectStat`, as a dictionary.
#[derive(IntoPyObject)]
pub(super) struct Stat {
    key: String,
    size: u64,
    state: Option<&'static str>,
    version: Option<String>,
    crc32c: Option<u32>,
    content_type: Option<String>,
    etag: Option<String>,
    copies: u8,
    cached: bool,
    ttl: Option<f64>,
    uploaded_bytes: u64,
    detail: String,
    metadata: BTreeMap<String, String>,
    modified: Option<SystemTime>,
}

impl From<ObjectStat> for Stat {
    fn from(stat: ObjectStat) -> Self {
        Self {
            key: stat.key.to_string(),
            size: stat.length,
            state: stat.state.map(UploadState::name),
            version: stat.version.map(|version| version.to_string()),
            crc32c: stat.checksum,
            content_type: stat.content_type,
            etag: stat.etag,
            copies: stat.copies,
            cached: stat.cached,
            ttl: stat.hold_left.map(|left| left.as_secs_f64()),
            uploaded_bytes: stat.uploaded_bytes,
            detail: stat.detail,
            metadata: stat.metadata.into(),
            modified: stat.modified,
        }
    }
}
