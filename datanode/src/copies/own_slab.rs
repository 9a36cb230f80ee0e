//! Slabs that the node fills itself at the request of a shard's leader, for example in a move or a load.
//!
//! The leader signs a grant whose writer is the holders themselves. Arming it closes older claims and their lanes, as
//! for any writer. Each piece is written under the holdings lock and only while the claim is open, so it never
//! overwrites a later grant (*Fenced writers*).
//!
//! Corruption does not spread: the header must match the leader's request, and the CRC is computed over the bytes
//! actually written (*No partial copies*). An abandoned claim expires with its TTL.

use crate::{
    calls::refusals,
    commit::{
        confirm,
        confirm::{Attestor, EntryRefusal, confirm_refusal},
    },
    membership::sync::ClusterSync,
    memory::{arm_refusals::arm_refusal, holdings::Writes, store::Store},
};
use bytes::Bytes;
use quarry_proto::{convert, refusal::Refusal, v1};
use quarry_wire::{
    frame::{FrameHeader, HEADER_BYTES_MAX, header_bytes},
    grant::{Grant, Purpose},
    ids::SlotIndex,
};
use std::{collections::BTreeSet, sync::Arc};
use tokio::{task::yield_now, time::Instant};

/// Bytes copied per lock acquisition.
pub(crate) const PIECE_BYTES: usize = 256 << 10;
// The first piece must contain the header, which is checked before anything is written.
const _: () = assert!(PIECE_BYTES > HEADER_BYTES_MAX);

/// Verifies and arms the grants for the node's own writes. Cloning is cheap.
#[derive(Clone)]
pub(crate) struct OwnSlabs {
    store: Arc<Store>,
    cluster: Arc<ClusterSync>,
    attestor: Arc<Attestor>,
}

impl OwnSlabs {
    pub(crate) const fn new(store: Arc<Store>, cluster: Arc<ClusterSync>, attestor: Arc<Attestor>) -> Self {
        Self { store, cluster, attestor }
    }

    /// Checks the signature and the purpose of an encoded grant.
    pub(crate) async fn verify(&self, grant: &Bytes, purpose: Purpose, deadline: Instant) -> Result<Grant, Refusal> {
        self.store.check_running()?;
        let signed = convert::signed::<Grant>(grant)?;
        tracing::Span::current().record("shard", signed.statement.id.shard.0);
        let grant = self.cluster.verify(signed, deadline).await.map_err(|error| refusals::untrusted(&error))?;
        if grant.purpose != purpose {
            return Err(Refusal::malformed("grant.purpose", format!("a {purpose:?}").to_lowercase(), "another one"));
        }
        Ok(grant)
    }

    /// Arms a verified grant. Writes to the slab fail after `deadline`.
    pub(crate) fn arm(&self, grant: Grant, deadline: Instant) -> Result<OwnSlab<'_>, Refusal> {
        let grant = Arc::new(grant);
        let armed = self.store.lock().arm_own(self.store.now(), &grant);
        armed.map_err(|why| arm_refusal(&why.into()))?;
        Ok(OwnSlab { store: &self.store, attestor: &self.attestor, grant, deadline })
    }
}

/// An armed slab. Its frames may be written concurrently.
pub(crate) struct OwnSlab<'a> {
    store: &'a Store,
    attestor: &'a Attestor,
    grant: Arc<Grant>,
    deadline: Instant,
}

impl OwnSlab<'_> {
    pub(crate) fn grant(&self) -> &Grant {
        &self.grant
    }

    /// Begins the frame with `header` in `slot`. Both must have passed [`check_frames`].
    pub(crate) fn frame(&self, slot: SlotIndex, header: FrameHeader) -> FrameWriter<'_> {
        FrameWriter { slab: self, slot, header, done: 0, crc: 0 }
    }

    /// Closes the claim and attests the written frames. `frames` has one item per entry of the request.
    pub(crate) fn attest(self, frames: Vec<Option<WrittenFrame>>) -> Result<v1::MoveCopiesReply, Refusal> {
        let Grant { id, writer, .. } = *self.grant;
        let mut holdings = self.store.lock();
        // This node has written the frames itself, so none is in flight.
        let claim = holdings
            .close(self.store.now(), id, writer, Writes::Drained)
            .and_then(|()| holdings.confirmable(id, writer));
        drop(holdings);
        let claim = claim.map_err(|why| confirm_refusal(&why))?;
        let mut attestations = Vec::with_capacity(frames.len());
        let mut refused = Vec::new();
        for (index, frame) in (0..).zip(frames) {
            match frame.and_then(|frame| Some((claim.slot(frame.slot).ok()?, frame))) {
                Some((offset, it)) => attestations.push(confirm::attestation(&claim, it.header, it.slot, offset)),
                None => refused.push(index),
            }
        }
        self.store.lock().confirm_frames(&attestations);
        Ok(v1::MoveCopiesReply { attested: self.attestor.sign(&attestations), refused })
    }
}

/// Writes one frame in order, and checks the bytes that it writes.
pub(crate) struct FrameWriter<'a> {
    slab: &'a OwnSlab<'a>,
    slot: SlotIndex,
    header: FrameHeader,
    /// Bytes written, including the header.
    done: u64,
    /// CRC-32C of the payload written so far.
    crc: u32,
}

/// Proof that a whole, intact frame was written.
pub(crate) struct WrittenFrame {
    slot: SlotIndex,
    header: FrameHeader,
}

impl FrameWriter<'_> {
    /// Appends `bytes` to the frame. The first call must include the whole header.
    pub(crate) async fn write(&mut self, bytes: &[u8]) -> Result<(), EntryRefusal> {
        let OwnSlab { store, grant, deadline, .. } = self.slab;
        let end = self.done + bytes.len() as u64;
        if end > u64::from(grant.slot_size.0) {
            return Err(EntryRefusal::TooLong { limit: grant.slot_size, found: end });
        }
        for piece in bytes.chunks(PIECE_BYTES) {
            if Instant::now() >= *deadline {
                return Err(EntryRefusal::DeadlineExceeded);
            }
            let mut payload = piece;
            if self.done == 0 {
                let header;
                (header, payload) = piece.split_at(header_bytes(self.header.key.as_bytes().len()).min(piece.len()));
                confirm::check_header(&self.header, &FrameHeader::read_from(header)?)?;
            }
            self.crc = crc32c::crc32c_append(self.crc, payload);
            if !store.lock().write_own(grant, self.slot, self.done, piece)? {
                return Err(EntryRefusal::Closed);
            }
            self.done += piece.len() as u64;
            yield_now().await;
        }
        Ok(())
    }

    /// Checks the length and the CRC of the written bytes.
    pub(crate) fn finish(self) -> Result<WrittenFrame, EntryRefusal> {
        if self.done != frame_bytes(&self.header) || self.crc != self.header.payload_crc {
            return Err(EntryRefusal::Damaged { expected: self.header.payload_crc, found: self.crc });
        }
        Ok(WrittenFrame { slot: self.slot, header: self.header })
    }
}

/// The length of a frame, including its header.
pub(crate) fn frame_bytes(header: &FrameHeader) -> u64 {
    header.payload_bytes.saturating_add(header_bytes(header.key.as_bytes().len()) as u64)
}

/// Checks that each frame fits its slot, and that no slot is used twice.
pub(crate) fn check_frames<'a>(
    grant: &Grant,
    frames: impl IntoIterator<Item = (SlotIndex, &'a FrameHeader)>,
) -> Result<(), Refusal> {
    let mut slots = BTreeSet::new();
    for (slot, header) in frames {
        if slot.0 >= grant.slots.0 || !slots.insert(slot) {
            return Err(Refusal::malformed("slot", format_args!("below {}, each once", grant.slots.0), slot.0));
        }
        if frame_bytes(header) > u64::from(grant.slot_size.0) {
            let expected = format_args!("a frame of at most {} bytes", grant.slot_size.0);
            return Err(Refusal::malformed("payload_bytes", expected, header.payload_bytes));
        }
        if header.namespace != grant.namespace {
            return Err(Refusal::malformed("namespace", grant.namespace, header.namespace));
        }
    }
    Ok(())
}
