//! Moves values from the disk of a draining node to other disks. They pass through no node's registered memory.
//!
//! The leader passes over the disk from its newest frame to its oldest. It plans a batch with [`Shard::plan_disk_move`],
//! has the target copy the frames, and proposes their new positions.

use super::{Entry, Place, SpillTarget, SpillTargets, Tier};
use crate::shard::{Shard, ValueKey, plan::score, policies::Policies};
use quarry_wire::{frame::FrameHeader, ids::NodeId, limits::COMMAND_BYTES_MAX, page::Content};
use serde::{Deserialize, Serialize};

/// The limits of one batch. A single frame may be larger.
const BATCH_BYTES_MAX: u64 = 16 << 20;
const EXAMINED_MAX: usize = 1024;
// Two positions encode to at most 20 bytes.
const _: () = assert!(EXAMINED_MAX * 20 + 256 <= COMMAND_BYTES_MAX);

/// The two disks of a move.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DiskMove {
    /// The node that has the values.
    pub source: NodeId,
    /// The ID of its disk.
    pub source_disk: u64,
    /// The node that gets them.
    pub target: NodeId,
    /// The ID of its disk.
    pub target_disk: u64,
}

/// A frame on a disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DiskFrame {
    /// Where it begins.
    pub position: u64,
    /// What it must contain.
    pub header: FrameHeader,
}

/// One step of a pass over a disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DiskMoveBatch {
    /// `None` if no disk takes any of the examined values.
    pub disks: Option<DiskMove>,
    /// The frames to copy, in ascending order.
    pub frames: Vec<DiskFrame>,
    /// The lowest position that was examined, which is the `end` of the next batch.
    pub reached: u64,
}

impl Shard {
    /// Plans the move of the newest values before the position `end` on the disk of `source`. `None` if there are none.
    #[must_use]
    pub fn plan_disk_move(&self, source: NodeId, end: u64, targets: &SpillTargets) -> Option<DiskMoveBatch> {
        self.tier.plan_disk_move(self, source, end, targets)
    }
}

impl Tier {
    /// Implements [`Shard::plan_disk_move`].
    fn plan_disk_move(
        &self,
        policies: &dyn Policies,
        source: NodeId,
        end: u64,
        targets: &SpillTargets,
    ) -> Option<DiskMoveBatch> {
        let source_disk = self.disk_of(source)?;
        let mut ranked = Vec::from_iter(targets.iter().filter(|(node, it)| **node != source && !it.is_stopping));
        // `score` hashes the position with each node. All have the same weight, so the batches spread evenly.
        ranked.sort_by_cached_key(|(node, _)| score(end, **node, 1 << 20));
        let mut batch = DiskMoveBatch { disks: None, frames: Vec::new(), reached: end };
        let mut total = 0;
        for _ in 0..EXAMINED_MAX {
            let Some(frame) = self.frame_before(source, batch.reached) else { break };
            let bytes = frame.header.bytes() as u64 + frame.header.payload_bytes;
            if total > 0 && total + bytes > BATCH_BYTES_MAX {
                break;
            }
            batch.reached = frame.position;
            let namespace = policies.namespace(frame.header.namespace);
            let takes = |it: &SpillTarget| bytes <= it.frame_bytes_max && namespace.is_some_and(|of| it.takes(of));
            let Some(&(&target, _)) = ranked.iter().find(|(_, it)| takes(it)) else { continue };
            // The first frame chooses the disk. A frame that only another disk takes waits for the next pass.
            ranked.retain(|(node, _)| **node == target);
            batch.disks = Some(DiskMove { source, source_disk, target, target_disk: self.disk_of(target)? });
            batch.frames.push(frame);
            total += bytes;
        }
        batch.frames.reverse();
        if batch.reached < end { Some(batch) } else { None }
    }

    /// The newest frame before the position `end` on the disk of `node`.
    fn frame_before(&self, node: NodeId, end: u64) -> Option<DiskFrame> {
        let (place, value) = self.places.before(&Place { node, position: end })?;
        if place.node != node {
            return None;
        }
        let position = place.position;
        let Entry { version, content: Content { kind, payload_bytes, payload_crc }, .. } = *self.entries.get(value)?;
        let ValueKey { namespace, key } = value.clone();
        Some(DiskFrame { position, header: FrameHeader { namespace, key, version, kind, payload_bytes, payload_crc } })
    }

    /// Records a finished batch. It only changes the places of entries, so a value that was deleted or replaced
    /// meanwhile stays gone.
    pub(super) fn record_moved(&mut self, disks: DiskMove, positions: &[(u64, u64)]) {
        let DiskMove { source, source_disk, target, target_disk } = disks;
        if self.disk_of(source) != Some(source_disk) || self.disk_of(target) != Some(target_disk) {
            return;
        }
        for &(old, new) in positions {
            if let Some(key) = self.places.get(&Place { node: source, position: old }).cloned()
                && let Some(entry) = self.remove(&key)
            {
                self.insert(key, Entry { place: Some(Place { node: target, position: new }), ..entry });
            }
        }
    }
}
