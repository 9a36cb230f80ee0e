//! Appends frames to the disk tier's ring, as far as the write limit allows. Spills (`calls.rs`) and copies from
//! another node's disk (`moves.rs`) both end here. A failed write leaves the ring open for reads.

use super::{DiskTier, disk_tier::wall_seconds, metrics};
use crate::{calls::refusals, copies::own_slab::frame_bytes};
use quarry_proto::{refusal::Refusal, v1};
use quarry_wire::{frame::FrameHeader, ids::NamespaceId};
use std::{io, sync::Arc};
use tokio::time::Instant;

/// A write is cut into operations of about this size, so that a long one does not count as slow.
const APPEND_BYTES: u64 = 16 << 20;
/// The position by which a reply says that a frame was not written.
const NOT_WRITTEN: u64 = u64::MAX;

impl DiskTier {
    /// Writes one frame for each of `headers`, and replies with their ring positions. `fill(index, buffer)` copies that
    /// frame into the buffer, and returns whether it could.
    pub(super) async fn write(
        &self,
        headers: Vec<FrameHeader>,
        fill: impl Fn(usize, &mut [u8]) -> bool + Send + Sync + 'static,
        deadline: Instant,
    ) -> Result<v1::SpillCopiesReply, Refusal> {
        let ring = self.ring()?;
        let fill = Arc::new(fill);
        let mut positions: Vec<Option<u64>> = Vec::new();
        while let Some(&FrameHeader { namespace, .. }) = headers.get(positions.len()) {
            let first = positions.len();
            let batch = next_batch(&headers[first..], self.allowance(namespace));
            if batch.is_empty() {
                // The namespace has reached its write limit, so this frame is skipped.
                positions.push(None);
                continue;
            }
            let ring = Arc::clone(&ring);
            let fill = Arc::clone(&fill);
            // The result is wrapped in `Ok`, because `run_io` would close the ring on an error.
            let append = move || Ok(ring.append(&batch, |index, into| fill(first + index, into)));
            let appended = match self.run_io(deadline, append).await? {
                Ok(appended) => appended,
                Err(error) => return Err(self.record_failure(&error)),
            };
            positions.extend(appended.positions);
            self.record_write(namespace, appended.written_bytes);
        }
        let positions = positions.into_iter().map(|position| position.unwrap_or(NOT_WRITTEN)).collect();
        Ok(v1::SpillCopiesReply { disk: ring.id, positions, lost: Vec::new() })
    }

    /// The most bytes that the next append for `namespace` should have. During an orderly stop (`stop_id`) the write
    /// limit does not apply, because the values in memory are about to be lost.
    fn allowance(&self, namespace: NamespaceId) -> u64 {
        let mut shared = self.shared.lock();
        shared.budget.renew(wall_seconds());
        match shared.budget.allowance(namespace) {
            Some(bytes) if shared.stop_id.is_none() => bytes.min(APPEND_BYTES),
            _ => APPEND_BYTES,
        }
    }

    fn record_write(&self, namespace: NamespaceId, bytes: u64) {
        metrics::written(bytes);
        let mut shared = self.shared.lock();
        shared.budget.spend(namespace, bytes);
        shared.last_write = Instant::now();
        if bytes > 0 && shared.write_problem.is_some() {
            shared.write_problem = None;
            tracing::info!(folder = %self.config.folder.display(), "the disk tier is written again");
        }
    }

    fn record_failure(&self, error: &io::Error) -> Refusal {
        let earlier = self.shared.lock().write_problem.replace(error.to_string());
        if earlier.is_none() {
            tracing::warn!(folder = %self.config.folder.display(), %error, "the disk tier cannot be written, and is only read");
        }
        refusals::not_ready(&format!("the disk cannot be written: {error}"), 1_000)
    }
}

/// The first frames that share a namespace, up to and including the one that reaches `bytes_max`.
fn next_batch(headers: &[FrameHeader], bytes_max: u64) -> Vec<FrameHeader> {
    let mut batch = Vec::new();
    let mut bytes = 0_u64;
    for header in headers {
        if bytes >= bytes_max || header.namespace != headers[0].namespace {
            break;
        }
        bytes = bytes.saturating_add(frame_bytes(header));
        batch.push(header.clone());
    }
    batch
}
