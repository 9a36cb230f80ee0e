//! Metrics of objects: their states, uploads and evictions.

use ::metrics::{Unit, counter, describe_counter, describe_gauge, gauge};
use quarry_meta_state::shard::objects::ObjectTotals;
use quarry_wire::{ids::ShardId, object::UploadState, units::LogTime};

const STORED: &str = "quarry_objects_stored";
const STORED_BYTES: &str = "quarry_objects_stored_bytes";
const SESSIONS: &str = "quarry_objects_sessions";
const TOMBSTONES: &str = "quarry_objects_tombstones";
const OLDEST_DUE: &str = "quarry_objects_oldest_due_seconds";
const OLDEST_TOMBSTONE: &str = "quarry_objects_oldest_tombstone_seconds";
const STAGED_BYTES: &str = "quarry_objects_staged_bytes";
const UPLOADS: &str = "quarry_objects_uploads_total";
const EXPIRED: &str = "quarry_objects_expired_total";
const EVICTED: &str = "quarry_objects_evicted_total";

pub(super) fn describe() {
    for (name, unit, text) in [
        (STORED, Unit::Count, "Objects by upload state."),
        (STORED_BYTES, Unit::Bytes, "Length of the objects by upload state."),
        (SESSIONS, Unit::Count, "Puts of objects that are open."),
        (TOMBSTONES, Unit::Count, "Deleted objects that the origin may still hold."),
        (OLDEST_DUE, Unit::Seconds, "Age of the oldest object that is pending, uploading or failed."),
        (OLDEST_TOMBSTONE, Unit::Seconds, "Age of the oldest tombstone."),
        (STAGED_BYTES, Unit::Bytes, "Bytes that the running uploads have staged."),
    ] {
        describe_gauge!(name, unit, format!("{text} Reported by the shard's leader, 0 elsewhere."));
    }
    describe_counter!(
        UPLOADS,
        Unit::Count,
        "Upload attempts of this node as the shard's leader, by outcome: uploaded, conflict, failed, retried."
    );
    describe_counter!(EXPIRED, Unit::Count, "Objects whose hold ended before an upload while this node led the shard.");
    describe_counter!(EVICTED, Unit::Count, "Uploaded objects whose pages this node evicted as the shard's leader.");
}

/// Counts upload attempts.
pub(crate) fn attempted(shard: ShardId, outcome: &'static str, attempts: u64) {
    counter!(UPLOADS, "shard" => shard.0.to_string(), "outcome" => outcome).increment(attempts);
}

/// Counts objects whose hold ended before an upload.
pub(crate) fn expired(shard: ShardId, objects: u64) {
    counter!(EXPIRED, "shard" => shard.0.to_string()).increment(objects);
}

/// Counts objects whose pages were evicted.
pub(crate) fn evicted(shard: ShardId, objects: u64) {
    counter!(EVICTED, "shard" => shard.0.to_string()).increment(objects);
}

/// Sets the gauges of a shard at the leader's clock `now`.
#[expect(clippy::cast_precision_loss, reason = "gauges are floating point; bytes and counts stay far below 2^53")]
pub(crate) fn set_gauges(shard: ShardId, totals: &ObjectTotals, now: LogTime, staged_bytes: u64) {
    let id = shard.0.to_string();
    for state in UploadState::ALL {
        let count = totals.states.get(&state).copied().unwrap_or_default();
        gauge!(STORED, "shard" => id.clone(), "state" => state.name()).set(count.objects as f64);
        gauge!(STORED_BYTES, "shard" => id.clone(), "state" => state.name()).set(count.bytes as f64);
    }
    for (name, value) in [(SESSIONS, totals.sessions), (TOMBSTONES, totals.tombstones), (STAGED_BYTES, staged_bytes)] {
        gauge!(name, "shard" => id.clone()).set(value as f64);
    }
    for (name, since) in [(OLDEST_DUE, totals.oldest_due), (OLDEST_TOMBSTONE, totals.oldest_tombstone)] {
        gauge!(name, "shard" => id.clone()).set(since.map_or(0.0, |since| now.since(since).as_secs_f64()));
    }
    // Export the counters before their first event.
    for outcome in ["uploaded", "conflict", "failed", "retried"] {
        attempted(shard, outcome, 0);
    }
    expired(shard, 0);
    evicted(shard, 0);
}
