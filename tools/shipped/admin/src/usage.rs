//! What each namespace occupies, for `quarry namespace list`, `quarry top` and the health check.

use quarry_proto::v1;
use quarry_tools_common::machine::size;
use serde_json::{Value, json};

/// A heading, and the cell that a namespace has below it.
pub type Column = (&'static str, fn(&v1::Footprint) -> String);

/// The table of footprints.
pub const COLUMNS: &[Column] = &[
    ("namespace", |it| it.name.clone()),
    ("memory", |it| size(it.memory_bytes)),
    ("held by pins", |it| size(it.held_by_pins_bytes)),
    ("journal", |it| size(it.journal_bytes)),
    ("open uploads", open_uploads),
    ("disk tier", |it| size(it.disk_tier_bytes)),
    ("metadata", |it| size(it.metadata_bytes)),
];

/// The footprints of all namespaces, from the meta node that has applied the most.
pub fn footprints<'a>(replies: impl IntoIterator<Item = &'a v1::StatusReply>) -> &'a [v1::Footprint] {
    let reporting = replies.into_iter().filter(|reply| !reply.footprints.is_empty());
    let newest =
        reporting.max_by_key(|reply| (reply.generation, reply.groups.iter().map(|it| it.applied).sum::<u64>()));
    newest.map(|reply| reply.footprints.as_slice()).unwrap_or_default()
}

/// A footprint as JSON.
#[must_use]
pub fn json(it: &v1::Footprint) -> Value {
    json!({
        "name": it.name,
        "memory_bytes": it.memory_bytes,
        "held_by_pins_bytes": it.held_by_pins_bytes,
        "journal_bytes": it.journal_bytes,
        "unuploaded_bytes": it.unuploaded_bytes,
        "open_uploads": it.open_uploads,
        "open_upload_bytes": it.open_upload_bytes,
        "disk_tier_bytes": it.disk_tier_bytes,
        "metadata_bytes": it.metadata_bytes,
    })
}

fn open_uploads(it: &v1::Footprint) -> String {
    if it.open_uploads == 0 { "0".to_owned() } else { format!("{} ({})", it.open_uploads, size(it.open_upload_bytes)) }
}
