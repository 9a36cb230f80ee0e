//! The bytes of each version. All payloads have one length and one checksum, so only its header identifies a frame.

use crate::client::NAMESPACE;
use quarry_meta_state::shard::CommitEntry;
use quarry_wire::{
    frame::{FrameHeader, FrameKind},
    key::Key,
    units::SlotSize,
    version::Version,
};

/// Many sectors, so that a power cut never keeps just the header, and with it an older payload of equal checksum.
const PAYLOAD_BYTES: usize = 2_000;
pub(super) const SLOT_SIZE: SlotSize = SlotSize(2_176);

fn payload(version: Version) -> Vec<u8> {
    let mut payload: Vec<u8> = version.to_string().into_bytes().repeat(PAYLOAD_BYTES / 16);
    payload.truncate(PAYLOAD_BYTES - 4);
    // Any bytes that are followed by their CRC have the same CRC.
    payload.extend(crc32c::crc32c(&payload).to_le_bytes());
    payload
}

pub(super) fn header(key: Key, version: Version) -> FrameHeader {
    let (payload_bytes, payload_crc) = (PAYLOAD_BYTES as u64, crc32c::crc32c(&payload(version)));
    FrameHeader { namespace: NAMESPACE, key, version, kind: FrameKind::Value, payload_bytes, payload_crc }
}

pub(super) fn header_of(entry: &CommitEntry) -> FrameHeader {
    header(entry.key.clone(), entry.version)
}

pub(super) fn frame(header: &FrameHeader) -> Vec<u8> {
    let mut bytes = vec![0; header.bytes()];
    header.write_to(&mut bytes);
    [bytes, payload(header.version)].concat()
}
