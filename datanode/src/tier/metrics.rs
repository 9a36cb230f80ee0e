//! Metrics of the disk tier. Spills and loads raise the counters, and `DataProbe` sets the gauges before each export.

use ::metrics::{Unit, counter, describe_counter, describe_gauge, gauge};
use quarry_proto::v1::{self, disk_status::State};

const BYTES: &str = "quarry_datanode_disk_bytes";
const WORKING: &str = "quarry_datanode_disk_working";
const WRITE_LIMITED: &str = "quarry_datanode_disk_write_limited";
const WRITTEN: &str = "quarry_datanode_disk_written_bytes_total";
const READ: &str = "quarry_datanode_disk_read_bytes_total";
const LOST: &str = "quarry_datanode_disk_lost_values_total";

pub(crate) fn describe() {
    describe_gauge!(
        BYTES,
        Unit::Bytes,
        "Space of the disk tier, by kind: capacity, used (by the payloads of current values)."
    );
    describe_gauge!(WORKING, "1 while the disk tier has all its space and answers in time.");
    describe_gauge!(WRITE_LIMITED, "1 while the disk tier has used up its write limit.");
    describe_counter!(WRITTEN, Unit::Bytes, "Bytes that the disk tier has written, which is the wear that it causes.");
    describe_counter!(READ, Unit::Bytes, "Bytes of the values that returned from disk to memory.");
    describe_counter!(LOST, Unit::Count, "Values that a load found damaged or overwritten on disk.");
}

#[expect(clippy::cast_precision_loss, reason = "gauges are floating point; bytes stay far below 2^53")]
pub(crate) fn record(status: &v1::DiskStatus) {
    gauge!(BYTES, "kind" => "capacity").set(status.size_bytes as f64);
    // Until a meta node has reported the usage, the ring's span is an upper bound.
    let used = status.usage.map_or_else(|| status.head.saturating_sub(status.tail), |usage| usage.bytes);
    gauge!(BYTES, "kind" => "used").set(used as f64);
    gauge!(WORKING).set(f64::from(status.state() == State::Working));
    gauge!(WRITE_LIMITED).set(f64::from(status.is_resting));
    // Adding 0 exports the counters before their first use.
    written(0);
    loaded(0, 0);
}

pub(super) fn written(bytes: u64) {
    counter!(WRITTEN).increment(bytes);
}

pub(super) fn loaded(bytes: u64, lost: usize) {
    counter!(READ).increment(bytes);
    counter!(LOST).increment(lost as u64);
}
