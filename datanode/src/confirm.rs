//! Confirm: checks the entries of a commit against this node's memory and attests the valid ones with one signature
//! (*No partial copies*).
//!
//! An entry is valid if its writer armed the grant in this incarnation, no higher token has claimed its slot, and the
//! frame header in the slot matches the entry. Invalid entries are reported and do not affect the others.
//!
//! For class `cache` the payload is not read: the writer names only holders on which its writes completed, and readers
//! check the CRC.

use crate::{
    claims::{ConfirmRefusal, Confirmable},
    metrics::Meters,
    node_view::NodeView,
    store::Store,
};
use bytes::Bytes;
use quarry_proto::{convert, refusal::Refusal, v1};
use quarry_wire::{
    attestation::{Attestation, AttestationBatch, Placement},
    frame::{FrameError, FrameHeader, HEADER_BYTES_MAX, header_bytes},
    ids::{GrantId, NodeId, SlotIndex, WriterId},
    units::{Offset, SlotSize},
    version::{HybridClock, Version},
};
use std::{collections::BTreeMap, sync::Arc};

/// Why an entry is not confirmed here.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum EntryRefusal {
    /// A field is invalid.
    #[error("{0}")]
    Malformed(String),
    /// The claim does not cover the slot.
    #[error(transparent)]
    Claim(#[from] ConfirmRefusal),
    /// The slot holds no valid header.
    #[error("the slot does not hold the expected frame: {0}")]
    NoFrame(#[from] FrameError),
    /// The header does not match the entry.
    #[error("the frame's {field} does not match the entry: expected {expected}, found {found}")]
    Differs { field: &'static str, expected: String, found: String },
    /// The frame is larger than its slot.
    #[error("header and payload have {found} bytes, the slot has {limit}", limit = limit.0)]
    TooLong { limit: SlotSize, found: u64 },
    /// The memory could not be read.
    #[error("the slot cannot be read: {0}")]
    Unreadable(String),
    /// The source frame of a move is corrupt.
    #[error("the payload's CRC-32C is {found:08x}, {expected:08x} was expected: the copy is damaged and was not moved")]
    Damaged { expected: u32, found: u32 },
    /// The move did not finish before the deadline.
    #[error("the deadline passed")]
    DeadlineExceeded,
    /// The claim for the move is closed.
    #[error("the grant is closed: it expired, or a higher token claimed its bytes")]
    Closed,
}

impl EntryRefusal {
    /// Whether the entry itself is invalid, which proves that it was never committed under this grant. A lost claim
    /// proves nothing.
    pub(crate) fn is_final(&self) -> bool {
        !matches!(
            self,
            Self::Claim(ConfirmRefusal::Superseded { .. })
                | Self::Unreadable(_)
                | Self::DeadlineExceeded
                | Self::Closed
        )
    }
}

/// The result of confirming a batch.
pub(crate) struct Verdict {
    /// The signed attestation of the valid entries, in order. Empty if there are none.
    pub(crate) attested: Bytes,
    /// The refused entries, by index in the batch.
    pub(crate) refused: BTreeMap<usize, EntryRefusal>,
}

/// Checks frames in this node's memory and signs attestations for them.
pub(crate) struct Attestor {
    node: NodeId,
    store: Arc<Store>,
    view: Arc<NodeView>,
    meters: Arc<Meters>,
}

impl Attestor {
    pub(crate) fn new(node: NodeId, store: Arc<Store>, view: Arc<NodeView>, meters: Arc<Meters>) -> Self {
        Self { node, store, view, meters }
    }

    /// The node in whose name the attestations are signed.
    pub(crate) fn node(&self) -> NodeId {
        self.node
    }

    /// Checks that `grant` was armed on this node by `writer`.
    pub(crate) fn check_grant(&self, grant: GrantId, writer: WriterId) -> Result<(), ConfirmRefusal> {
        self.store.lock().confirmable(grant, writer).map(drop)
    }

    /// Checks `entries` and attests the valid ones.
    ///
    /// # Errors
    /// [`ConfirmRefusal`] if the grant is unknown or belongs to another writer.
    pub(crate) fn confirm(
        &self,
        grant: GrantId,
        writer: WriterId,
        entries: &[v1::CommitEntry],
    ) -> Result<Verdict, ConfirmRefusal> {
        let mut attestations = Vec::with_capacity(entries.len());
        let mut refused = BTreeMap::new();
        {
            // Hold the lock until the last header is read, so that no higher token is armed in between.
            let holdings = self.store.lock();
            let claim = holdings.confirmable(grant, writer)?;
            let region = claim.holder.region.index;
            for (index, entry) in entries.iter().enumerate() {
                let checked = check_entry(&claim, writer, entry, |offset, into| {
                    holdings.copy_out(region, offset, into).map_err(|error| EntryRefusal::Unreadable(error.to_string()))
                });
                match checked {
                    Ok(attestation) => attestations.push(attestation),
                    Err(refusal) => {
                        refused.insert(index, refusal);
                    }
                }
            }
        }
        let verdict = Verdict { attested: self.sign(&attestations), refused };
        self.meters.confirmed(attestations.len(), verdict.refused.len());
        Ok(verdict)
    }

    /// Signs `attestations` as one batch. Returns empty bytes for an empty batch.
    pub(crate) fn sign(&self, attestations: &[Attestation]) -> Bytes {
        let leaves: Vec<_> = attestations.iter().map(Attestation::leaf).collect();
        if leaves.is_empty() {
            return Bytes::new();
        }
        self.view.sign(AttestationBatch::of(self.node, &leaves)).encode().into()
    }
}

/// Checks one entry against its slot.
fn check_entry(
    claim: &Confirmable,
    writer: WriterId,
    entry: &v1::CommitEntry,
    copy_out: impl FnOnce(Offset, &mut [u8]) -> Result<(), EntryRefusal>,
) -> Result<Attestation, EntryRefusal> {
    let malformed = |refusal: Refusal| EntryRefusal::Malformed(refusal.to_string());
    let grant = &claim.grant;
    let expected = FrameHeader {
        namespace: grant.namespace,
        key: convert::key(&entry.key).map_err(malformed)?,
        version: Version { clock: HybridClock(entry.clock), writer },
        kind: convert::frame_kind(entry.kind).map_err(malformed)?,
        payload_bytes: entry.payload_bytes,
        payload_crc: entry.payload_crc,
    };
    let slot = SlotIndex(entry.slot);
    let offset = claim.slot(slot)?;
    let length = header_bytes(expected.key.as_bytes().len());
    let found = entry.payload_bytes.saturating_add(length as u64);
    if found > u64::from(grant.slot_size.0) {
        return Err(EntryRefusal::TooLong { limit: grant.slot_size, found });
    }
    let mut buffer = [0; HEADER_BYTES_MAX];
    let header = &mut buffer[..length];
    copy_out(offset, header)?;
    check_header(&expected, &FrameHeader::read_from(header)?)?;
    Ok(attestation(claim, expected, slot, offset))
}

/// Builds the attestation for a frame in `slot`.
pub(crate) fn attestation(claim: &Confirmable, expected: FrameHeader, slot: SlotIndex, offset: Offset) -> Attestation {
    Attestation {
        namespace: expected.namespace,
        key: expected.key,
        kind: expected.kind,
        version: expected.version,
        payload_bytes: expected.payload_bytes,
        payload_crc: expected.payload_crc,
        grant: claim.grant.id,
        lend: claim.holder.lend,
        slot,
        region: claim.holder.region,
        incarnation: claim.holder.incarnation,
        placement: Placement::Resident(offset),
    }
}

/// Compares two headers and reports the first field that differs.
pub(crate) fn check_header(expected: &FrameHeader, found: &FrameHeader) -> Result<(), EntryRefusal> {
    let differs = |field, expected: &dyn ToString, found: &dyn ToString| {
        Err(EntryRefusal::Differs { field, expected: expected.to_string(), found: found.to_string() })
    };
    if expected.namespace != found.namespace {
        return differs("namespace", &expected.namespace, &found.namespace);
    }
    if expected.key != found.key {
        return differs("key", &expected.key, &found.key);
    }
    if expected.version != found.version {
        return differs("version", &expected.version, &found.version);
    }
    if expected.kind != found.kind {
        return differs("kind", &expected.kind.code(), &found.kind.code());
    }
    if expected.payload_bytes != found.payload_bytes {
        return differs("payload length", &expected.payload_bytes, &found.payload_bytes);
    }
    if expected.payload_crc != found.payload_crc {
        return differs("payload CRC", &expected.payload_crc, &found.payload_crc);
    }
    Ok(())
}
