//! Serves the leaders' calls: spills frames from memory to the ring, and loads them into a slab again.
//!
//! A spill holds no lock and no pin: memory that is reused meanwhile fails its check, or the shard no longer takes it. A
//! load is fenced and attested like a move (`own_slab`), with the header that was read from the disk.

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

pub(crate) struct TierCalls {
    pub(crate) tier: Option<Arc<DiskTier>>,
    pub(crate) store: Arc<Store>,
    pub(crate) slabs: OwnSlabs,
    pub(crate) cluster: Arc<ClusterSync>,
    pub(crate) peers: Channels,
}

impl TierCalls {
    pub(super) fn tier(&self) -> Result<&DiskTier, Refusal> {
        self.tier.as_deref().ok_or_else(|| refusals::not_ready("the node has no disk tier", 1_000))
    }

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
            let region = store.regions().get(frames[index].region.0 as usize);
            region.is_some_and(|region| region.memory().copy_out(size(frames[index].offset), into).is_ok())
        };
        tier.write(headers, fill, deadline).await
    }

    pub(crate) async fn load(
        &self,
        request: v1::LoadCopiesRequest,
        deadline: Instant,
    ) -> Result<v1::LoadCopiesReply, Refusal> {
        let tier = self.tier()?;
        let ring = tier.ring()?;
        let grant = self.slabs.verify(&request.grant, Purpose::Load, deadline).await?;
        let frames = parse_moves(&grant, request.frames)?;
        if request.disk != ring.id {
            return Err(refusals::not_ready("the node has another disk now", 1_000));
        }
        let slab = self.slabs.arm(grant, deadline)?;
        let wanted: Vec<Wanted> = frames.iter().map(|frame| (frame.offset, frame.header.clone())).collect();
        let load_run = |run: Range<usize>| {
            let (ring, some, frames, slab) = (Arc::clone(&ring), wanted[run.clone()].to_vec(), &frames[run], &slab);
            async move {
                let mut outcomes = Vec::with_capacity(frames.len());
                let read = tier.operate(deadline, move || ring.read(&some)).await;
                for (frame, bytes) in frames.iter().zip(read?) {
                    outcomes.push((bytes.is_none(), write(slab, frame, bytes).await));
                }
                Ok::<_, Refusal>(outcomes)
            }
        };
        let (mut written, mut lost) = (Vec::with_capacity(frames.len()), Vec::new());
        {
            let mut runs = stream::iter(ring.runs(&wanted)).map(load_run).buffered(READS_MAX);
            while let Some(outcomes) = runs.next().await {
                for (is_lost, frame) in outcomes? {
                    lost.extend(u32::try_from(written.len()).ok().filter(|_| is_lost));
                    written.push(frame);
                }
            }
        }
        // A record that the ring has overwritten is lost, but not damaged.
        let damaged = lost.iter().filter(|index| wanted[**index as usize].0 >= ring.span().start).count();
        if damaged > 0 {
            tier.record_damage(damaged);
        }
        metrics::loaded(
            frames.iter().zip(&written).filter(|(_, it)| it.is_some()).map(|(it, _)| it.bytes()).sum(),
            lost.len(),
        );
        Ok(v1::LoadCopiesReply { loaded: Some(slab.attest(written)?), lost })
    }
}

pub(super) fn parse_slabs(slabs: Vec<v1::SpilledSlab>) -> Result<Vec<FrameMove>, Refusal> {
    refusals::check_count(slabs.iter().map(|slab| slab.frames.len()).sum())?;
    let parse =
        |slab: v1::SpilledSlab| slab.frames.into_iter().map(move |it| parse_move(NamespaceId(slab.namespace), it));
    slabs.into_iter().flat_map(parse).collect()
}

async fn write(slab: &OwnSlab<'_>, frame: &FrameMove, bytes: Option<Bytes>) -> Option<WrittenFrame> {
    let mut writer = slab.frame(frame.to, frame.header.clone());
    writer.write(&bytes?).await.ok()?;
    writer.finish().ok()
}
