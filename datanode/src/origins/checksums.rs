//! Stores an object's page checksums before its commit, and removes them once a request has replaced or deleted it.
//!
//! Keeps *Verified origin*, which `tests/models/src/page_checksums.rs` checks. A lost reply leaves a small file behind.
//! Each request gets half of the call's remaining time, because a late reply would count as unanswered.

use super::{failure::send, metrics::Operation};
use quarry_origin::{Change, Origin, OriginError, PageChecksums, Upload};
use quarry_proto::v1;
use quarry_wire::{object::ObjectKey, version::Version};
use tokio::time::Instant;

pub(super) async fn store(
    origin: &dyn Origin,
    upload: &Upload,
    checksums: &PageChecksums,
    deadline: Instant,
) -> Result<(), OriginError> {
    send(Operation::Checksums, halfway_to(deadline), checksums.store(origin, &upload.key, upload.version)).await
}

/// Removes the checksums of `version` if `change` has removed its object.
pub(super) async fn remove_after(
    change: &Change,
    origin: &dyn Origin,
    key: &ObjectKey,
    version: Option<v1::Version>,
    deadline: Instant,
) {
    if *change == Change::Done
        && let Some(Ok(version)) = version.map(Version::try_from)
    {
        // The change stands either way.
        let _ = send(Operation::Checksums, halfway_to(deadline), PageChecksums::remove(origin, key, version)).await;
    }
}

fn halfway_to(deadline: Instant) -> Instant {
    deadline - deadline.saturating_duration_since(Instant::now()) / 2
}
