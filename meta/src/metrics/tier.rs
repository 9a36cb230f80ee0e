//! A meta node's gauges of the disk tier: how many values each shard has on disk, and how many bytes wait for a spill.

use ::metrics::{Unit, describe_gauge, gauge};
use quarry_wire::ids::ShardId;

const VALUES: &str = "quarry_meta_disk_values";
const BACKLOG: &str = "quarry_meta_disk_backlog_bytes";

pub(super) fn describe() {
    describe_gauge!(VALUES, Unit::Count, "Cache values that have a copy on disk; 0 unless this node leads the shard.");
    describe_gauge!(BACKLOG, Unit::Bytes, "Slabs that wait to be written to disk; 0 unless this node leads the shard.");
}

/// Sets the gauges of `shard`. A follower passes zeros, so that sums over all meta nodes are correct.
#[expect(clippy::cast_precision_loss, reason = "gauges are floating point; bytes and counts stay far below 2^53")]
pub(crate) fn record(shard: ShardId, values: usize, backlog_bytes: u64) {
    gauge!(VALUES, "shard" => shard.0.to_string()).set(values as f64);
    gauge!(BACKLOG, "shard" => shard.0.to_string()).set(backlog_bytes as f64);
}
