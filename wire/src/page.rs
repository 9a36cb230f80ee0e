//! Pages: the unit that a data node journals. A durable value is one page.

use crate::{
    frame::{FrameHeader, FrameKind},
    ids::{GrantId, NamespaceId, SlotIndex},
    key::Key,
    units::SlotSize,
    version::Version,
};
use serde::{Deserialize, Serialize};
use std::fmt;

/// Maximum size of a journal record, excluding its payload. The data node derives it from the record's layout, and
/// asserts that the two agree.
pub const RECORD_OVERHEAD_BYTES: u64 = 679;

/// The journal space that a holder reserves for one slot of a durable grant. The leader plans with the same figure.
#[must_use]
pub fn slot_cost(slot_size: SlotSize) -> u64 {
    // A record's overhead grows with its key, and a small slot fits only a short key.
    let slot = u64::from(slot_size.0);
    slot + RECORD_OVERHEAD_BYTES.min(slot)
}

/// Identifies a page in a node's journal, for the page's whole life.
///
/// The version alone is ambiguous, because a retried put keeps its version under another grant.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct PageName {
    /// Namespace of the key.
    pub namespace: NamespaceId,
    /// The key. It determines the page's shard, which differs from the grant's after a restore changed the shard count.
    pub key: Key,
    /// The value's version.
    pub version: Version,
    /// Always 0: a value has one page, and each page of an object is a value with its own key.
    pub number: u32,
    /// The write or repair grant under which the page was journaled.
    pub grant: GrantId,
    /// The slot of that grant.
    pub slot: SlotIndex,
}

impl fmt::Display for PageName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {} in {} ({}, {})", self.key, self.version, self.namespace, self.grant, self.slot)
    }
}

/// Describes the payload of a page.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Content {
    /// The kind of payload.
    pub kind: FrameKind,
    /// Bytes of payload.
    pub payload_bytes: u64,
    /// CRC-32C of the payload.
    pub payload_crc: u32,
}

/// A page without its payload.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Page {
    /// The page's name.
    pub name: PageName,
    /// The kind, length and checksum of its payload.
    pub content: Content,
}

impl Page {
    /// The page that journals the frame in `slot` of `grant`.
    #[must_use]
    pub fn of_frame(header: FrameHeader, grant: GrantId, slot: SlotIndex) -> Self {
        let FrameHeader { namespace, key, version, kind, payload_bytes, payload_crc } = header;
        Self {
            name: PageName { namespace, key, version, number: 0, grant, slot },
            content: Content { kind, payload_bytes, payload_crc },
        }
    }

    /// The header of the frame that holds this page in memory.
    #[must_use]
    pub fn header(&self) -> FrameHeader {
        let PageName { namespace, ref key, version, .. } = self.name;
        let Content { kind, payload_bytes, payload_crc } = self.content;
        FrameHeader { namespace, key: key.clone(), version, kind, payload_bytes, payload_crc }
    }
}
