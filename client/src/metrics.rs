//! Metrics exported through the `metrics` facade. The application must install its recorder before it connects. Without
//! a recorder their cost is negligible.

use crate::error::{GetError, PutError};
use ::metrics::{Counter, Histogram, Unit, counter, describe_counter, describe_histogram, histogram};
use quarry_wire::version::Version;
use std::time::Duration;

const PUT_DURATION: &str = "quarry_client_put_duration_seconds";
const GET_DURATION: &str = "quarry_client_get_duration_seconds";
const PUT_VALUES: &str = "quarry_client_put_values_total";
const GET_VALUES: &str = "quarry_client_get_values_total";
const PUT_BYTES: &str = "quarry_client_put_bytes_total";
const GET_BYTES: &str = "quarry_client_get_bytes_total";
const JOURNAL_READ_BYTES: &str = "quarry_client_journal_read_bytes_total";
const STAGED_READS: &str = "quarry_client_staged_reads_total";
const OBJECT_CALLS: &str = "quarry_client_object_calls_total";
const OBJECT_PUT_BYTES: &str = "quarry_client_object_put_bytes_total";
const OBJECT_READ_BYTES: &str = "quarry_client_object_read_bytes_total";
const CALLS: &str = "quarry_client_calls_total";
pub(crate) const RETRIES: &str = "quarry_client_retries_total";
pub(crate) const WRITTEN_BYTES: &str = "quarry_client_fabric_written_bytes_total";
pub(crate) const WRITES: &str = "quarry_client_fabric_writes_total";
pub(crate) const READ_BYTES: &str = "quarry_client_fabric_read_bytes_total";
pub(crate) const READS: &str = "quarry_client_fabric_reads_total";
pub(crate) const LOCAL_BYTES: &str = "quarry_client_local_path_bytes_total";
pub(crate) const FAILURES: &str = "quarry_client_fabric_failures_total";
pub(crate) const LOST_LANE_WRITES: &str = "quarry_client_lost_lane_writes_total";
pub(crate) const CACHE_HITS: &str = "quarry_client_cache_hits_total";
pub(crate) const HEDGES: &str = "quarry_client_hedged_reads_total";
pub(crate) const HEDGED_BYTES: &str = "quarry_client_hedged_read_bytes_total";
pub(crate) const HEDGE_WINS: &str = "quarry_client_hedge_wins_total";
pub(crate) const DAMAGED: &str = "quarry_client_damaged_copies_total";
pub(crate) const DROPPED: &str = "quarry_client_dropped_copies_total";

/// Registers the descriptions of this crate's metrics with the installed recorder.
pub fn describe_metrics() {
    describe_histogram!(PUT_DURATION, Unit::Seconds, "Time of a call that puts one or many values.");
    describe_histogram!(GET_DURATION, Unit::Seconds, "Time of a call that gets one or many values.");
    describe_counter!(PUT_VALUES, Unit::Count, "Values that were put, by result: ok, error.");
    describe_counter!(GET_VALUES, Unit::Count, "Keys read, by result: found, absent, error.");
    describe_counter!(PUT_BYTES, Unit::Bytes, "Bytes of the values that were put, copies not counted.");
    describe_counter!(GET_BYTES, Unit::Bytes, "Bytes of the values read.");
    describe_counter!(JOURNAL_READ_BYTES, Unit::Bytes, "Bytes of the values read from journals.");
    describe_counter!(
        STAGED_READS,
        Unit::Count,
        "Reads of staged pages by RDMA, by result: ok, error (then streamed)."
    );
    describe_counter!(OBJECT_CALLS, Unit::Count, "Calls on objects, by call and result: ok, error.");
    describe_counter!(OBJECT_PUT_BYTES, Unit::Bytes, "Bytes of the pages that puts stored, copies not counted.");
    describe_counter!(OBJECT_READ_BYTES, Unit::Bytes, "Bytes of the pages read, by source: cluster, origin.");
    describe_counter!(CALLS, Unit::Count, "Calls sent to meta and data nodes, by method; every attempt counts.");
    describe_counter!(RETRIES, Unit::Count, "Attempts beyond the first, of calls and of puts.");
    describe_counter!(WRITTEN_BYTES, Unit::Bytes, "Bytes of completed one-sided writes, all copies.");
    describe_counter!(WRITES, Unit::Count, "Completed one-sided writes.");
    describe_counter!(READ_BYTES, Unit::Bytes, "Bytes of completed one-sided reads.");
    describe_counter!(READS, Unit::Count, "Completed one-sided reads.");
    describe_counter!(LOCAL_BYTES, Unit::Bytes, "Those bytes of one-sided reads and writes that took the local path.");
    describe_counter!(FAILURES, Unit::Count, "One-sided operations that failed.");
    describe_counter!(LOST_LANE_WRITES, Unit::Count, "Writes that failed because their data node had closed the lane.");
    describe_counter!(CACHE_HITS, Unit::Count, "Keys read through a cached descriptor.");
    describe_counter!(HEDGES, Unit::Count, "Late reads that were also sent to another copy.");
    describe_counter!(HEDGED_BYTES, Unit::Bytes, "Bytes that hedged reads asked of other copies.");
    describe_counter!(HEDGE_WINS, Unit::Count, "Hedged reads that the other copy completed first.");
    describe_counter!(DAMAGED, Unit::Count, "Copies that failed verification.");
    describe_counter!(DROPPED, Unit::Count, "Damaged copies that their holder dropped after a report.");
}

/// Counts one RPC attempt.
pub(crate) fn record_call(method: &'static str) {
    counter!(CALLS, "method" => method).increment(1);
}

/// Counts one completed call on objects.
pub(crate) fn record_object_call(call: &'static str, is_ok: bool) {
    counter!(OBJECT_CALLS, "call" => call, "result" => if is_ok { "ok" } else { "error" }).increment(1);
}

/// Counts one read from a staging area.
pub(crate) fn record_staged_read(is_ok: bool) {
    counter!(STAGED_READS, "result" => if is_ok { "ok" } else { "error" }).increment(1);
}

/// Counts one stored page of an object.
pub(crate) fn record_page_put(bytes: u64) {
    counter!(OBJECT_PUT_BYTES).increment(bytes);
}

/// Counts one page of an object that was read from `source`.
pub(crate) fn record_page_read(source: &'static str, bytes: u64) {
    counter!(OBJECT_READ_BYTES, "source" => source).increment(bytes);
}

/// The put and get metrics of one client.
#[derive(Debug)]
pub(crate) struct Meters {
    put_duration: Histogram,
    get_duration: Histogram,
    put_ok: Counter,
    put_failed: Counter,
    get_found: Counter,
    get_absent: Counter,
    get_failed: Counter,
    put_bytes: Counter,
    get_bytes: Counter,
    journal_read_bytes: Counter,
}

impl Default for Meters {
    fn default() -> Self {
        Self {
            put_duration: histogram!(PUT_DURATION),
            get_duration: histogram!(GET_DURATION),
            put_ok: counter!(PUT_VALUES, "result" => "ok"),
            put_failed: counter!(PUT_VALUES, "result" => "error"),
            get_found: counter!(GET_VALUES, "result" => "found"),
            get_absent: counter!(GET_VALUES, "result" => "absent"),
            get_failed: counter!(GET_VALUES, "result" => "error"),
            put_bytes: counter!(PUT_BYTES),
            get_bytes: counter!(GET_BYTES),
            journal_read_bytes: counter!(JOURNAL_READ_BYTES),
        }
    }
}

impl Meters {
    /// Records a completed put call.
    pub(crate) fn record_put(&self, elapsed: Duration, lengths: &[usize], results: &[Result<Version, PutError>]) {
        self.put_duration.record(elapsed);
        for (length, result) in lengths.iter().zip(results) {
            match result {
                Ok(_) => {
                    self.put_ok.increment(1);
                    self.put_bytes.increment(*length as u64);
                }
                Err(error) => {
                    self.put_failed.increment(1);
                    tracing::debug!(%error, "put failed");
                }
            }
        }
    }

    /// Records a value that was read from a journal.
    pub(crate) fn record_journal_read(&self, bytes: u64) {
        self.journal_read_bytes.increment(bytes);
    }

    /// Records a completed get call. `results` holds the length of each value found.
    pub(crate) fn record_get<'r>(
        &self,
        elapsed: Duration,
        results: impl Iterator<Item = Result<Option<usize>, &'r GetError>>,
    ) {
        self.get_duration.record(elapsed);
        for result in results {
            match result {
                Ok(Some(bytes)) => {
                    self.get_found.increment(1);
                    self.get_bytes.increment(bytes as u64);
                }
                Ok(None) => self.get_absent.increment(1),
                Err(error) => {
                    self.get_failed.increment(1);
                    tracing::debug!(%error, "get failed");
                }
            }
        }
    }
}
