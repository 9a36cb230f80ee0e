//! Cleaning: copies the live pages of a segment to the head, then recycles the segment.
//!
//! The *head* is the end of the journal, and the *victim* is the segment to clean. A start loads the saved index (the
//! *checkpoint*) and replays the segments after it. Such a *replayed* segment can be recycled only after a new
//! checkpoint.
//!
//! It runs between the writer's other operations, so no forget can come between choosing a page and copying it. It
//! keeps no state between steps: a partly cleaned segment is still the cheapest one.

use super::Log;
use crate::journal::{
    disk::buffer::size,
    error::{JournalError, Result, had_space},
    index::Entry,
    log::{files::Reserve, space::Candidate},
};
use std::collections::VecDeque;

impl Log {
    /// Does one step of background cleaning, and returns whether there was one. While space is plentiful, it only
    /// recycles segments that need neither a copy nor a checkpoint.
    pub(crate) fn clean_ahead(&mut self) -> Result<bool> {
        let live_bytes = self.contents.state.lock().index.live_bytes();
        let is_wanted = self.files.space.wants_cleaning(self.files.used_bytes(), live_bytes);
        self.clean_step(|candidate| is_wanted || (candidate.live_bytes == 0 && !candidate.replayed))
    }

    /// Cleans until a write of `bytes` stays within the capacity, or no segment is worth cleaning.
    pub(crate) fn make_room(&mut self, bytes: u64) -> Result<()> {
        if bytes <= self.head.room_bytes() {
            return Ok(());
        }
        self.files.measure();
        let growth = bytes.max(self.files.space.segment_bytes);
        // A journal above a lowered capacity only has to stop growing. Background cleaning shrinks it.
        let limit = self.files.space.used_bytes_max().max(self.files.used_bytes());
        while self.files.used_bytes() + if bytes > self.head.room_bytes() { growth } else { 0 } > limit {
            match self.clean_step(|_| true) {
                Ok(true) => {}
                Ok(false) | Err(JournalError::NoSpace { .. } | JournalError::Io(_)) => break,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Copies some pages out of the best eligible segment, or recycles it if it has none left. Returns false if no
    /// segment is worth cleaning.
    fn clean_step(&mut self, is_eligible: impl Fn(&Candidate) -> bool) -> Result<bool> {
        let Some(mut victim) = self.victim(is_eligible) else { return Ok(false) };
        // Without room for a checkpoint, fall back to a segment that needs none.
        if victim.replayed && !had_space(self.write_checkpoint())? {
            let no_space = JournalError::NoSpace { wanted_bytes: self.files.space.checkpoint_bytes, free_bytes: 0 };
            victim = self.victim(|candidate| !candidate.replayed).ok_or(no_space)?;
        }
        if victim.live_bytes > 0 {
            self.copy_pages(&self.first_pages(victim.segment), Reserve::Use)?;
        } else {
            self.recycle(victim.segment)?;
        }
        Ok(true)
    }

    /// Frees an emptied segment for reuse. One that had damage may be kept for the operator instead, as *evidence*.
    pub(super) fn recycle(&mut self, segment: u64) -> Result<()> {
        let mut state = self.contents.state.lock();
        let is_damaged = state.index.damaged_segments.remove(&segment);
        let is_encrypted = state.index.segment_keys.contains_key(&segment);
        drop(state);
        self.files.recycle(segment, is_damaged, is_encrypted)?;
        self.contents.state.lock().index.segment_keys.remove(&segment);
        if is_damaged { self.find_evidence() } else { Ok(()) }
    }

    /// The cheapest eligible segment before the head, among those whose pages fit in the space that cleaning may use.
    fn victim(&self, is_eligible: impl Fn(&Candidate) -> bool) -> Option<Candidate> {
        let state = self.contents.state.lock();
        let sealed = self.files.segments().range(..self.head.synced().segment);
        let candidates = sealed.map(|(&segment, &file_bytes)| Candidate {
            segment,
            file_bytes,
            live_bytes: state.index.rewritten_bytes_in(segment, self.contents.layout()),
            replayed: self.checkpoint.is_none_or(|at| segment >= at.segment),
        });
        let space = &self.files.space;
        let budget = self.maintenance_bytes();
        space.victim(candidates.filter(|it| it.live_bytes.min(space.segment_bytes) <= budget && is_eligible(it)))
    }

    /// The first live pages of `segment`: as many as one step copies, and at least one if there is any.
    pub(super) fn first_pages(&self, segment: u64) -> Vec<Entry> {
        let state = self.contents.state.lock();
        let mut entries = state.index.in_segment(segment, 0);
        let Some(first) = entries.next() else { return Vec::new() };
        let end = first.at.offset + self.files.space.step_bytes();
        [first].into_iter().chain(entries.take_while(|entry| entry.payload_end() <= end)).collect()
    }

    /// Copies `entries`, which lie in order in one segment, to the head. Afterwards each is copied or known as damaged.
    pub(crate) fn copy_pages(&mut self, entries: &[Entry], reserve: Reserve) -> Result<()> {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return Ok(()) };
        let mut records = self.contents.read_records(first, last)?;
        let mut packer = self.packer();
        for entry in entries {
            let record = records.bytes_mut().get_mut(size(entry.at.offset - first.at.offset)..).unwrap_or_default();
            if let Some(payload) = self.contents.verify(entry, record) {
                packer.add_page(entry.page.clone(), &record[payload]);
            } else if let Some((_, payload)) = self.contents.read(&entry.page.name)? {
                // One bad sector fails the whole range, but not a read of another page in it.
                packer.add_page(entry.page.clone(), &payload);
            }
        }
        let mut batches = VecDeque::from(packer.finish());
        while !batches.is_empty() {
            let written = self.write_group(&mut batches, reserve)?;
            self.contents.state.lock().cleaned_bytes += written;
        }
        Ok(())
    }
}
