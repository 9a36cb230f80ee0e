//! Keys and payloads. A version determines its payload, so any reader can verify every byte.

use crate::world::SHARDS;
use quarry_raft::sim;
use quarry_wire::{
    frame::FrameKind,
    ids::ShardId,
    page::{Content, PageName},
    units::SlotSize,
    version::Version,
};
use std::time::Duration;

pub(super) const KEYS: u64 = 20;
/// These keys get most operations and cause races. The others live long enough for cleaning and repair to move them.
const HOT_KEYS: u64 = 4;
/// These keys do not change after [`FREEZE`], so that their values must survive all later faults.
const FROZEN_KEYS: u64 = 8;
const FREEZE: Duration = Duration::from_secs(8);
/// Fits the largest payload.
pub(super) const SLOT_SIZE: SlotSize = SlotSize(5_120);

pub(super) fn draw_key() -> u64 {
    sim::roll(if sim::chance(500) { HOT_KEYS } else { KEYS })
}

pub(super) fn is_writable(number: u64) -> bool {
    number < KEYS - FROZEN_KEYS || sim::now() < FREEZE
}

/// Most payloads share a journal segment with others. Some are empty, and some exceed a segment.
pub(super) fn payload(version: Version) -> Vec<u8> {
    let pattern = version.to_string().into_bytes();
    let hash = crc32c::crc32c(&pattern) as usize;
    let bytes = match hash % 31 {
        0 => 0,
        1 => 4_500,
        _ => hash % 1_200,
    };
    pattern.repeat(bytes.div_ceil(pattern.len()))[..bytes].to_vec()
}

pub(super) fn content(payload: &[u8]) -> Content {
    Content { kind: FrameKind::Value, payload_bytes: payload.len() as u64, payload_crc: crc32c::crc32c(payload) }
}

pub(super) fn shard_of(name: &PageName) -> ShardId {
    name.key.shard(name.namespace, SHARDS)
}

/// A random item, unless there is none.
pub(super) fn pick<T>(items: &[T]) -> Option<&T> {
    items.get(usize::try_from(sim::roll(items.len() as u64)).ok()?)
}
