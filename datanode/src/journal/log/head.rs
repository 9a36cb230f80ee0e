//! The *head*: the end of the journal, at which `Log` appends. A *group* is the batches of one write and one sync.
//!
//! Each record's header *states* how far the journal was synced before it. Recovery thereby tells damage from a *torn*
//! group, which a crash has left incomplete.

use super::files::{Files, Kind, Reserve};
use crate::journal::{
    contents::Contents,
    disk::buffer::size,
    error::{JournalError, Result},
    format::{batch::Batch, record::Position},
};

/// The first write to an allocated block makes the sync commit file system metadata, which dominates the cost of a
/// small group. A series of small groups therefore writes zeros ahead. That would halve the rate of large groups.
const SMALL_GROUP_BLOCKS: u64 = 16;
const SMALL_GROUPS_BEFORE_ZEROING: u64 = 8;
const ZEROED_BLOCKS: u64 = 256;

#[derive(Debug)]
pub(crate) struct Head {
    /// The end of the last synced group. It is in the previous segment until the current one has a group.
    synced: Position,
    /// The position that the next group states as synced. It precedes `synced` if recovery found an empty last segment.
    stated: Position,
    /// The position of the next group.
    next: Position,
    /// The offset at which the segment is full.
    limit: u64,
    /// The prefix of the segment whose blocks have been written before.
    written_bytes: u64,
    small_groups: u64,
}

impl Head {
    /// A recovered segment counts as full. New groups in it could be confused with the remains of a torn one.
    pub(crate) fn recovered(synced: Position, records_end: Option<Position>, used_bytes: u64) -> Self {
        let next = Position { offset: used_bytes, ..synced };
        let stated = records_end.unwrap_or(synced);
        Self { synced, stated, next, limit: used_bytes, written_bytes: 0, small_groups: 0 }
    }

    pub(crate) fn synced(&self) -> Position {
        self.synced
    }

    pub(crate) fn next(&self) -> Position {
        self.next
    }

    /// Makes the next group start a new segment.
    pub(crate) fn close(&mut self) {
        self.limit = self.next.offset;
    }

    pub(crate) fn room_bytes(&self) -> u64 {
        self.limit - self.next.offset
    }

    /// Continues in a new segment with room for at least `bytes`.
    pub(crate) fn roll(&mut self, files: &mut Files, bytes: u64, reserve: Reserve) -> Result<()> {
        let previous = self.next;
        let spare = files.start_segment(previous.segment + 1, bytes, reserve)?;
        self.next = Position { segment: previous.segment + 1, offset: 0 };
        self.limit = spare.bytes - spare.bytes % files.space.block_bytes;
        self.written_bytes = spare.written_bytes;
        files.trim(previous.segment, previous.offset)
    }

    /// Writes and syncs batches that fit in the segment, then applies them to the index. Returns their size.
    pub(crate) fn write(&mut self, contents: &Contents, group: &mut [Batch]) -> Result<u64> {
        let Contents { disk, pool, salt, state, .. } = contents;
        let start = self.next;
        let mut end = self.next;
        let mut headers = Vec::new();
        let mut parts = Vec::new();
        for batch in group {
            let (sealed, blocks) = batch.seal(*salt, end, self.stated, disk.block_bytes());
            end.offset += blocks.len() as u64;
            headers.push(sealed);
            parts.push(blocks);
        }
        assert!(end.offset <= self.limit, "a group stays within its segment");
        let bytes = end.offset - start.offset;
        let zero_bytes = self.plan_zeros(bytes, disk.block_bytes());
        let mut zeros = if zero_bytes > 0 { Some(pool.take(size(zero_bytes))) } else { None };
        if let Some(zeros) = &mut zeros {
            zeros.fill(0);
            parts.push(&zeros[..size(zero_bytes)]);
        }

        let file = Kind::Segment.file(start.segment);
        state.lock().latency.begin(disk.now(), bytes + zero_bytes);
        disk.write(&file, start.offset, &parts).map_err(JournalError::failed("write", &file))?;
        disk.sync(&file).map_err(JournalError::failed("sync", &file))?;
        (self.synced, self.stated, self.next) = (end, end, end);

        let mut state = state.lock();
        state.latency.end(disk.now());
        state.written_bytes += bytes + zero_bytes;
        state.syncs += 1;
        headers.into_iter().flatten().for_each(|header| state.index.apply(header.at, header.record));
        Ok(bytes)
    }

    /// Returns the count of zeros to write after the next group, which has `bytes`.
    fn plan_zeros(&mut self, bytes: u64, block_bytes: u64) -> u64 {
        self.small_groups = if bytes <= SMALL_GROUP_BLOCKS * block_bytes { self.small_groups + 1 } else { 0 };
        let end = self.next.offset + bytes;
        if end <= self.written_bytes || self.small_groups < SMALL_GROUPS_BEFORE_ZEROING {
            return 0;
        }
        self.written_bytes = self.limit.min(end + ZEROED_BLOCKS * block_bytes);
        self.written_bytes - end
    }
}
