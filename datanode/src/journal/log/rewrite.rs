//! Rewriting: brings every file of an encrypted journal under the current data key.
//!
//! The files are the segments, the *checkpoint* (the saved index, after which a start replays), *spares* (allocated
//! files that await reuse) and *evidence* (damaged files that are kept). The *reserve* is the spares that appends must
//! leave.
//!
//! All records of a segment have one key, so the files show what is left to do, and a restart resumes the work. The
//! steps are those of cleaning and use its reserve. A *stale* file is plain or under an older key.
//!
//! Keeps *A journal's data key outlives its records*: the published usage names every key that a restart could need,
//! except the one that the journal still holds for writing.

use super::{
    Log,
    evidence::{self, Evidence},
    files::Reserve,
};
use crate::journal::{
    error::{JournalError, Result},
    format::record::Record,
};
use quarry_encryption::{DataKeyId, Usage};
use std::collections::{BTreeMap, VecDeque};
use tracing::{info, warn};

/// The progress of rewriting.
#[derive(Debug, Default)]
pub(super) struct Rewriting {
    /// Whether there may be a step to do.
    pub(super) is_due: bool,
    /// Why the last step failed. The next attempt follows a tick.
    pub(super) stalled: Option<String>,
    /// The segment that is partly rewritten.
    victim: Option<u64>,
    /// The key and size of the checkpoint. A failed replacement leaves both the old and the new one possible.
    pub(super) checkpoints: BTreeMap<Option<DataKeyId>, u64>,
    pub(super) evidence: Vec<Evidence>,
}

impl Log {
    /// Continues under the key store's current key, in a new segment. No batch may be packed at this time.
    pub(super) fn follow_rotation(&mut self) {
        let Some(current) = self.contents.keys.as_ref().map(|keys| keys.current()) else { return };
        if self.key_id() == Some(current.id()) || self.contents.state.lock().failure.is_some() {
            return;
        }
        self.publish_usage();
        self.head.close();
        self.key = Some(current);
        self.contents.state.lock().write_key.clone_from(&self.key);
        self.rewriting.is_due = true;
    }

    pub(super) fn key_id(&self) -> Option<DataKeyId> {
        self.key.as_ref().map(|key| key.id())
    }

    /// Tells other threads which keys the files are under. Must not follow a failure, which leaves that in doubt.
    pub(super) fn publish_usage(&self) {
        let mut usage = Usage { stalled: self.rewriting.stalled.clone(), ..Usage::default() };
        self.rewriting.checkpoints.iter().for_each(|(key, bytes)| usage.add(*key, *bytes));
        self.rewriting.evidence.iter().for_each(|file| usage.add(file.key, file.bytes));
        usage.add(None, self.files.plain_spare_bytes());
        let head = self.head.next();
        let mut state = self.contents.state.lock();
        for (segment, file_bytes) in self.files.segments() {
            let key = state.index.segment_keys.get(segment).copied();
            usage.add(key, if key.is_some() && *segment == head.segment { head.offset } else { *file_bytes });
        }
        state.usage = usage;
    }

    /// Whether rewriting goes before cleaning. Only a journal above its capacity cleans first, between two segments.
    pub(super) fn rewrites_first(&self) -> bool {
        self.rewriting.is_due
            && (self.rewriting.victim.is_some() || self.files.used_bytes() <= self.files.space.used_bytes_max())
    }

    /// Does one step, and returns whether it did. Any error but a failure of the journal only stalls the rewriting.
    pub(super) fn rewrite(&mut self) -> Result<bool> {
        if !self.rewriting.is_due {
            return Ok(false);
        }
        let step = self.rewrite_step();
        let stalled = match &step {
            Ok(_) => None,
            Err(JournalError::Failed(_)) => return step,
            Err(JournalError::NoSpace { wanted_bytes, .. }) => {
                Some(format!("the journal's file system is full; free at least {wanted_bytes} bytes on it"))
            }
            Err(error) => Some(error.to_string()),
        };
        match (&self.rewriting.stalled, &stalled) {
            (None, Some(reason)) => warn!(reason, "encryption of the journal is stalled"),
            (Some(_), None) => info!("encryption of the journal continues"),
            _ => {}
        }
        (self.rewriting.is_due, self.rewriting.stalled) = (step == Ok(true), stalled);
        Ok(self.rewriting.is_due)
    }

    /// Keeps an append out of space that rewriting has taken from the reserve, which a full file system cannot
    /// replace. The append waits until the segment that is being rewritten has become a spare.
    pub(super) fn protect_reserve(&mut self, wanted_bytes: u64) -> Result<()> {
        while (self.rewriting.is_due || self.rewriting.stalled.is_some()) && !self.files.restock()? {
            if self.rewriting.victim.is_none() || !self.rewrite()? {
                return Err(JournalError::NoSpace { wanted_bytes, free_bytes: 0 });
            }
        }
        Ok(())
    }

    /// Lists the evidence again, after a change of it.
    pub(super) fn find_evidence(&mut self) -> Result<()> {
        if let Some(keys) = &self.contents.keys {
            self.rewriting.is_due = true;
            self.rewriting.evidence = evidence::list(&*self.contents.disk, keys)?;
        }
        Ok(())
    }

    /// Does the first of these that is due: leaves a stale newest segment, writes a checkpoint behind all stale
    /// segments, zeroes plain spares, empties a stale segment, encrypts evidence. Returns false if nothing is left.
    fn rewrite_step(&mut self) -> Result<bool> {
        let stale = self.stale_segments();
        let newest = stale.keys().next_back().copied();
        let begun = self.rewriting.victim.take().and_then(|segment| stale.get_key_value(&segment));
        if newest >= Some(self.head.synced().segment) {
            // The checkpoint lies at the last synced record. A record without effect takes that into a new segment.
            let mut packer = self.packer();
            packer.add_record(Record::SyncProof);
            self.write_group(&mut VecDeque::from(packer.finish()), reserve())?;
        } else if self.has_stale_checkpoint(newest) {
            self.write_checkpoint()?;
        } else if begun.is_none() && self.files.wipe_step()? {
            return Ok(true);
        } else if let Some((segment, live_bytes)) = begun.or_else(|| stale.iter().min_by_key(|(_, bytes)| **bytes)) {
            self.rewrite_segment(*segment, *live_bytes)?;
        } else {
            return self.rewrite_evidence();
        }
        Ok(true)
    }

    /// The stale segments, with the size that their live pages will have.
    fn stale_segments(&self) -> BTreeMap<u64, u64> {
        let state = self.contents.state.lock();
        let is_stale = |segment: &u64| state.index.segment_keys.get(segment).copied() != self.key_id();
        let segments = self.files.segments().keys().copied().filter(is_stale);
        segments.map(|segment| (segment, state.index.rewritten_bytes_in(segment, self.contents.layout()))).collect()
    }

    /// Whether the checkpoint is stale itself, or makes replay read a stale segment.
    fn has_stale_checkpoint(&self, newest_stale: Option<u64>) -> bool {
        let Some(at) = self.checkpoint else { return !self.contents.state.lock().is_blank };
        newest_stale >= Some(at.segment) || self.rewriting.checkpoints.keys().any(|key| *key != self.key_id())
    }

    fn rewrite_segment(&mut self, segment: u64, live_bytes: u64) -> Result<()> {
        if live_bytes == 0 {
            return self.recycle(segment);
        }
        self.files.restock()?;
        // A page that is larger than the reserve needs space from the file system.
        if live_bytes.min(2 * self.files.space.segment_bytes) > self.maintenance_bytes() {
            let wanted_bytes = self.files.space.reserve_bytes().saturating_sub(self.files.spare_bytes());
            return Err(JournalError::NoSpace { wanted_bytes, free_bytes: 0 });
        }
        self.copy_pages(&self.first_pages(segment), reserve())?;
        self.rewriting.victim = Some(segment);
        Ok(())
    }

    fn rewrite_evidence(&mut self) -> Result<bool> {
        let stale = self.rewriting.evidence.iter().find(|file| file.key != self.key_id());
        let (Some(stale), Some(keys), Some(key)) = (stale, &self.contents.keys, &self.key) else { return Ok(false) };
        let rewritten = stale.encrypt(&*self.contents.disk, keys, key);
        if !matches!(rewritten, Err(JournalError::Failed(_))) {
            self.find_evidence()?;
        }
        rewritten.map(|()| true)
    }
}

fn reserve() -> Reserve {
    #[cfg(feature = "sim")]
    if crate::journal::Mutant::RewriteWithoutReserve.is_active() {
        return Reserve::Keep;
    }
    Reserve::Use
}
