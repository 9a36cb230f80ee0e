//! Attestations: a data node's statements about the copies that it holds.
//!
//! ```text
//! leaf       = namespace (4) ‖ kind (1) ‖ version clock (8) ‖ version writer (16)
//!            ‖ payload length (8) ‖ payload CRC-32C (4)
//!            ‖ grant: shard (4), generation (4), sequence (8) ‖ lend number: generation (4), number (8) ‖ slot (4)
//!            ‖ region: node (8), index (4) ‖ incarnation: generation (4), number (8)
//!            ‖ placement: 0 resident, 1 journaled (1) ‖ offset (8; zero when journaled) ‖ key length (2) ‖ key
//! range leaf = hash of the page's leaf (32) ‖ offset (8) ‖ length (8) ‖ CRC-32C of the range (4)
//! batch body = node (8) ‖ leaves (4) ‖ Merkle root over the leaves (32)
//! ```
//! A holder signs only the Merkle root of each commit batch, and a descriptor carries the path of its leaf. Read keys
//! change with every epoch, so they are in region records instead of attestations.

use crate::{
    canonical::{DecodeError, Reader, Writer},
    frame::FrameKind,
    ids::{GrantId, Incarnation, LendNumber, NamespaceId, NodeId, RegionId, RegionIndex, SlotIndex, Token},
    key::Key,
    limits::COMMIT_ENTRIES_MAX,
    merkle::{self, Hash},
    page::Page,
    signed::{Signed, Statement, StatementKind},
    units::Offset,
    version::Version,
};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// The location of a copy.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub enum Placement {
    /// In memory at this offset of the region, readable over the fabric.
    Resident(Offset),
    /// Only in the node's journal.
    Journaled,
}

/// A data node's statement that it holds a copy. Valid only for the named grant.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Attestation {
    /// Namespace of the key.
    pub namespace: NamespaceId,
    /// The key.
    pub key: Key,
    /// The kind of payload.
    pub kind: FrameKind,
    /// The value's version.
    pub version: Version,
    /// Bytes of payload.
    pub payload_bytes: u64,
    /// CRC-32C of the payload.
    pub payload_crc: u32,
    /// The grant under which the copy was written.
    pub grant: GrantId,
    /// The lend number of the slab's extent. Forms the token together with the grant's sequence number.
    pub lend: LendNumber,
    /// Slot of the slab.
    pub slot: SlotIndex,
    /// The region that holds the copy.
    pub region: RegionId,
    /// The region's incarnation.
    pub incarnation: Incarnation,
    /// Resident or journaled.
    pub placement: Placement,
}

impl Attestation {
    /// The statement that `node` holds `page` in its journal. `incarnation` is that of the node's first region.
    #[must_use]
    pub fn of_page(page: &Page, node: NodeId, incarnation: Incarnation) -> Self {
        let Page { name, content } = page;
        Self {
            namespace: name.namespace,
            key: name.key.clone(),
            kind: content.kind,
            version: name.version,
            payload_bytes: content.payload_bytes,
            payload_crc: content.payload_crc,
            grant: name.grant,
            lend: LendNumber::default(),
            slot: name.slot,
            region: RegionId { node, index: RegionIndex(0) },
            incarnation,
            placement: Placement::Journaled,
        }
    }

    /// The token of the grant at this holder.
    #[must_use]
    pub const fn token(&self) -> Token {
        Token { lend: self.lend, sequence: self.grant.sequence.number }
    }

    /// The attestation's leaf hash in the batch's Merkle tree.
    #[must_use]
    pub fn leaf(&self) -> Hash {
        let mut out = Writer::new();
        let key = self.key.as_bytes();
        out.u32(self.namespace.0);
        out.u8(self.kind.code());
        out.u64(self.version.clock.0);
        out.bytes(&self.version.writer.0);
        out.u64(self.payload_bytes);
        out.u32(self.payload_crc);
        out.u32(self.grant.shard.0);
        out.u32(self.grant.sequence.generation.0);
        out.u64(self.grant.sequence.number);
        out.u32(self.lend.0.generation.0);
        out.u64(self.lend.0.number);
        out.u32(self.slot.0);
        out.u64(self.region.node.0);
        out.u32(self.region.index.0);
        out.u32(self.incarnation.0.generation.0);
        out.u64(self.incarnation.0.number);
        let (placement, offset) = match self.placement {
            Placement::Resident(offset) => (0, offset.0),
            Placement::Journaled => (1, 0),
        };
        out.u8(placement);
        out.u64(offset);
        out.u16(u16::try_from(key.len()).expect("KEY_BYTES_MAX fits in a u16"));
        out.bytes(key);
        merkle::leaf(&out.finish())
    }

    /// The leaves that a holder signs for a read of this page, or of a range of it with the given CRC-32C.
    ///
    /// A range leaf is shorter than the leaf of any attestation, so it cannot be taken for one.
    #[must_use]
    pub fn leaves_of_read(&self, range: Option<(Range<u64>, u32)>) -> Vec<Hash> {
        let page = self.leaf();
        let Some((range, crc)) = range else { return vec![page] };
        let mut out = Writer::new();
        out.bytes(&page);
        out.u64(range.start);
        out.u64(range.end - range.start);
        out.u32(crc);
        vec![page, merkle::leaf(&out.finish())]
    }
}

/// A data node's statement that it holds all copies under a Merkle root.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AttestationBatch {
    /// The signing node. Every leaf must refer to one of its regions.
    pub node: NodeId,
    /// Leaves in the tree.
    pub leaves: u32,
    /// Root of the tree.
    pub root: Hash,
}

impl AttestationBatch {
    /// Builds the batch of `node` from ordered leaf hashes.
    ///
    /// # Panics
    /// If `leaves` is empty or longer than [`COMMIT_ENTRIES_MAX`].
    #[must_use]
    pub fn of(node: NodeId, leaves: &[Hash]) -> Self {
        assert!(leaves.len() <= COMMIT_ENTRIES_MAX, "a commit batch has at most {COMMIT_ENTRIES_MAX} entries");
        let count = u32::try_from(leaves.len()).expect("COMMIT_ENTRIES_MAX fits in a u32");
        Self { node, leaves: count, root: merkle::root(leaves) }
    }
}

impl Statement for AttestationBatch {
    const KIND: StatementKind = StatementKind::AttestationBatch;
    const NAME: &'static str = "attestation batch";
    fn signer(&self) -> Option<NodeId> {
        Some(self.node)
    }
    fn write(&self, out: &mut Writer) {
        out.u64(self.node.0);
        out.u32(self.leaves);
        out.bytes(&self.root);
    }
    fn read(from: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let node = NodeId(from.u64()?);
        let leaves = from.u32()?;
        if leaves == 0 || leaves as usize > COMMIT_ENTRIES_MAX {
            return Err(from.field("leaves", u64::from(leaves)));
        }
        Ok(Self { node, leaves, root: from.array()? })
    }
}

/// An attestation with its Merkle path, as given to readers. Untrusted until both [`Descriptor::proven_by`] and the
/// batch's signature have been checked.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Descriptor {
    /// The attestation to prove.
    pub attestation: Attestation,
    /// The leaf's index in the batch.
    pub leaf: u32,
    /// Sibling hashes from the leaf to the root.
    pub path: Vec<Hash>,
}

impl Descriptor {
    /// Whether the path leads to the root of `batch` and the attestation refers to the batch's node. The keyring
    /// verifies the signature separately, once per batch.
    #[must_use]
    pub fn proven_by(&self, batch: &Signed<AttestationBatch>) -> bool {
        let statement = &batch.statement;
        self.attestation.region.node == statement.node
            && merkle::climb(&self.attestation.leaf(), self.leaf as usize, statement.leaves as usize, &self.path)
                == Some(statement.root)
    }
}
