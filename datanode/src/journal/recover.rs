//! Rebuilds the index from the checkpoint and the segments after it. Recovery only reads.
//!
//! The *checkpoint* is the index as it was saved at some position. A *group* is the records of one write and sync, and
//! a *torn tail* is a last group that a crash has left incomplete. The *salt* is the journal's random number, by which
//! a scan recognizes its records.
//!
//! The sectors of one group reach the disk in any order, so an intact record after a gap does not prove damage. A gap
//! is damage only if the checkpoint or a later group states that its position was synced. Otherwise it is a torn
//! tail. Recovery accepts every intact record in both cases: the records of one group are independent of each other.

use super::{
    disk::{
        Disk,
        buffer::{ALIGN_BYTES, Pool},
        read_range,
    },
    error::{JournalError, Result},
    format::{
        checkpoint::Checkpoint,
        encrypted::{Access, FormatError},
        record::{Position, Salt},
        scan::{Found, Scan, scan},
    },
    index::{Entry, Index},
    log::files::{CHECKPOINT, Kind, Listing},
};
use bytes::Bytes;
use quarry_encryption::DataKeyId;
use serde::Serialize;
use std::{fmt, ops::Range};

/// A place where the journal is not intact.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[non_exhaustive]
pub struct Finding {
    /// The file's name in the journal's folder.
    pub file: String,
    /// The offset in the file.
    pub offset: u64,
    /// A description for the operator.
    pub problem: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at offset {}: {}", self.file, self.offset, self.problem)
    }
}

/// The segments that recovery verifies.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Depth {
    SinceCheckpoint,
    Everything,
}

#[derive(Default)]
pub(crate) struct Recovered {
    pub(crate) listing: Listing,
    /// `None` if the journal was never written.
    pub(crate) salt: Option<Salt>,
    pub(crate) index: Index,
    /// The position of the checkpoint, if it is intact.
    pub(crate) checkpoint: Option<Position>,
    pub(crate) checkpoint_pages: u64,
    pub(crate) checkpoint_key: Option<DataKeyId>,
    /// The end of the newest segment's records, or the start of its torn tail.
    pub(crate) end: Position,
    /// As `end`, for the newest segment that has a record. A crash can leave later segments without one.
    pub(crate) records_end: Option<Position>,
    /// The bytes in use in the newest segment, including a torn tail.
    pub(crate) head_bytes: u64,
    pub(crate) replayed_bytes: u64,
    pub(crate) torn_tail: Option<Finding>,
    pub(crate) damage: Vec<Finding>,
}

pub(crate) fn recover(disk: &dyn Disk, pool: &Pool, depth: Depth, access: Access<'_>) -> Result<Recovered> {
    let mut found = Recovered { listing: Listing::read(disk)?, ..Recovered::default() };
    found.load_checkpoint(disk, pool, access)?;
    if let Some(salt) = found.salt {
        found.replay(disk, pool, salt, depth, access)?;
    }
    found.check_files();
    for key in found.index.segment_keys.values() {
        access.key(*key).map_err(unreadable(CHECKPOINT))?;
    }
    Ok(found)
}

impl Recovered {
    fn load_checkpoint(&mut self, disk: &dyn Disk, pool: &Pool, access: Access<'_>) -> Result<()> {
        let bytes = self.listing.checkpoint_bytes.map(|bytes| read_file(disk, pool, CHECKPOINT, bytes)).transpose()?;
        let checkpoint =
            Checkpoint::read(bytes.as_deref().unwrap_or_default(), access).map_err(unreadable(CHECKPOINT))?;
        let Some(Checkpoint { salt, at, index, key }) = checkpoint else {
            if bytes.is_some() || !self.listing.segments.is_empty() {
                let state = if bytes.is_some() { "damaged" } else { "missing" };
                let problem = format!("the checkpoint is {state}, so all segments are replayed");
                self.damage.push(Finding { file: CHECKPOINT.to_owned(), offset: 0, problem });
                self.salt = Some(self.salt_from_segments(disk, pool)?);
            }
            return Ok(());
        };
        if at.offset > 0 && self.listing.segments.range(at.segment..).next().is_none() {
            return Err(JournalError::Unusable(format!(
                "the checkpoint is newer than the journal: {} is missing; restore that file, or remove the file \
                 `{CHECKPOINT}` to start with the remaining pages",
                Kind::Segment.file(at.segment)
            )));
        }
        (self.salt, self.checkpoint, self.checkpoint_pages, self.index) = (Some(salt), Some(at), index.pages(), index);
        self.checkpoint_key = key;
        Ok(())
    }

    fn salt_from_segments(&self, disk: &dyn Disk, pool: &Pool) -> Result<Salt> {
        for &segment in self.listing.segments.keys().rev() {
            let start = read_file(disk, pool, &Kind::Segment.file(segment), ALIGN_BYTES as u64)?;
            if let Some(salt) = Salt::of_segment(segment, &start) {
                return Ok(salt);
            }
        }
        let problem = "neither the checkpoint nor any segment has a known format; move the folder away to start empty";
        Err(JournalError::Unusable(problem.to_owned()))
    }

    fn replay(&mut self, disk: &dyn Disk, pool: &Pool, salt: Salt, depth: Depth, access: Access<'_>) -> Result<()> {
        let decrypts = depth == Depth::Everything && matches!(access, Access::Keys(_));
        let first = match self.checkpoint {
            Some(checkpoint) if depth == Depth::SinceCheckpoint => checkpoint.segment,
            _ => 0,
        };
        // A segment is applied after the next one with a record is scanned, whose first group states where it ends.
        let mut pending = Vec::new();
        for (segment, bytes) in self.listing.segments.clone().split_off(&first) {
            let file = Kind::Segment.file(segment);
            let bytes = read_file(disk, pool, &file, bytes)?;
            let next = scan(salt, segment, &bytes, access, decrypts).map_err(unreadable(&file))?;
            if next.has_record() {
                pending.drain(..).for_each(|scan| self.apply(scan, Some(&next)));
            }
            pending.push(next);
        }
        pending.into_iter().for_each(|scan| self.apply(scan, None));
        Ok(())
    }

    /// Applies a segment's records after the checkpoint to the index, and judges each gap as damage or a torn tail.
    /// `next` is the next segment with records, whose headers say how far this one was synced.
    fn apply(&mut self, scan: Scan, next: Option<&Scan>) {
        let segment = scan.segment;
        let has_record = scan.has_record();
        let checkpoint = self.checkpoint.unwrap_or_default();
        // A segment that follows an encrypted checkpoint holds no plain bytes, even if none of its records names a key.
        let inherited_key = if segment > checkpoint.segment { self.checkpoint_key } else { None };
        if let Some(key) = scan.key.or(inherited_key) {
            self.index.segment_keys.entry(segment).or_insert(key);
        }
        let stated = [Some(&scan), next].into_iter().filter_map(|scan| scan?.synced.get(&segment).copied());
        let mut synced: u64 = stated.max().unwrap_or(0);
        if checkpoint.segment == segment {
            synced = synced.max(checkpoint.offset);
        }
        let mut torn = None;
        for (range, found) in scan.items {
            let at = Position { segment, offset: range.start };
            if matches!(found, Found::End) {
                self.head_bytes = at.offset.max(synced);
            }
            match found {
                Found::Intact(record) if at >= checkpoint => {
                    self.replayed_bytes += range.end - range.start;
                    self.index.apply(at, record);
                }
                Found::Intact(_) => {}
                found if at.offset < synced || !self.indexed_in(segment, &range).is_empty() => {
                    self.apply_damage(at, &range, found);
                }
                Found::End => {}
                Found::Gap | Found::BadPayload(_) => torn = torn.or(Some(at)),
            }
        }
        self.end = torn.unwrap_or(Position { segment, offset: self.head_bytes });
        if has_record {
            self.records_end = Some(self.end);
        }
        self.torn_tail = torn.map(|at| finding(at, "the last write is incomplete".to_owned()));
    }

    /// Reports that the synced bytes of `range` are not intact, and marks the pages in them as damaged.
    fn apply_damage(&mut self, at: Position, range: &Range<u64>, found: Found) {
        #[cfg(feature = "sim")]
        if super::Mutant::ReplayPastDamage.is_active() {
            return;
        }
        let mut lost = self.indexed_in(at.segment, range);
        let problem = if let Found::BadPayload(page) = found {
            let problem = format!("the payload of {} fails its checksum", page.name);
            if Some(at) >= self.checkpoint {
                lost.push(self.index.entry_at(page, at));
            }
            problem
        } else {
            "synced records are unreadable".to_owned()
        };
        self.report(at, problem, lost);
    }

    /// Reports missing and truncated segments. It runs after replay, which empties the segments that were recycled.
    fn check_files(&mut self) {
        let newest = self.listing.newest_segment();
        // All segments from `first` on must exist, and older ones only if they have live pages. A checkpoint at offset
        // 0 covers no record of its segment, so that one need not exist.
        let first = self.checkpoint.map_or(newest, |at| at.segment + u64::from(at.offset == 0)).max(1);
        let older: Vec<_> = self.index.live_segments().take_while(|segment| *segment < first).collect();
        for segment in older.into_iter().chain(first..=newest) {
            let bytes = self.listing.segments.get(&segment).copied();
            let at = Position { segment, offset: bytes.unwrap_or(0) };
            let is_cut = |entry: &Entry| entry.payload_end() > at.offset;
            let lost: Vec<_> = self.index.in_segment(segment, 0).rev().take_while(is_cut).collect();
            if bytes.is_none() {
                self.report(at, "the segment is missing".to_owned(), lost);
            } else if !lost.is_empty() {
                self.report(at, "the segment is truncated".to_owned(), lost);
            }
        }
        if self.end.segment < newest {
            (self.end, self.head_bytes) = (Position { segment: newest, offset: 0 }, 0);
        }
        self.index.damaged_segments.retain(|segment| self.listing.segments.contains_key(segment));
        self.index.segment_keys.retain(|segment, _| self.listing.segments.contains_key(segment));
    }

    fn indexed_in(&self, segment: u64, range: &Range<u64>) -> Vec<Entry> {
        self.index.in_segment(segment, range.start).take_while(|entry| entry.at.offset < range.end).collect()
    }

    fn report(&mut self, at: Position, problem: String, lost: Vec<Entry>) {
        self.damage.push(finding(at, problem));
        self.index.damaged_segments.insert(at.segment);
        lost.into_iter().for_each(|entry| self.index.insert_damaged(entry));
    }
}

fn finding(at: Position, problem: String) -> Finding {
    Finding { file: Kind::Segment.file(at.segment), offset: at.offset, problem }
}

fn unreadable(file: &str) -> impl FnOnce(FormatError) -> JournalError {
    move |error| match error {
        FormatError::Unknown(error) => {
            JournalError::Unusable(format!("{file} has an unknown format ({error}); use the release that wrote it"))
        }
        FormatError::MissingKey(id) => JournalError::MissingKey(id),
    }
}

/// Reads the first `bytes` of a file. A read error fails recovery, because it may be transient and could hide the
/// only record of a page.
fn read_file(disk: &dyn Disk, pool: &Pool, file: &str, bytes: u64) -> Result<Bytes> {
    read_range(disk, pool, file, 0..bytes).map_err(JournalError::io("read", file))
}
