//! Conversions for the messages that the disk tier's tasks (spills, loads and moves) exchange with data nodes.
//!
//! A data node sends a `DiskStatus` with every heartbeat. The protocol encodes an absent ID as 0 and an absent position
//! as `u64::MAX`, and these functions turn both into `None`.

use bytes::Bytes;
use quarry_proto::v1::{self, disk_status::State};
use quarry_wire::frame::FrameHeader;

/// Describes a frame that a data node is to copy. All calls that copy frames use the message `MovedCopy`, not only
/// moves. The caller adds where the frame lies (`region`, `offset`) and, for a load, the `slot` that receives it.
pub(super) fn frame(header: &FrameHeader) -> v1::MovedCopy {
    v1::MovedCopy {
        key: Bytes::copy_from_slice(header.key.as_bytes()),
        version: Some(header.version.into()),
        kind: v1::FrameKind::from(header.kind).into(),
        payload_bytes: header.payload_bytes,
        payload_crc: header.payload_crc,
        ..Default::default()
    }
}

/// The ring position in a reply, or `None` if the data node has not written the frame.
pub(super) fn written_position(position: u64) -> Option<u64> {
    (position != u64::MAX).then_some(position)
}

/// The ID of the reported disk, or `None` if its ring is not open.
pub(super) fn disk_id(status: &v1::DiskStatus) -> Option<u64> {
    (status.id != 0).then_some(status.id)
}

/// The ID of the orderly stop that the node has begun, or `None` if it is not stopping. A stopping node waits until the
/// shards have spilled its memory. Each shard records that it is done under this random ID. If the node restarts and
/// stops again, the old record has another ID, and so does not end the new wait.
pub(super) fn stop_id(status: &v1::DiskStatus) -> Option<u64> {
    (status.stop != 0).then_some(status.stop)
}

/// Whether the disk has reached its write limit, which the protocol calls resting.
pub(super) const fn is_write_limited(status: &v1::DiskStatus) -> bool {
    status.is_resting
}

/// Whether the ring is in service. `Full` counts too: it only means that the file system has less room than the
/// configured size. A disk that is opening, slow, failed or foreign does not count.
pub(super) fn is_working(status: &v1::DiskStatus) -> bool {
    matches!(status.state(), State::Working | State::Full)
}
