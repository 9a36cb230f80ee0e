//! Copies frames from one node's disk tier to another's, when an administrator drains a node with `--move-disk`. Unlike
//! a move between slabs, this needs no grant and touches no region.
//!
//! A shard's leader calls `fetch` on the destination, which calls `read` on the source. Both nodes check every frame
//! against the header that the leader has sent.

use super::{
    calls::{TierCalls, parse_slabs},
    metrics,
    ring::{Ring, Wanted},
};
use crate::{calls::refusals, cluster::meta_client::with_timeout, copies::moves::FrameMove};
use futures::{StreamExt as _, stream};
use quarry_proto::{
    convert::required,
    refusal::Refusal,
    services::Stream,
    v1::{self, tier_client::TierClient},
};
use quarry_trust::Expect;
use quarry_wire::ids::NodeId;
use std::sync::Arc;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

/// The most bytes in one call, whose frames both nodes hold in memory. A single frame may be larger.
const CALL_BYTES_MAX: u64 = 32 << 20;
/// The most bytes of a frame in one message of the stream.
const PART_BYTES: usize = 256 << 10;

impl TierCalls {
    /// Serves `FetchToDisk`: receives frames from the source, and appends them to this node's ring.
    pub(crate) async fn fetch(
        &self,
        request: v1::FetchToDiskRequest,
        deadline: Instant,
    ) -> Result<v1::SpillCopiesReply, Refusal> {
        let tier = self.tier()?;
        let source = NodeId(request.source);
        let read = required("read", request.read)?;
        let frames = parse_frames(&*tier.ring()?, read.slabs.clone())?;
        let received = timeout_at(deadline, Box::pin(self.receive(source, read, &frames, deadline))).await;
        let received = received.unwrap_or_else(|_| Err(Status::deadline_exceeded("it did not answer in time")));
        let received = received
            .map_err(|why| refusals::not_ready(&format!("cannot read from {source}: {}", why.message()), 1_000))?;
        let lost = (0..).zip(&received).filter(|(_, bytes)| bytes.is_empty()).map(|(index, _)| index).collect();
        let fill = move |index: usize, into: &mut [u8]| {
            if received[index].len() != into.len() {
                return false;
            }
            into.copy_from_slice(&received[index]);
            true
        };
        let written = tier.write(frames.into_iter().map(|frame| frame.header).collect(), fill, deadline).await?;
        Ok(v1::SpillCopiesReply { lost, ..written })
    }

    /// Calls `ReadDisk` on `source`, and returns the bytes of each frame. A frame that the source has lost is empty.
    async fn receive(
        &self,
        source: NodeId,
        read: v1::ReadDiskRequest,
        frames: &[FrameMove],
        deadline: Instant,
    ) -> Result<Vec<Vec<u8>>, Status> {
        let address = self.cluster.address_of(source, deadline).await;
        let address = address.ok_or_else(|| Status::unavailable("its address is not known"))?;
        let mut client = TierClient::new(self.peers.to(&address, Expect::data_node(source))?);
        let mut parts = client.read_disk(with_timeout(read, deadline)).await?.into_inner();
        let mut received = vec![Vec::new(); frames.len()];
        while let Some(v1::FramePart { index, chunk }) = parts.message().await? {
            match received.get_mut(index as usize).zip(frames.get(index as usize)) {
                Some((bytes, frame)) if (bytes.len() + chunk.len()) as u64 <= frame.bytes() => {
                    bytes.extend_from_slice(&chunk)
                }
                _ => return Err(Status::internal("it sends more than was requested")),
            }
        }
        Ok(received)
    }

    /// Serves `ReadDisk`: streams frames from this node's ring, and omits those that are lost.
    pub(crate) async fn read(
        &self,
        request: v1::ReadDiskRequest,
        deadline: Instant,
    ) -> Result<Stream<v1::FramePart>, Refusal> {
        let tier = self.tier()?;
        let ring = tier.ring()?;
        // The positions are those of the ring with the requested disk ID, and mean nothing in a later ring.
        if request.disk != ring.id {
            return Err(refusals::not_ready("the node has another disk now", 1_000));
        }
        let wanted: Vec<Wanted> = parse_frames(&ring, request.slabs)?
            .into_iter()
            .map(|frame| Wanted { position: frame.offset, header: frame.header })
            .collect();
        let mut frames = Vec::new();
        // Each run is a range of frames that one read of the disk covers.
        for run in ring.runs(&wanted) {
            let ring = Arc::clone(&ring);
            let run = wanted[run].to_vec();
            frames.extend(tier.run_io(deadline, move || ring.read(&run)).await?);
        }
        // No value returns to memory here, so only the lost frames are counted.
        metrics::loaded(0, frames.iter().filter(|frame| frame.is_none()).count());
        let mut parts = Vec::new();
        for (index, frame) in (0..).zip(frames) {
            let Some(frame) = frame else { continue };
            parts.extend(frame.chunks(PART_BYTES).map(|chunk| v1::FramePart { index, chunk: frame.slice_ref(chunk) }));
        }
        Ok(stream::iter(parts).map(Ok).boxed())
    }
}

/// Parses the frames of a call, and refuses it if they would take too much memory.
fn parse_frames(ring: &Ring, slabs: Vec<v1::SpilledSlab>) -> Result<Vec<FrameMove>, Refusal> {
    let frames = parse_slabs(slabs)?;
    let total = frames.iter().map(FrameMove::bytes).fold(0, u64::saturating_add);
    let bytes_max = if frames.len() == 1 { ring.frame_bytes_max() } else { CALL_BYTES_MAX };
    if total > bytes_max {
        return Err(Refusal::malformed("slabs", format_args!("at most {bytes_max} bytes"), total));
    }
    Ok(frames)
}
