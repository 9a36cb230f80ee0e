//! Serves the shard leaders' calls to the disk tier, which `service` routes here: spills frames from memory to the
//! ring, and loads them into a slab again.
//!
//! A spill holds no lock and no pin. If a frame's memory is reused meanwhile, the frame fails its check, or the shard
//! refuses the disk entry. A load is fenced and attested like a move (`copies/own_slab.rs`).

use super::{DiskTier, metrics, ring::Wanted};
use crate::{
    calls::refusals,
    cluster::meta_client::Channels,
    copies::{
        moves::{FrameMove, parse_move, parse_moves},
        own_slab::{OwnSlab, OwnSlabs, WrittenFrame},
    },
    journal::disk::buffer::size,
    membership::sync::ClusterSync,
    memory::store::Store,
};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use quarry_proto::{refusal::Refusal, v1};
use quarry_wire::{grant::Purpose, ids::NamespaceId};
use std::{ops::Range, sync::Arc};
use tokio::time::Instant;

/// Concurrent reads per request.
const READS_MAX: usize = 4;

/// The handlers of the gRPC service `Tier`. A node without a disk tier refuses all their calls.
pub(crate) struct TierCalls {
    pub(crate) tier: Option<Arc<DiskTier>>,
    pub(crate) store: Arc<Store>,
    pub(crate) slabs: OwnSlabs,
    pub(crate) cluster: Arc<ClusterSync>,
    pub(crate) peers: Channels,
}

/// The result of loading one frame.
struct LoadOutcome {
    /// Whether the frame is damaged or overwritten in the ring.
    is_lost: bool,
    /// The frame in its new slot. `None` if it is lost, or if the slot could not be written.
    written: Option<WrittenFrame>,
}

impl TierCalls {
    pub(super) fn tier(&self) -> Result<&DiskTier, Refusal> {
        self.tier.as_deref().ok_or_else(|| refusals::not_ready("the node has no disk tier", 1_000))
    }

    /// Copies the requested frames from this node's memory to its ring.
    pub(crate) async fn spill(
        &self,
        request: v1::SpillCopiesRequest,
        deadline: Instant,
    ) -> Result<v1::SpillCopiesReply, Refusal> {
        let tier = self.tier()?;
        let frames = parse_slabs(request.slabs)?;
        let headers = frames.iter().map(|frame| frame.header.clone()).collect();
        let store = Arc::clone(&self.store);
        let fill = move |index: usize, into: &mut [u8]| {
            let frame = &frames[index];
            let Some(region) = store.regions().get(frame.region.0 as usize) else { return false };
            region.memory().copy_out(size(frame.offset), into).is_ok()
        };
        tier.write(headers, fill, deadline).await
    }

    /// Copies frames from the ring into the granted slab, and attests them. The `offset` of a requested frame is its
    /// ring position. The reply lists the indexes of the frames that the ring has lost.
    pub(crate) async fn load(
        &self,
        request: v1::LoadCopiesRequest,
        deadline: Instant,
    ) -> Result<v1::LoadCopiesReply, Refusal> {
        let tier = self.tier()?;
        let ring = tier.ring()?;
        let grant = self.slabs.verify(&request.grant, Purpose::Load, deadline).await?;
        let frames = parse_moves(&grant, request.frames)?;
        // The positions are those of the ring with the requested disk ID, and mean nothing in a later ring.
        if request.disk != ring.id {
            return Err(refusals::not_ready("the node has another disk now", 1_000));
        }
        let slab = self.slabs.arm(grant, deadline)?;
        let wanted: Vec<Wanted> =
            frames.iter().map(|frame| Wanted { position: frame.offset, header: frame.header.clone() }).collect();
        // A run is a range of the requested frames that lie so close together that one read of the disk covers them.
        let load_run = |run: Range<usize>| {
            let ring = Arc::clone(&ring);
            let records = wanted[run.clone()].to_vec();
            let frames = &frames[run];
            let slab = &slab;
            async move {
                let mut outcomes = Vec::with_capacity(frames.len());
                let read = tier.run_io(deadline, move || ring.read(&records)).await;
                for (frame, bytes) in frames.iter().zip(read?) {
                    let is_lost = bytes.is_none();
                    let written = write_to_slab(slab, frame, bytes).await;
                    outcomes.push(LoadOutcome { is_lost, written });
                }
                Ok::<_, Refusal>(outcomes)
            }
        };
        let mut written = Vec::with_capacity(frames.len());
        let mut lost: Vec<u32> = Vec::new();
        {
            let mut runs = stream::iter(ring.runs(&wanted)).map(load_run).buffered(READS_MAX);
            while let Some(outcomes) = runs.next().await {
                for outcome in outcomes? {
                    if outcome.is_lost
                        && let Ok(index) = u32::try_from(written.len())
                    {
                        lost.push(index);
                    }
                    written.push(outcome.written);
                }
            }
        }
        // A record that the ring has overwritten is lost, but not damaged.
        let damaged = lost.iter().filter(|index| wanted[**index as usize].position >= ring.span().start).count();
        if damaged > 0 {
            tier.record_damage(damaged);
        }
        let loaded = frames.iter().zip(&written).filter(|(_, written)| written.is_some());
        let loaded_bytes = loaded.map(|(frame, _)| frame.bytes()).sum();
        metrics::loaded(loaded_bytes, lost.len());
        Ok(v1::LoadCopiesReply { loaded: Some(slab.attest(written)?), lost })
    }
}

/// Checks the frames of all `slabs`, and returns them as one list.
pub(super) fn parse_slabs(slabs: Vec<v1::SpilledSlab>) -> Result<Vec<FrameMove>, Refusal> {
    refusals::check_count(slabs.iter().map(|slab| slab.frames.len()).sum())?;
    let parse =
        |slab: v1::SpilledSlab| slab.frames.into_iter().map(move |it| parse_move(NamespaceId(slab.namespace), it));
    slabs.into_iter().flat_map(parse).collect()
}

/// Writes a frame into its slot. Returns `None` if the ring has lost it (no `bytes`), or if the write or its check
/// fails.
async fn write_to_slab(slab: &OwnSlab<'_>, frame: &FrameMove, bytes: Option<Bytes>) -> Option<WrittenFrame> {
    let bytes = bytes?;
    let mut writer = slab.frame(frame.to, frame.header.clone());
    writer.write(&bytes).await.ok()?;
    writer.finish().ok()
}
