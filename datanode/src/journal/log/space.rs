//! Space policy: the size of a segment, how much the journal admits, and when and what it cleans. No I/O.
//!
//! *Live* bytes belong to current pages, and all others are *dead*. A *spare* is an allocated file that awaits use as a
//! segment. The *checkpoint* is the saved index, after which a start *replays* the records.

use crate::journal::disk::DiskSpace;

const SEGMENTS_MIN: u64 = 32;
const SEGMENT_BLOCKS_MIN: u64 = 32;
const SEGMENT_BYTES_MAX: u64 = 64 << 20;
/// Segments that appends cannot take: one each for cleaning, forget records and a checkpoint.
const RESERVE_SEGMENTS: u64 = 3;
/// Emptied segments that are kept for reuse, beyond the reserve.
const IDLE_SEGMENTS_MAX: u64 = 16;
/// Admission leaves one part in this many unused, so a full journal has a segment with that share of dead bytes.
const SLACK_PARTS: u64 = 16;
/// A segment is cleaned only if it has this many dead blocks, and a dead share of `1 / SLACK_PARTS`. Copying its pages
/// adds less padding than that, so cleaning always gains space.
const GAIN_BLOCKS_MIN: u64 = 4;
/// The journal leaves a twentieth of the file system free, but no more than this.
const MARGIN_BYTES_MAX: u64 = 1 << 30;
/// 4 MiB on a real disk.
const STEP_BLOCKS: u64 = 1024;
const REPLAY_BYTES_MAX: u64 = 256 << 20;
/// A periodic checkpoint waits for this many times its own size in records.
const CHECKPOINT_RATIO: u64 = 8;

/// A segment that is no longer written.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Candidate {
    pub(crate) segment: u64,
    pub(crate) file_bytes: u64,
    pub(crate) live_bytes: u64,
    /// Whether replay reads the segment, so that recycling it needs a checkpoint first.
    pub(crate) replayed: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Space {
    pub(crate) block_bytes: u64,
    pub(crate) segment_bytes: u64,
    capacity_bytes: u64,
    /// The capacity, lowered to what the file system can provide.
    room_bytes: u64,
    /// The estimated size of the next checkpoint.
    pub(crate) checkpoint_bytes: u64,
}

impl Space {
    pub(crate) fn new(capacity_bytes: u64, block_bytes: u64, disk: DiskSpace) -> Self {
        let blocks = capacity_bytes.min(disk.total_bytes) / SEGMENTS_MIN / block_bytes;
        let segment_bytes = (blocks.max(SEGMENT_BLOCKS_MIN) * block_bytes).min(SEGMENT_BYTES_MAX);
        Self { block_bytes, segment_bytes, capacity_bytes, room_bytes: 0, checkpoint_bytes: 0 }
    }

    /// Adapts to the file system, of which the journal has allocated `own_bytes`.
    pub(crate) fn measure(&mut self, own_bytes: u64, disk: DiskSpace) {
        self.limit_to(own_bytes.saturating_add(disk.available_bytes.saturating_sub(margin_bytes(disk))));
    }

    pub(crate) fn limit_to(&mut self, bytes: u64) {
        self.room_bytes = self.capacity_bytes.min(bytes);
    }

    /// The disk space that the journal needs to admit `live_bytes`, for advice to the operator. It is rounded so that
    /// any larger capacity is enough too, although a larger journal has larger segments and thus a larger reserve.
    pub(crate) fn room_for(&self, live_bytes: u64, disk: DiskSpace) -> u64 {
        // The reserve grows in these steps, and the usable bytes are lowest just after each.
        let step = SEGMENTS_MIN * self.block_bytes;
        let mut room_bytes = live_bytes.next_multiple_of(step);
        loop {
            let sized = Self::new(room_bytes.max(self.capacity_bytes), self.block_bytes, disk);
            let usable_bytes = Self { room_bytes, checkpoint_bytes: self.checkpoint_bytes, ..sized }.usable_bytes();
            if usable_bytes >= live_bytes {
                return room_bytes;
            }
            room_bytes += (live_bytes - usable_bytes).next_multiple_of(step);
        }
    }

    /// One step of background work copies or wipes this much, or one larger page. It bounds the delay of an append.
    pub(crate) fn step_bytes(&self) -> u64 {
        STEP_BLOCKS * self.block_bytes
    }

    /// The spare bytes that appends must leave. A checkpoint can borrow them, so they grow with a large index.
    pub(crate) fn reserve_bytes(&self) -> u64 {
        #[cfg(feature = "sim")]
        if crate::journal::Mutant::NoReserve.is_active() {
            return 0;
        }
        (RESERVE_SEGMENTS + self.checkpoint_bytes / self.segment_bytes) * self.segment_bytes
    }

    /// The limit of live and reserved bytes.
    pub(crate) fn usable_bytes(&self) -> u64 {
        self.used_bytes_max() / SLACK_PARTS * (SLACK_PARTS - 1)
    }

    /// The size of all segments at which writes wait for cleaning.
    pub(crate) fn used_bytes_max(&self) -> u64 {
        self.room_bytes.saturating_sub(self.reserve_bytes())
    }

    pub(crate) fn spare_bytes_max(&self, used_bytes: u64) -> u64 {
        let reserve = self.reserve_bytes();
        self.room_bytes.saturating_sub(used_bytes).clamp(reserve, reserve + IDLE_SEGMENTS_MAX * self.segment_bytes)
    }

    /// Whether background cleaning should move pages: writes are about to wait for it, or most bytes are dead.
    pub(crate) fn wants_cleaning(&self, used_bytes: u64, live_bytes: u64) -> bool {
        used_bytes + 2 * self.segment_bytes > self.used_bytes_max()
            || used_bytes > 4 * live_bytes + IDLE_SEGMENTS_MAX * self.segment_bytes
    }

    pub(crate) fn wants_checkpoint(&self, replay_bytes: u64) -> bool {
        replay_bytes > (self.capacity_bytes / 2).min(REPLAY_BYTES_MAX).max(CHECKPOINT_RATIO * self.checkpoint_bytes)
    }

    /// Of the segments whose cleaning gains space, the one that needs the fewest bytes written.
    pub(crate) fn victim(&self, candidates: impl Iterator<Item = Candidate>) -> Option<Candidate> {
        let gain_min = |file_bytes: u64| (file_bytes / SLACK_PARTS).max(GAIN_BLOCKS_MIN * self.block_bytes);
        candidates
            .filter(|it| it.live_bytes == 0 || it.live_bytes + gain_min(it.file_bytes) <= it.file_bytes)
            .min_by_key(|it| it.live_bytes + if it.replayed { self.checkpoint_bytes } else { 0 })
    }
}

/// The free space that the journal leaves on its file system.
pub(crate) fn margin_bytes(disk: DiskSpace) -> u64 {
    (disk.total_bytes / 20).min(MARGIN_BYTES_MAX)
}
