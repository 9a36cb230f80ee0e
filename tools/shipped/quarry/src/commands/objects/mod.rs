//! The commands on objects: `cp`, `mv`, `sync`, `persist`, `origin check`, and the value commands in a namespace of objects.

mod checkpoints;
mod copy;
mod delete;
mod input;
mod listing;
pub(super) mod location;
mod markers;
mod metadata;
mod moves;
mod multipart;
mod origin;
mod output;
mod sync;
mod transfer;
mod value_commands;
mod watches;

pub(crate) use checkpoints::checkpoint;
pub(crate) use copy::cp;
pub(super) use delete::rm;
pub(super) use input::Started;
pub(crate) use metadata::persist;
pub(super) use metadata::{exists, ls, stat};
pub(crate) use moves::mv;
pub(crate) use multipart::multipart;
pub(crate) use origin::origin;
pub(crate) use sync::sync;
pub(super) use value_commands::{get, put, to_stdout};

use quarry_client::{ObjectKey, ObjectStat, Objects, OriginUrl, UploadState, rules::Clash};
use quarry_tools_common::{
    exit::{Failure, Format},
    stderr,
};
use quarry_wire::units::millis;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Objects per call of a listing.
const LIST_PAGE: usize = 1000;

pub(super) fn parse_origin(url: &str) -> Result<OriginUrl, Failure> {
    url.parse().map_err(Failure::usage)
}

fn parse_key(bytes: impl AsRef<[u8]>) -> Result<ObjectKey, Failure> {
    ObjectKey::new(bytes).map_err(Failure::usage)
}

fn clash_failure(clash: Clash) -> Failure {
    Failure::usage(printable(&clash.to_string()))
}

/// Lists all objects whose keys begin with `prefix`.
async fn list_all(objects: &Objects, prefix: &[u8]) -> Result<Vec<ObjectStat>, Failure> {
    let mut all = Vec::new();
    let mut after = None;
    loop {
        let page = objects.list(prefix, after.as_ref(), LIST_PAGE).await?;
        all.extend(page.entries);
        after = page.after;
        if after.is_none() {
            return Ok(all);
        }
    }
}

/// The upload state, or `origin` for an object that only the origin knows.
fn state_name(stat: &ObjectStat) -> &'static str {
    stat.state.map_or("origin", UploadState::name)
}

/// The time of an object in RFC 3339.
fn modified_text(stat: &ObjectStat) -> Option<String> {
    stat.modified.map(|time| humantime::format_rfc3339_seconds(time).to_string())
}

/// The fields that every JSON row about an object has.
fn stat_json(stat: &ObjectStat) -> Value {
    json!({
        "state": state_name(stat),
        "version": stat.version.map(|version| version.to_string()),
        "bytes": stat.length,
        "crc32c": stat.checksum.map(|checksum| format!("{checksum:08x}")),
        "content_type": stat.content_type,
        "metadata": BTreeMap::from(stat.metadata.clone()),
        "modified": modified_text(stat),
        "etag": stat.etag,
        "copies_wanted": stat.copies,
        "cached": stat.cached,
        "hold_left_ms": stat.hold_left.map(millis),
        "uploaded_bytes": stat.uploaded_bytes,
        "detail": if stat.detail.is_empty() { None } else { Some(&stat.detail) },
    })
}

pub(super) fn warn(text: &str, format: Format) {
    let warning = printable(text);
    stderr::line(match format {
        Format::Json => json!({ "warning": warning }).to_string(),
        Format::Text => format!("quarry: warning: {warning}"),
    });
}

/// Escapes the control characters in a file name or in text from an origin, so that it stays on its line.
pub(super) fn printable(text: &str) -> String {
    let escape = |it: char| if it.is_control() { it.escape_default().to_string() } else { it.to_string() };
    text.chars().map(escape).collect()
}
