//! Restores lost copies of `cache` values: fetches frames from another node's memory into the slab of a move grant.
//!
//! The source serves plain ranges and takes no lease. If a frame is damaged or its slot has been reused, the checks of
//! `own_slab` refuse it. A fetch buffers one reply at a time, whatever the size of its frames.

use crate::{
    calls::refusals,
    cluster::meta_client::{Channels, with_timeout},
    commit::confirm::EntryRefusal,
    copies::{
        moves::{FrameMove, parse_moves},
        own_slab::{FrameWriter, OwnSlabs, PIECE_BYTES, WrittenFrame},
    },
    membership::sync::ClusterSync,
    memory::store::Store,
};
use bytes::Bytes;
use quarry_cluster::Link;
use quarry_proto::{
    convert::required,
    refusal::Refusal,
    v1::{self, replenish_client::ReplenishClient},
};
use quarry_trust::Expect;
use quarry_wire::{
    grant::Purpose,
    ids::{NodeId, RegionIndex},
    limits::MESSAGE_BYTES_MAX,
    units::Offset,
};
use std::sync::Arc;
use tokio::time::{Instant, timeout_at};

/// Maximum bytes of one `ReadRanges` reply.
const READ_BYTES_MAX: usize = 1 << 20;
const _: () = assert!(PIECE_BYTES <= READ_BYTES_MAX && READ_BYTES_MAX < MESSAGE_BYTES_MAX);

/// Both ends of the transfer of cache copies between data nodes.
pub(crate) struct Replenisher {
    store: Arc<Store>,
    cluster: Arc<ClusterSync>,
    slabs: OwnSlabs,
    /// Separate from the coordinator's channels, so that commits do not queue behind payloads.
    peers: Channels,
}

impl Replenisher {
    pub(crate) const fn new(store: Arc<Store>, cluster: Arc<ClusterSync>, slabs: OwnSlabs, peers: Channels) -> Self {
        Self { store, cluster, slabs, peers }
    }

    /// Fetches the requested frames and attests the intact ones.
    ///
    /// # Errors
    /// A refusal of the whole request, also if the source fails. No frame is attested.
    pub(crate) async fn fetch_copies(
        &self,
        request: v1::FetchCopiesRequest,
        deadline: Instant,
    ) -> Result<v1::MoveCopiesReply, Refusal> {
        let copies = required("copies", request.copies)?;
        let grant = self.slabs.verify(&copies.grant, Purpose::Move, deadline).await?;
        let frames = parse_moves(&grant, copies.entries)?;
        let mut source = self.source(NodeId(request.source), deadline).await?;
        let slab = self.slabs.arm(grant, deadline)?;

        let mut writers: Vec<Result<FrameWriter<'_>, EntryRefusal>> =
            frames.iter().map(|frame| Ok(slab.frame(frame.to, frame.header.clone()))).collect();
        for pieces in reads(&frames) {
            let mut bytes = source.read(pieces.iter().map(|piece| piece.range).collect(), deadline).await?;
            for Piece { frame, range } in pieces {
                let piece = bytes.split_to(range.bytes as usize);
                if let Ok(writer) = &mut writers[frame]
                    && let Err(why) = writer.write(&piece).await
                {
                    writers[frame] = Err(why);
                }
            }
        }

        let finished = writers.into_iter().zip(&frames).map(|(writer, frame)| {
            let source = source.node;
            let key = &frame.header.key;
            let written = writer.and_then(FrameWriter::finish);
            written.inspect_err(|why| tracing::warn!(%source, %key, %why, "copy not fetched")).ok()
        });
        let written: Vec<Option<WrittenFrame>> = finished.collect();
        slab.attest(written)
    }

    /// Returns the requested ranges of this node's memory, concatenated.
    pub(crate) fn read_ranges(&self, ranges: &[v1::MemoryRange]) -> Result<v1::ReadRangesReply, Refusal> {
        refusals::check_count(ranges.len())?;
        let total = total_bytes(ranges);
        if total > READ_BYTES_MAX {
            return Err(Refusal::malformed("ranges", format_args!("at most {READ_BYTES_MAX} bytes"), total));
        }
        let mut bytes = vec![0; total];
        let mut rest = &mut bytes[..];
        for range in ranges {
            let piece;
            (piece, rest) = rest.split_at_mut(range.bytes as usize);
            let copied = self.store.lock().copy_out(RegionIndex(range.region), Offset(range.offset), piece);
            copied.map_err(|error| Refusal::malformed("ranges", "ranges within this node's regions", error))?;
        }
        Ok(v1::ReadRangesReply { bytes: bytes.into() })
    }

    async fn source(&self, node: NodeId, deadline: Instant) -> Result<Source, Refusal> {
        let address = self.cluster.address_of(node, deadline).await;
        let address = address.ok_or_else(|| unreadable(node, "its address is not known"))?;
        let link = self.peers.to(&address, Expect::data_node(node)).map_err(|why| unreadable(node, why.message()))?;
        Ok(Source { node, client: ReplenishClient::new(link).max_decoding_message_size(MESSAGE_BYTES_MAX) })
    }
}

/// The node that holds the frames.
struct Source {
    node: NodeId,
    client: ReplenishClient<Link>,
}

impl Source {
    /// Returns exactly the bytes of `ranges`.
    async fn read(&mut self, ranges: Vec<v1::MemoryRange>, deadline: Instant) -> Result<Bytes, Refusal> {
        let expected = total_bytes(&ranges);
        let call = self.client.read_ranges(with_timeout(v1::ReadRangesRequest { ranges }, deadline));
        match timeout_at(deadline, call).await {
            Ok(Ok(reply)) if reply.get_ref().bytes.len() == expected => Ok(reply.into_inner().bytes),
            Ok(Ok(_)) => Err(unreadable(self.node, "its reply has the wrong length")),
            Ok(Err(status)) => Err(unreadable(self.node, status.message())),
            Err(_) => Err(unreadable(self.node, "it did not answer in time")),
        }
    }
}

/// A part of a frame in the source's memory.
struct Piece {
    /// The frame's index in the request.
    frame: usize,
    range: v1::MemoryRange,
}

/// Splits the frames into pieces, in order, and packs those into reads of at most [`READ_BYTES_MAX`].
fn reads(frames: &[FrameMove]) -> Vec<Vec<Piece>> {
    let mut reads = Vec::new();
    let mut current = Vec::new();
    let mut room = READ_BYTES_MAX;
    for (index, frame) in frames.iter().enumerate() {
        for done in (0..frame.bytes()).step_by(PIECE_BYTES) {
            let bytes = u32::try_from((frame.bytes() - done).min(PIECE_BYTES as u64)).expect("a piece is small");
            if bytes as usize > room {
                reads.push(std::mem::take(&mut current));
                room = READ_BYTES_MAX;
            }
            room -= bytes as usize;
            let range = v1::MemoryRange { region: frame.region.0, offset: frame.offset.saturating_add(done), bytes };
            current.push(Piece { frame: index, range });
        }
    }
    if !current.is_empty() {
        reads.push(current);
    }
    reads
}

fn total_bytes(ranges: &[v1::MemoryRange]) -> usize {
    ranges.iter().fold(0, |total, range| total.saturating_add(range.bytes as usize))
}

fn unreadable(source: NodeId, why: &str) -> Refusal {
    refusals::not_ready(&format!("cannot read from {source}: {why}"), 1_000)
}
