//! Moves: copies frames to another slab within this node's memory and attests the intact copies.
//!
//! The shard's leader signs a move grant, whose writer is the holders themselves. Arming it closes older claims and
//! their lanes, as for any writer. Each piece is written under the holdings lock and only while the claim is open, so a
//! move never overwrites a later grant (*Fenced writers*).
//!
//! A move does not spread corruption: the header must match the leader's request, and the CRC is computed over the
//! bytes actually written (*No partial copies*). Frames unfinished at the deadline are not attested, and an abandoned
//! claim expires with its TTL.

use crate::{
    claims::ConfirmRefusal,
    cluster_sync::ClusterSync,
    confirm::{self, Attestor, EntryRefusal},
    metrics::Meters,
    refusals,
    store::Store,
};
use quarry_proto::{
    convert::{self, required},
    refusal::Refusal,
    v1,
};
use quarry_wire::{
    attestation::Attestation,
    frame::{FrameHeader, HEADER_BYTES_MAX, header_bytes},
    grant::{Grant, Purpose},
    ids::{RegionIndex, SlotIndex},
    units::Offset,
};
use std::{collections::BTreeMap, sync::Arc};
use tokio::{
    sync::Mutex,
    task::yield_now,
    time::{Instant, timeout_at},
};

/// Bytes copied per lock acquisition.
const PIECE_BYTES: usize = 256 << 10;
// The first piece must contain the header, which is checked before anything is written.
const _: () = assert!(PIECE_BYTES > HEADER_BYTES_MAX);

/// A frame to copy.
struct FrameMove {
    to: SlotIndex,
    region: RegionIndex,
    offset: u64,
    header: FrameHeader,
}

impl FrameMove {
    fn bytes(&self) -> u64 {
        self.header.payload_bytes.saturating_add(header_bytes(self.header.key.as_bytes().len()) as u64)
    }
}

/// Moves copies within this node's memory, one request at a time.
pub(crate) struct Mover {
    store: Arc<Store>,
    cluster: Arc<ClusterSync>,
    attestor: Arc<Attestor>,
    meters: Arc<Meters>,
    /// Held during a move.
    moving: Mutex<()>,
}

impl Mover {
    pub(crate) fn new(
        store: Arc<Store>,
        cluster: Arc<ClusterSync>,
        attestor: Arc<Attestor>,
        meters: Arc<Meters>,
    ) -> Self {
        Self { store, cluster, attestor, meters, moving: Mutex::default() }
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
        if self.store.is_draining() {
            return Err(refusals::not_ready("the node is stopping", 1_000));
        }
        refusals::check_count(request.entries.len())?;
        let signed = convert::signed::<Grant>(&request.grant)?;
        tracing::Span::current().record("shard", signed.statement.id.shard.0);
        let grant = self.cluster.verify(signed, deadline).await.map_err(|error| refusals::untrusted(&error))?;
        if grant.purpose != Purpose::Move {
            return Err(Refusal::malformed("grant.purpose", "a move", "another one"));
        }
        refusals::cache_only(grant.class)?;
        let frames = parse_moves(&grant, request.entries)?;
        let grant = Arc::new(grant);

        let Ok(_guard) = timeout_at(deadline, self.moving.lock()).await else {
            return Err(refusals::not_ready("another move is in progress", 100));
        };
        let armed = self.store.lock().arm_own(self.store.now(), &grant);
        armed.map_err(|why| refusals::arm_refusal(&why.into()))?;
        let mut refused = BTreeMap::new();
        let mut buffer = vec![0; PIECE_BYTES];
        for (index, frame) in frames.iter().enumerate() {
            if let Err(why) = self.copy(&grant, frame, &mut buffer, deadline).await {
                tracing::warn!(grant = %grant.id, key = %frame.header.key, region = frame.region.0, offset = frame.offset, %why, "copy not moved");
                refused.insert(index, why);
            }
        }
        drop(buffer);
        let attestations = self.attest(&grant, &frames, &mut refused).map_err(|why| refusals::confirm_refusal(&why))?;
        let bytes =
            (0..).zip(&frames).filter(|(index, _)| !refused.contains_key(index)).map(|(_, frame)| frame.bytes());
        self.meters.moved(attestations.len(), bytes.sum(), refused.len());
        let refused = refused.into_keys().filter_map(|index| u32::try_from(index).ok()).collect();
        Ok(v1::MoveCopiesReply { attested: self.attestor.sign(&attestations), refused })
    }

    /// Copies one frame in pieces through `buffer`, so that the bytes checked are the bytes written.
    async fn copy(
        &self,
        grant: &Grant,
        frame: &FrameMove,
        buffer: &mut [u8],
        deadline: Instant,
    ) -> Result<(), EntryRefusal> {
        let unreadable = |error: quarry_fabric::FabricError| EntryRefusal::Unreadable(error.to_string());
        let (header_length, total) = (header_bytes(frame.header.key.as_bytes().len()), frame.bytes());
        let (mut done, mut crc) = (0, 0);
        while done < total {
            if Instant::now() >= deadline {
                return Err(EntryRefusal::DeadlineExceeded);
            }
            let length = usize::try_from(total - done).map_or(PIECE_BYTES, |left| left.min(PIECE_BYTES));
            let piece = &mut buffer[..length];
            let from = Offset(frame.offset.saturating_add(done));
            self.store.lock().copy_out(frame.region, from, piece).map_err(unreadable)?;
            if done == 0 {
                confirm::check_header(&frame.header, &FrameHeader::read_from(&piece[..header_length])?)?;
                crc = crc32c::crc32c(&piece[header_length..]);
            } else {
                crc = crc32c::crc32c_append(crc, piece);
            }
            if !self.store.lock().write_own(grant, frame.to, done, piece).map_err(unreadable)? {
                return Err(EntryRefusal::Closed);
            }
            done += length as u64;
            yield_now().await;
        }
        if crc == frame.header.payload_crc {
            Ok(())
        } else {
            Err(EntryRefusal::Damaged { expected: frame.header.payload_crc, found: crc })
        }
    }

    /// Closes the claim and builds the attestations for the copied frames.
    fn attest(
        &self,
        grant: &Grant,
        frames: &[FrameMove],
        refused: &mut BTreeMap<usize, EntryRefusal>,
    ) -> Result<Vec<Attestation>, ConfirmRefusal> {
        let mut attestations = Vec::with_capacity(frames.len());
        // Hold the lock until the last attestation is built, so that no higher token is armed in between.
        let mut holdings = self.store.lock();
        holdings.close(self.store.now(), grant.id, grant.writer)?;
        let claim = holdings.confirmable(grant.id, grant.writer)?;
        for (index, frame) in frames.iter().enumerate() {
            if refused.contains_key(&index) {
                continue;
            }
            match claim.slot(frame.to) {
                Ok(offset) => attestations.push(confirm::attestation(&claim, frame.header.clone(), frame.to, offset)),
                Err(why) => {
                    refused.insert(index, why.into());
                }
            }
        }
        Ok(attestations)
    }
}

/// Validates the entries: each frame must fit its slot, and no slot may be used twice.
fn parse_moves(grant: &Grant, entries: Vec<v1::MovedCopy>) -> Result<Vec<FrameMove>, Refusal> {
    let mut slots = std::collections::BTreeSet::new();
    let mut frames = Vec::with_capacity(entries.len());
    for entry in entries {
        let header = FrameHeader {
            namespace: grant.namespace,
            key: convert::key(&entry.key)?,
            version: required("version", entry.version)?.try_into()?,
            kind: convert::frame_kind(entry.kind)?,
            payload_bytes: entry.payload_bytes,
            payload_crc: entry.payload_crc,
        };
        let frame =
            FrameMove { to: SlotIndex(entry.slot), region: RegionIndex(entry.region), offset: entry.offset, header };
        if entry.slot >= grant.slots.0 || !slots.insert(entry.slot) {
            let expected = format_args!("below {}, each once", grant.slots.0);
            return Err(Refusal::malformed("slot", expected, entry.slot));
        }
        if frame.bytes() > u64::from(grant.slot_size.0) {
            let expected = format_args!("a frame of at most {} bytes", grant.slot_size.0);
            return Err(Refusal::malformed("payload_bytes", expected, entry.payload_bytes));
        }
        frames.push(frame);
    }
    Ok(frames)
}
