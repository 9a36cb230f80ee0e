//! Confirm: checks the entries of a commit against this node's memory and attests the valid ones with one signature
//! (*No partial copies*).
//!
//! An *entry* of a commit names one written value: its slot, key, version, length and CRC. Every holder runs this check
//! at the coordinator's request.
//!
//! An entry is valid if its writer armed the grant in this incarnation, no higher token has claimed its slot, and the
//! frame header in the slot matches the entry. Invalid entries are reported and do not affect the others.
//!
//! For class `cache` the payload is not read: the writer names only holders on which its writes completed, and readers
//! check the CRC. Under a durable write grant, an entry is attested only once its page is synced to the journal
//! (*Durable means durable*).

use crate::{
    calls::refusals,
    cluster::view::NodeView,
    durable::writes::PageWriter,
    memory::{
        claims::{ConfirmRefusal, Confirmable},
        holdings::DurableSlab,
        store::Store,
    },
    metrics::Meters,
};
use bytes::Bytes;
use quarry_fabric::FabricError;
use quarry_proto::{convert, refusal::Refusal, v1};
use quarry_wire::{
    attestation::{Attestation, AttestationBatch, Placement},
    frame::{FrameError, FrameHeader, HEADER_BYTES_MAX, header_bytes},
    grant::Grant,
    ids::{GrantId, NodeId, SlotIndex, WriterId},
    merkle::Hash,
    page::Page,
    units::{Offset, SlotSize},
    version::{HybridClock, Version},
};
use std::{collections::BTreeMap, sync::Arc};
use tokio::time::{Instant, timeout_at};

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
    /// The page was damaged or forgotten, or the journal could not take it.
    #[error("the journal does not hold the page")]
    NotJournaled,
}

/// Why no entry of a batch is confirmed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConfirmError {
    #[error(transparent)]
    Refused(#[from] ConfirmRefusal),
    /// The journaling continues, so a repeated Confirm can succeed.
    #[error("the pages are not synced yet")]
    Syncing,
}

impl From<FabricError> for EntryRefusal {
    fn from(error: FabricError) -> Self {
        Self::Unreadable(error.to_string())
    }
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
                | Self::NotJournaled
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

/// A batch before it is signed.
struct Checked {
    /// One per entry that is not refused, in order.
    attestations: Vec<Attestation>,
    refused: BTreeMap<usize, EntryRefusal>,
}

/// Checks frames in this node's memory and signs attestations for them.
pub(crate) struct Attestor {
    node: NodeId,
    store: Arc<Store>,
    view: Arc<NodeView>,
    pages: PageWriter,
    meters: Arc<Meters>,
}

impl Attestor {
    pub(crate) fn new(
        node: NodeId,
        store: Arc<Store>,
        view: Arc<NodeView>,
        pages: PageWriter,
        meters: Arc<Meters>,
    ) -> Self {
        Self { node, store, view, pages, meters }
    }

    /// The node in whose name the attestations are signed.
    pub(crate) fn node(&self) -> NodeId {
        self.node
    }

    /// Returns the grant if `writer` armed it on this node.
    pub(crate) fn armed_grant(&self, grant: GrantId, writer: WriterId) -> Result<Arc<Grant>, ConfirmRefusal> {
        self.store.lock().confirmable(grant, writer).map(|claim| claim.grant)
    }

    /// Checks `entries` and attests the valid ones. Only a durable grant makes the call wait.
    ///
    /// # Errors
    /// [`ConfirmError`] if the grant is unknown or belongs to another writer, or the sync outlasts `deadline`.
    pub(crate) async fn confirm(
        &self,
        grant: GrantId,
        writer: WriterId,
        entries: &[v1::CommitEntry],
        deadline: Instant,
    ) -> Result<Verdict, ConfirmError> {
        let (mut checked, durable) = self.check_headers(grant, writer, entries)?;
        if let Some(slab) = durable {
            let journaled = Box::pin(timeout_at(deadline, self.journal(slab, checked)));
            checked = match journaled.await {
                Ok(checked) => checked?,
                // Refuse instead of asking for a retry. The commit then gets an outcome, and its writer turns to other
                // holders.
                Err(_) if self.pages.is_disk_hung() => {
                    tracing::warn!(%grant, pages = entries.len(), "pages refused, because the disk hangs");
                    let refused = (0..entries.len()).map(|index| (index, EntryRefusal::NotJournaled)).collect();
                    Checked { attestations: Vec::new(), refused }
                }
                Err(_) => return Err(ConfirmError::Syncing),
            };
        }
        let Checked { attestations, refused } = checked;
        self.meters.confirmed(attestations.len(), refused.len());
        Ok(Verdict { attested: self.sign(&attestations), refused })
    }

    /// Checks each entry against its slot. Also returns the slab if its frames must be journaled.
    fn check_headers(
        &self,
        grant: GrantId,
        writer: WriterId,
        entries: &[v1::CommitEntry],
    ) -> Result<(Checked, Option<DurableSlab>), ConfirmRefusal> {
        let mut checked = Checked { attestations: Vec::with_capacity(entries.len()), refused: BTreeMap::new() };
        // Hold the lock until the last header is read, so that no higher token is armed in between.
        let mut holdings = self.store.lock();
        let claim = holdings.confirmable(grant, writer)?;
        let region = claim.holder.region.index;
        for (index, entry) in entries.iter().enumerate() {
            match check_entry(&claim, writer, entry, |offset, into| Ok(holdings.copy_out(region, offset, into)?)) {
                Ok(attestation) => checked.attestations.push(attestation),
                Err(refusal) => _ = checked.refused.insert(index, refusal),
            }
        }
        holdings.confirm_frames(&checked.attestations);
        Ok((checked, holdings.durable_slab(claim)))
    }

    /// Journals the checked frames, and refuses those that were not synced or lost their slot meanwhile.
    async fn journal(&self, slab: DurableSlab, mut checked: Checked) -> Result<Checked, ConfirmRefusal> {
        let Grant { id, writer, .. } = *slab.claim.grant;
        let candidates = std::mem::take(&mut checked.attestations);
        let pages: Vec<Page> = candidates.iter().map(page_of).collect();
        let synced = self.pages.journal(slab, &pages).await;
        let claim = self.store.lock().confirmable(id, writer)?;
        // The candidates are the entries that were not refused, in order. Recover their indexes in the batch.
        let indexes: Vec<usize> =
            (0..).filter(|index| !checked.refused.contains_key(index)).take(pages.len()).collect();
        for ((index, attestation), is_synced) in indexes.into_iter().zip(candidates).zip(synced) {
            match claim.slot(attestation.slot) {
                Ok(_) if is_synced => checked.attestations.push(attestation),
                Ok(_) => _ = checked.refused.insert(index, EntryRefusal::NotJournaled),
                Err(refusal) => _ = checked.refused.insert(index, refusal.into()),
            }
        }
        Ok(checked)
    }

    /// Signs `attestations` as one batch. Returns empty bytes for an empty batch.
    pub(crate) fn sign(&self, attestations: &[Attestation]) -> Bytes {
        let leaves: Vec<_> = attestations.iter().map(Attestation::leaf).collect();
        if leaves.is_empty() {
            return Bytes::new();
        }
        self.sign_leaves(&leaves)
    }

    /// Signs a batch of at least one leaf.
    pub(crate) fn sign_leaves(&self, leaves: &[Hash]) -> Bytes {
        self.view.sign(AttestationBatch::of(self.node, leaves)).encode().into()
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

/// The page that journals an attested frame.
fn page_of(attestation: &Attestation) -> Page {
    let Attestation { namespace, ref key, version, grant, slot, kind, payload_bytes, payload_crc, .. } = *attestation;
    Page::of_frame(FrameHeader { namespace, key: key.clone(), version, kind, payload_bytes, payload_crc }, grant, slot)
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

pub(crate) fn confirm_refusal(why: &ConfirmRefusal) -> Refusal {
    match why {
        ConfirmRefusal::UnknownGrant { grant } => {
            Refusal::UnknownGrant(v1::UnknownGrant { grant: Some((*grant).into()) })
        }
        ConfirmRefusal::Writer { .. } => refusals::untrusted(why),
        ConfirmRefusal::NoSuchSlot { .. } | ConfirmRefusal::Superseded { .. } => {
            Refusal::malformed("slot", "one that the grant still holds", why)
        }
    }
}
