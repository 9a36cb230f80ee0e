//! The file `ring`, which says whose ring a folder holds and how far it may have been written.
//!
//! ```text
//! file = magic "QRYC" ‖ version u32 ‖ cluster (16) ‖ node u64 ‖ disk ID u64 ‖ bytes per segment u64 ‖ segments u64
//!        ‖ data key u32, 0 if plain ‖ next segment u64 ‖ CRC-32C
//! ```

use bytes::Buf as _;
use quarry_wire::ids::{ClusterUuid, NodeId};

pub(super) const FILE: &str = "ring";
const MAGIC: &[u8; 4] = b"QRYC";
const VERSION: u32 = 1;
const BYTES: usize = 72;

/// What must not change while a ring keeps its values.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Shape {
    pub(super) segment_bytes: u64,
    pub(super) segments: u64,
    pub(super) key: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Label {
    pub(super) owner: (ClusterUuid, NodeId),
    /// Never 0.
    pub(super) id: u64,
    pub(super) shape: Shape,
    /// No segment from this number on has been written.
    pub(super) next_segment: u64,
}

/// Why a file is no label.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Unreadable {
    Damaged,
    Version(u32),
}

impl Label {
    pub(super) fn encode(&self) -> Vec<u8> {
        let Self { owner: (cluster, node), id, shape: Shape { segment_bytes, segments, key }, next_segment } = *self;
        let mut bytes = [&MAGIC[..], &VERSION.to_le_bytes(), &cluster.0].concat();
        bytes.extend([node.0, id, segment_bytes, segments].into_iter().flat_map(u64::to_le_bytes));
        bytes.extend(key.to_le_bytes().into_iter().chain(next_segment.to_le_bytes()));
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        bytes
    }

    pub(super) fn decode(file: &[u8]) -> Result<Self, Unreadable> {
        let (body, _) = (file.split_last_chunk())
            .filter(|(body, crc)| crc32c::crc32c(body) == u32::from_le_bytes(**crc))
            .ok_or(Unreadable::Damaged)?;
        let mut rest = body.strip_prefix(MAGIC).ok_or(Unreadable::Damaged)?;
        match rest.try_get_u32_le() {
            Ok(VERSION) if file.len() == BYTES => {}
            Ok(VERSION) | Err(_) => return Err(Unreadable::Damaged),
            Ok(other) => return Err(Unreadable::Version(other)),
        }
        let owner = (ClusterUuid(rest.get_u128_le().to_le_bytes()), NodeId(rest.get_u64_le()));
        let id = rest.get_u64_le();
        let shape = Shape { segment_bytes: rest.get_u64_le(), segments: rest.get_u64_le(), key: rest.get_u32_le() };
        Ok(Self { owner, id, shape, next_segment: rest.get_u64_le() })
    }
}
