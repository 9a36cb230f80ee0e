//! Handles readers' reports of damaged copies.
//!
//! The node does not trust the report. It reads the frame once and sends the result to the shard, which drops the copy
//! if it differs from the committed value. A false report costs one frame read and one call. Checks run one at a time.

use crate::{
    calls::refusals,
    cluster::meta_client::{LeaderCallError, MetaClient},
    memory::store::Store,
    metrics::Meters,
};
use quarry_proto::{
    convert::{self, required},
    refusal::Refusal,
    rpc, v1,
};
use quarry_wire::{
    frame::{FrameHeader, HEADER_BYTES_MAX, header_bytes},
    ids::{Incarnation, RegionId, RegionIndex},
    limits::{EXTENT_BYTES, FRAME_ALIGN},
    units::Offset,
    version::Version,
};
use std::sync::Arc;
use tokio::{
    sync::Mutex,
    task::yield_now,
    time::{Instant, timeout_at},
};

/// Bytes read per lock acquisition.
const PIECE_BYTES: usize = 256 << 10;

/// Checks the copies that readers report as damaged, one at a time.
pub(crate) struct DamageChecker {
    store: Arc<Store>,
    metas: Arc<MetaClient>,
    meters: Arc<Meters>,
    /// Held during a check.
    damage_check: Mutex<()>,
}

impl DamageChecker {
    pub(crate) fn new(store: Arc<Store>, metas: Arc<MetaClient>, meters: Arc<Meters>) -> Self {
        Self { store, metas, meters, damage_check: Mutex::default() }
    }

    /// Checks the reported copy and returns whether the shard dropped it.
    ///
    /// # Errors
    /// A refusal if the request is invalid or the check could not be completed.
    pub(crate) async fn report(
        &self,
        report: v1::ReportDamageRequest,
        deadline: Instant,
    ) -> Result<v1::ReportDamageReply, Refusal> {
        let index = RegionIndex(report.region);
        let incarnation: Incarnation = required("incarnation", report.incarnation)?.into();
        let key = convert::key(&report.key)?;
        // The version is only validated here. The shard compares it.
        let _: Version = required("version", report.version.clone())?.try_into()?;
        let regions = self.store.regions();
        let Some(handle) = regions.iter().find(|handle| handle.id.index == index) else {
            return Err(Refusal::malformed("region", format_args!("0 to {}", regions.len() - 1), report.region));
        };
        if !report.offset.is_multiple_of(FRAME_ALIGN as u64) || report.offset >= handle.length {
            let expected = format_args!("a multiple of {FRAME_ALIGN} below {}", handle.length);
            return Err(Refusal::malformed("offset", expected, report.offset));
        }
        let Ok(_guard) = timeout_at(deadline, self.damage_check.lock()).await else {
            return Err(refusals::not_ready("another damage check is in progress", 1_000));
        };
        let found = self.read_intact_frame(handle.id, incarnation, report.offset, handle.length, deadline).await?;
        let request = v1::CheckCopyRequest {
            shard: report.shard,
            namespace: report.namespace,
            key: report.key,
            version: report.version,
            region: Some(handle.id.into()),
            incarnation: Some(incarnation.into()),
            offset: report.offset,
            found,
        };
        let reply = self.metas.call_leader(report.shard, rpc::check_copy(&request), deadline).await.map_err(
            |error| match error {
                LeaderCallError::Refused { refusal, .. } => refusal,
                // The shard may have dropped the copy anyway.
                LeaderCallError::Deadline { last } => Refusal::Indeterminate(v1::Indeterminate { why: last }),
            },
        )?;
        if reply.dropped {
            tracing::error!(region = %handle.id, offset = report.offset, %key, "damaged copy dropped; check this node's memory");
        } else {
            tracing::debug!(region = %handle.id, offset = report.offset, %key, why = reply.why, "reported copy not dropped");
        }
        self.meters.reported(reply.dropped);
        Ok(v1::ReportDamageReply { dropped: reply.dropped })
    }

    /// Describes the frame at `offset`, or returns `None` if its header or payload is corrupt.
    async fn read_intact_frame(
        &self,
        region: RegionId,
        incarnation: Incarnation,
        offset: u64,
        length: u64,
        deadline: Instant,
    ) -> Result<Option<v1::FoundFrame>, Refusal> {
        let copy_out = |at: u64, into: &mut [u8]| {
            let holdings = self.store.lock();
            let is_current = holdings.current_record(region.index).is_some_and(|(current, _)| current == incarnation);
            if !is_current {
                return Err(refusals::not_ready("the region's incarnation has ended", 1_000));
            }
            let copied = holdings.copy_out(region.index, Offset(at), into);
            copied.map_err(|error| refusals::not_ready(&error.to_string(), 1_000))
        };
        let available = length - offset;
        let mut head =
            vec![0; usize::try_from(available).map_or(HEADER_BYTES_MAX, |available| available.min(HEADER_BYTES_MAX))];
        copy_out(offset, &mut head)?;
        let Ok(header) = FrameHeader::read_from(&head) else { return Ok(None) };
        let payload_start = header_bytes(header.key.as_bytes().len()) as u64;
        // No valid frame is this long, so skip the payload.
        if header.payload_bytes > EXTENT_BYTES || header.payload_bytes > available.saturating_sub(payload_start) {
            return Ok(None);
        }
        let mut done = 0;
        let mut crc = 0;
        let mut piece = vec![0; PIECE_BYTES];
        while done < header.payload_bytes {
            if Instant::now() >= deadline {
                return Err(refusals::not_ready("the frame was not read before the deadline", 100));
            }
            let left = usize::try_from(header.payload_bytes - done).map_or(PIECE_BYTES, |left| left.min(PIECE_BYTES));
            copy_out(offset + payload_start + done, &mut piece[..left])?;
            crc = crc32c::crc32c_append(crc, &piece[..left]);
            done += left as u64;
            yield_now().await;
        }
        if crc != header.payload_crc {
            return Ok(None);
        }
        Ok(Some(v1::FoundFrame {
            namespace: header.namespace.0,
            key: header.key.as_bytes().to_vec().into(),
            version: Some(header.version.into()),
            kind: v1::FrameKind::from(header.kind).into(),
            payload_bytes: header.payload_bytes,
            payload_crc: header.payload_crc,
        }))
    }
}
