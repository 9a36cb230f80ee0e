//! Renders the status of a data node's disk tier, for commands such as `raft-admin node list` and `quarry top`.
//!
//! The protocol's field `is_resting` means that the tier has reached its write limit.

use quarry_proto::v1::{DiskStatus, disk_status::State};
use quarry_tools_common::{machine::size, output::plural};
use serde_json::{Value, json};

/// The status as JSON. The usage is `null` while it is unknown.
#[must_use]
pub fn json(disk: &DiskStatus) -> Value {
    json!({
        "state": state(disk),
        "capacity_bytes": disk.size_bytes,
        "used_bytes": disk.usage.map(|usage| usage.bytes),
        "values": disk.usage.map(|usage| usage.values),
        "write_limited": disk.is_resting,
        "summary": text(disk),
    })
}

/// The status in a few words, such as `66.0 MiB of 1.0 GiB, 33 values, write-limited`.
#[must_use]
pub fn text(disk: &DiskStatus) -> String {
    let capacity = size(disk.size_bytes);
    let mut text = match disk.usage {
        Some(usage) => format!("{} of {capacity}, {}", size(usage.bytes), plural(usage.values, "value")),
        None => format!("? of {capacity}"),
    };
    if disk.state() != State::Working {
        text += &format!(", {}", state(disk));
    }
    if disk.is_resting {
        text += ", write-limited";
    }
    text
}

fn state(disk: &DiskStatus) -> &'static str {
    match disk.state() {
        State::Opening => "opening",
        State::Working => "working",
        // `Full` covers two cases. With a `write_problem`, the last write has failed, but the disk is still read.
        // Without one, the tier works, but its file system has less room than the configured size.
        State::Full if !disk.write_problem.is_empty() => "read-only",
        State::Full => "full",
        State::Slow => "slow",
        State::Failed => "failed",
        State::Foreign => "foreign",
    }
}
