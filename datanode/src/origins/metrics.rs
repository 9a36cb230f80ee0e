//! The metrics of requests to origins. Recording takes the recorder's locks, so the upload threads record nothing.

use ::metrics::{Gauge, Unit, counter, describe_counter, describe_gauge, gauge};
use quarry_origin::{FailureKind, OriginError};

const REQUESTS: &str = "quarry_origin_requests_total";
const UPLOADED: &str = "quarry_origin_uploaded_bytes_total";
const READ: &str = "quarry_origin_read_bytes_total";
const FETCHED: &str = "quarry_origin_fetched_bytes_total";
const DEFERRED: &str = "quarry_origin_parts_deferred_total";
const THROTTLED: &str = "quarry_origin_throttled_seconds_total";
const PARTS: &str = "quarry_origin_parts_in_flight";
const LOOKUPS: &str = "quarry_origin_cache_lookups_total";
const CACHED: &str = "quarry_origin_cache_bytes";

pub(crate) fn describe() {
    describe_counter!(
        REQUESTS,
        Unit::Count,
        "Requests to origins, by operation (look, read, list, check, begin, stage, commit, put, abort, delete, \
         checksums) and result (ok, changed, unavailable, denied, failed)."
    );
    describe_counter!(UPLOADED, Unit::Bytes, "Bytes of the parts and small objects that this node uploaded.");
    describe_counter!(READ, Unit::Bytes, "Bytes that this node read from origins.");
    describe_counter!(FETCHED, Unit::Bytes, "Bytes that this node fetched from other nodes to upload them.");
    describe_counter!(DEFERRED, Unit::Count, "Parts that this node deferred because of an upload limit.");
    describe_counter!(THROTTLED, Unit::Seconds, "Time in which uploads yielded to reads.");
    describe_gauge!(PARTS, Unit::Count, "Parts that this node is uploading.");
    describe_counter!(
        LOOKUPS,
        Unit::Count,
        "Read-through lookups, by kind (metadata, page) and result (hit, miss, shared, damaged)."
    );
    describe_gauge!(CACHED, Unit::Bytes, "Disk space of the pages in the read-through cache.");
}

/// Exports one series of every metric, so that a node shows them before its first request.
pub(crate) fn register() {
    for name in [UPLOADED, READ, FETCHED, DEFERRED, THROTTLED] {
        counter!(name).increment(0);
    }
    counter!(REQUESTS, "operation" => "look", "result" => "ok").increment(0);
    counter!(LOOKUPS, "kind" => "page", "result" => "hit").increment(0);
    for name in [PARTS, CACHED] {
        gauge!(name).increment(0);
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Operation {
    Head,
    Read,
    List,
    Check,
    Begin,
    Stage,
    Commit,
    Put,
    Abort,
    Delete,
    /// A read, write or removal of page checksums.
    Checksums,
}

#[derive(Clone, Copy)]
pub(crate) enum Lookup {
    Hit,
    Miss,
    /// The caller joined another caller's request.
    Shared,
    Damaged,
}

pub(crate) fn requested(operation: Operation, error: Option<&OriginError>) {
    let operation = match operation {
        Operation::Head => "look",
        Operation::Read => "read",
        Operation::List => "list",
        Operation::Check => "check",
        Operation::Begin => "begin",
        Operation::Stage => "stage",
        Operation::Commit => "commit",
        Operation::Put => "put",
        Operation::Abort => "abort",
        Operation::Delete => "delete",
        Operation::Checksums => "checksums",
    };
    let result = match error.map(|error| error.kind) {
        None => "ok",
        Some(FailureKind::Changed) => "changed",
        Some(FailureKind::Unavailable) => "unavailable",
        Some(FailureKind::Denied) => "denied",
        Some(FailureKind::NoContainer | FailureKind::PartsMissing | FailureKind::Damaged | FailureKind::Refused) => {
            "failed"
        }
    };
    if let Some(error) = error {
        tracing::debug!(operation, %error, "origin request failed");
    }
    counter!(REQUESTS, "operation" => operation, "result" => result).increment(1);
}

pub(crate) fn metadata_lookup(result: Lookup) {
    lookup("metadata", result);
}

pub(crate) fn page_lookup(result: Lookup) {
    lookup("page", result);
}

fn lookup(kind: &'static str, result: Lookup) {
    let result = match result {
        Lookup::Hit => "hit",
        Lookup::Miss => "miss",
        Lookup::Shared => "shared",
        Lookup::Damaged => "damaged",
    };
    counter!(LOOKUPS, "kind" => kind, "result" => result).increment(1);
}

pub(crate) fn uploaded(bytes: u64) {
    counter!(UPLOADED).increment(bytes);
}

pub(crate) fn read(bytes: u64) {
    counter!(READ).increment(bytes);
}

pub(crate) fn fetched(bytes: u64) {
    counter!(FETCHED).increment(bytes);
}

pub(crate) fn throttled(seconds: u64) {
    counter!(THROTTLED).increment(seconds);
}

pub(crate) fn deferred() {
    counter!(DEFERRED).increment(1);
}

#[expect(clippy::cast_precision_loss, reason = "gauges are floating point; bytes stay far below 2^53")]
pub(crate) fn cached(bytes: u64) {
    gauge!(CACHED).set(bytes as f64);
}

/// Counts a part as in flight until it is dropped.
pub(crate) struct PartInFlight(Gauge);

impl PartInFlight {
    pub(crate) fn new() -> Self {
        let parts = gauge!(PARTS);
        parts.increment(1);
        Self(parts)
    }
}

impl Drop for PartInFlight {
    fn drop(&mut self) {
        self.0.decrement(1);
    }
}
