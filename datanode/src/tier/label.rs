//! The label: the file named `ring` in a disk tier's folder. It says which node owns the ring, and how far the ring may
//! have been written. `Ring` reads it when it opens, and replaces it before each new segment.
//!
//! ```text
//! file = magic "QRYC" ‖ version u32 ‖ cluster (16) ‖ node u64 ‖ disk ID u64 ‖ bytes per segment u64 ‖ segments u64
//!        ‖ data key u32, 0 if plain ‖ next segment u64 ‖ CRC-32C
//! ```

use bytes::{Buf as _, BufMut as _};
use quarry_wire::ids::{ClusterUuid, NodeId};

pub(super) const FILE: &str = "ring";
const MAGIC: &[u8; 4] = b"QRYC";
const VERSION: u32 = 1;
const BYTES: usize = 72;

/// The data node that a ring belongs to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Owner {
    pub(super) cluster: ClusterUuid,
    pub(super) node: NodeId,
}

/// The properties that a ring cannot change without losing its values.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Shape {
    pub(super) segment_bytes: u64,
    pub(super) segments: u64,
    /// The ID of the data key that encrypts the frames; the label never holds the key itself. `None` if the ring is not
    /// encrypted.
    pub(super) key: Option<u32>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Label {
    pub(super) owner: Owner,
    /// The disk ID: a random number, never 0, by which the shards tell this ring from earlier ones.
    pub(super) id: u64,
    pub(super) shape: Shape,
    /// No segment from this number on has been written. The numbers only rise, although the files are reused: segment n
    /// lies in file n modulo `segments`. A restarted node continues here, so it never reuses a ring position that a
    /// shard may still have in a disk entry.
    pub(super) next_segment: u64,
}

/// Why a file cannot be decoded as a label.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Unreadable {
    Damaged,
    Version(u32),
}

impl Label {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes: Vec<u8> = Vec::with_capacity(BYTES);
        bytes.put_slice(MAGIC);
        bytes.put_u32_le(VERSION);
        bytes.put_slice(&self.owner.cluster.0);
        bytes.put_u64_le(self.owner.node.0);
        bytes.put_u64_le(self.id);
        bytes.put_u64_le(self.shape.segment_bytes);
        bytes.put_u64_le(self.shape.segments);
        bytes.put_u32_le(self.shape.key.unwrap_or(0));
        bytes.put_u64_le(self.next_segment);
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        bytes
    }

    pub(super) fn decode(file: &[u8]) -> Result<Self, Unreadable> {
        let (body, crc) = file.split_last_chunk().ok_or(Unreadable::Damaged)?;
        if crc32c::crc32c(body) != u32::from_le_bytes(*crc) {
            return Err(Unreadable::Damaged);
        }
        let mut rest = body.strip_prefix(MAGIC).ok_or(Unreadable::Damaged)?;
        match rest.try_get_u32_le() {
            Ok(VERSION) if file.len() == BYTES => {}
            Ok(VERSION) | Err(_) => return Err(Unreadable::Damaged),
            Ok(other) => return Err(Unreadable::Version(other)),
        }
        let cluster = ClusterUuid(rest.get_u128_le().to_le_bytes());
        let node = NodeId(rest.get_u64_le());
        let id = rest.get_u64_le();
        let segment_bytes = rest.get_u64_le();
        let segments = rest.get_u64_le();
        let key = match rest.get_u32_le() {
            0 => None,
            key => Some(key),
        };
        let shape = Shape { segment_bytes, segments, key };
        Ok(Self { owner: Owner { cluster, node }, id, shape, next_segment: rest.get_u64_le() })
    }
}
