//! The deadlines of incoming calls.

use quarry_proto::deadline;
use std::time::Duration;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;

/// Timeout of a call that has no deadline.
const DEADLINE_DEFAULT: Duration = Duration::from_secs(10);
/// Upper bound of a caller's timeout.
pub(crate) const DEADLINE_MAX: Duration = Duration::from_secs(60);

/// The caller's deadline, less 5% for the reply to arrive.
pub(crate) fn call_deadline(metadata: &MetadataMap) -> Instant {
    let wait = call_timeout(metadata);
    Instant::now() + wait - wait / 20
}

pub(crate) fn call_timeout(metadata: &MetadataMap) -> Duration {
    deadline::of(metadata.as_ref()).unwrap_or(DEADLINE_DEFAULT).min(DEADLINE_MAX)
}
