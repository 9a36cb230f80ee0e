//! Moves: copies frames to another slab within this node's memory and attests the intact copies.
//!
//! `own_slab` fences and checks the writes. A move of a durable value concerns only its copy in memory: the page keeps
//! its name and its place in the journal.

use crate::{
    calls::refusals,
    commit::confirm::EntryRefusal,
    copies::{
        own_slab,
        own_slab::{OwnSlab, OwnSlabs, PIECE_BYTES, WrittenFrame},
    },
    memory::store::Store,
    metrics::Meters,
};
use quarry_proto::{
    convert::{self, required},
    refusal::Refusal,
    v1,
};
use quarry_wire::{
    frame::FrameHeader,
    grant::{Grant, Purpose},
    ids::{NamespaceId, RegionIndex, SlotIndex},
    units::Offset,
};
use std::sync::Arc;
use tokio::{
    sync::Mutex,
    time::{Instant, timeout_at},
};

/// A frame to copy.
pub(crate) struct FrameMove {
    pub(crate) to: SlotIndex,
    pub(crate) region: RegionIndex,
    pub(crate) offset: u64,
    pub(crate) header: FrameHeader,
}

impl FrameMove {
    pub(crate) fn bytes(&self) -> u64 {
        own_slab::frame_bytes(&self.header)
    }
}

/// Moves copies within this node's memory, one request at a time.
pub(crate) struct Mover {
    store: Arc<Store>,
    slabs: OwnSlabs,
    meters: Arc<Meters>,
    /// Held during a move.
    moving: Mutex<()>,
}

impl Mover {
    pub(crate) fn new(store: Arc<Store>, slabs: OwnSlabs, meters: Arc<Meters>) -> Self {
        Self { store, slabs, meters, moving: Mutex::default() }
    }

    /// Copies the requested frames.
    ///
    /// # Errors
    /// A refusal of the whole request. No frame is attested.
    pub(crate) async fn move_copies(
        &self,
        request: v1::MoveCopiesRequest,
        deadline: Instant,
    ) -> Result<v1::MoveCopiesReply, Refusal> {
        let grant = self.slabs.verify(&request.grant, Purpose::Move, deadline).await?;
        let frames = parse_moves(&grant, request.entries)?;
        let Ok(_guard) = timeout_at(deadline, self.moving.lock()).await else {
            return Err(refusals::not_ready("another move is in progress", 100));
        };
        let slab = self.slabs.arm(grant, deadline)?;
        let mut written = Vec::with_capacity(frames.len());
        let mut buffer = vec![0; PIECE_BYTES];
        for frame in &frames {
            let copied = self.copy(&slab, frame, &mut buffer).await;
            if let Err(why) = &copied {
                let grant = slab.grant().id;
                let key = &frame.header.key;
                tracing::warn!(%grant, %key, region = frame.region.0, offset = frame.offset, %why, "copy not moved");
            }
            written.push(copied.ok());
        }
        let reply = slab.attest(written)?;
        let moved = (0..).zip(&frames).filter(|(index, _)| reply.refused.binary_search(index).is_err());
        let bytes = moved.map(|(_, frame)| frame.bytes()).sum();
        self.meters.moved(frames.len() - reply.refused.len(), bytes, reply.refused.len());
        Ok(reply)
    }

    /// Copies one frame in pieces through `buffer`, so that the bytes checked are the bytes written.
    async fn copy(
        &self,
        slab: &OwnSlab<'_>,
        frame: &FrameMove,
        buffer: &mut [u8],
    ) -> Result<WrittenFrame, EntryRefusal> {
        let mut writer = slab.frame(frame.to, frame.header.clone());
        for done in (0..frame.bytes()).step_by(PIECE_BYTES) {
            let length = usize::try_from(frame.bytes() - done).map_or(PIECE_BYTES, |left| left.min(PIECE_BYTES));
            let piece = &mut buffer[..length];
            self.store.lock().copy_out(frame.region, Offset(frame.offset.saturating_add(done)), piece)?;
            writer.write(piece).await?;
        }
        writer.finish()
    }
}

/// Validates the entries of a request against its grant.
pub(crate) fn parse_moves(grant: &Grant, entries: Vec<v1::MovedCopy>) -> Result<Vec<FrameMove>, Refusal> {
    refusals::check_count(entries.len())?;
    let parse = |entry| parse_move(grant.namespace, entry);
    let frames: Vec<FrameMove> = entries.into_iter().map(parse).collect::<Result<_, Refusal>>()?;
    own_slab::check_frames(grant, frames.iter().map(|frame| (frame.to, &frame.header)))?;
    Ok(frames)
}

pub(crate) fn parse_move(namespace: NamespaceId, entry: v1::MovedCopy) -> Result<FrameMove, Refusal> {
    let header = FrameHeader {
        namespace,
        key: convert::key(&entry.key)?,
        version: required("version", entry.version)?.try_into()?,
        kind: convert::frame_kind(entry.kind)?,
        payload_bytes: entry.payload_bytes,
        payload_crc: entry.payload_crc,
    };
    Ok(FrameMove { to: SlotIndex(entry.slot), region: RegionIndex(entry.region), offset: entry.offset, header })
}
