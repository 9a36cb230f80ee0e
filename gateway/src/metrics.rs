//! The gateway's metrics.

use ::metrics::{Unit, describe_counter, describe_gauge, describe_histogram};

pub(crate) const REQUESTS: &str = "quarry_gateway_requests_total";
pub(crate) const DURATION: &str = "quarry_gateway_request_duration_seconds";
pub(crate) const CONNECTIONS: &str = "quarry_gateway_connections";
pub(crate) const CONNECTIONS_REFUSED: &str = "quarry_gateway_connections_refused_total";
pub(crate) const BROKEN_READS: &str = "quarry_gateway_broken_reads_total";

/// Registers the descriptions of this crate's metrics with the installed recorder.
pub fn describe_metrics() {
    describe_counter!(REQUESTS, Unit::Count, "Requests, by S3 operation and HTTP status.");
    describe_histogram!(DURATION, Unit::Seconds, "Time from the headers of a request to those of its reply.");
    describe_gauge!(CONNECTIONS, Unit::Count, "Open connections, by listener: tcp, unix.");
    describe_counter!(CONNECTIONS_REFUSED, Unit::Count, "Connections that exceeded the limit.");
    describe_counter!(BROKEN_READS, Unit::Count, "Gets that failed after their reply had begun.");
}
