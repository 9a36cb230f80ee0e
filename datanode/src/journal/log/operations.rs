//! The operations of the journal's single writer: appending and forgetting pages, checkpoints and maintenance. The
//! thread in `writer` calls them. Every method blocks on the disk and is deterministic.
//!
//! Records are appended at the *head*. The *checkpoint* is a file with the index of all pages, so that a start replays
//! only the records after it. The *reserve* is allocated space that appends must leave for cleaning, forget records and
//! checkpoints. *Rewriting* brings old files under the current data key.

use super::{
    files::{Files, Reserve},
    head::Head,
    rewrite::Rewriting,
};
use crate::journal::{
    contents::{Contents, State},
    disk::{Disk, buffer::Pool},
    error::{JournalError, Result, had_space},
    format::{
        batch::{Batch, Packer},
        checkpoint::Encoder,
        encrypted::Access,
        record::{Position, Record, Salt},
    },
    recover::{Depth, recover},
    reservation::Reservation,
};
use quarry_encryption::{DataKey, KeyStore};
use quarry_wire::page::{Content, PageName};
use std::{
    collections::{BTreeMap, VecDeque},
    iter,
    sync::Arc,
};
use tracing::{error, info};

/// A checkpoint unlocks the index after this many pages.
const CHECKPOINT_CHUNK_PAGES: usize = 1024;
/// The longest duration of a [`Shortage`].
const SHORTAGE_TICKS: u32 = 10;

/// The synchronous core of a journal. [`Journal`](crate::journal::Journal) drives it from a thread.
#[derive(Debug)]
pub struct Log {
    pub(super) contents: Arc<Contents>,
    pub(super) files: Files,
    pub(super) head: Head,
    /// The position of the checkpoint on disk.
    pub(super) checkpoint: Option<Position>,
    /// The size of the records after the checkpoint.
    replay_bytes: u64,
    /// Whether the periodic checkpoint found no space, and waits for the next tick.
    checkpoint_postponed: bool,
    /// Whether no later record or checkpoint says that the last group (the batches of one sync) was synced. Until one
    /// does, recovery would take damage in that group for a write that a crash has interrupted.
    needs_sync_proof: bool,
    /// Whether a segment may have become worth cleaning. It saves a search of all segments after most appends.
    may_clean: bool,
    shortage: Option<Shortage>,
    /// The data key of new records, and of the head while it has room.
    pub(super) key: Option<Arc<DataKey>>,
    pub(super) rewriting: Rewriting,
}

/// An admitted append found no space. A full file system can make dead bytes unusable, because cleaning frees only
/// whole segments. The journal admits nothing more until its balance grows or the ticks run out.
#[derive(Clone, Copy, Debug)]
struct Shortage {
    /// [`Log::balance`] after the failure.
    balance: i128,
    ticks_left: u32,
}

impl Log {
    /// Recovers the journal on `disk` and syncs what it accepted. A new journal takes `random` as its salt, and writes
    /// nothing before its first append.
    ///
    /// # Errors
    /// [`JournalError::Unusable`], or the error of a disk operation. Damage is logged and counted, and is no error.
    pub fn open(disk: Arc<dyn Disk>, capacity_bytes: u64, random: u64) -> Result<Self> {
        Self::open_with(disk, capacity_bytes, random, None)
    }

    /// Like [`Self::open`]. With `keys`, the journal encrypts its writes, and rewrites files that are plain or under an
    /// older key.
    ///
    /// # Errors
    /// As [`Self::open`], or [`JournalError::MissingKey`].
    pub fn open_with(
        disk: Arc<dyn Disk>,
        capacity_bytes: u64,
        random: u64,
        keys: Option<Arc<KeyStore>>,
    ) -> Result<Self> {
        disk.check_folder().map_err(JournalError::io("open", "the folder"))?;
        let found = recover(&*disk, &Pool::default(), Depth::SinceCheckpoint, Access::with(keys.as_deref()))?;
        found.damage.iter().for_each(|finding| error!(%finding, "journal is damaged"));
        found.torn_tail.iter().for_each(|finding| info!(%finding, "journal has a torn tail"));
        let mut rewriting = Rewriting::default();
        if let Some(bytes) = found.checkpoint.and(found.listing.checkpoint_bytes) {
            rewriting.checkpoints.insert(found.checkpoint_key, bytes);
        }
        let pool = Pool::default();
        let mut files = Files::new(Arc::clone(&disk), found.listing, capacity_bytes, keys.is_some(), pool.clone())?;
        if found.salt.is_some() {
            files.sync_recovered()?;
        }
        if found.checkpoint.is_none() {
            files.keep_damaged_checkpoint()?;
        }
        let is_blank = found.salt.is_none();
        let state = State { index: found.index, is_blank, damaged: found.damage.len() as u64, ..State::default() };
        let salt = found.salt.unwrap_or(Salt(random));
        let mut log = Self {
            contents: Arc::new(Contents { disk, pool, salt, capacity_bytes, keys, state: state.into() }),
            files,
            head: Head::recovered(found.end, found.records_end, found.head_bytes),
            checkpoint: found.checkpoint,
            replay_bytes: found.replayed_bytes,
            checkpoint_postponed: false,
            needs_sync_proof: found.replayed_bytes > 0,
            may_clean: true,
            shortage: None,
            key: None,
            rewriting,
        };
        log.find_evidence()?;
        log.follow_rotation();
        log.publish_usage();
        log.update_space();
        Ok(log)
    }

    /// The side of the journal that other threads may use.
    #[must_use]
    pub fn contents(&self) -> &Arc<Contents> {
        &self.contents
    }

    /// Journals batches with one sync per segment touched, and returns an outcome for each. Skips pages that the
    /// journal holds. A batch draws from its reservation first, then from the free space. A failed batch may be partly
    /// journaled.
    pub fn append(&mut self, batches: Vec<(Batch, Reservation)>) -> Vec<Result<()>> {
        self.follow_rotation();
        let mut packer = self.packer();
        let mut admitted = BTreeMap::new();
        // The charges keep the space taken until the index counts the pages.
        let charges: Vec<_> =
            batches.into_iter().map(|(batch, source)| self.admit(batch, &source, &mut admitted, &mut packer)).collect();
        let written = self.guarded(|log| log.write(packer, Reserve::Keep));
        if matches!(written, Err(JournalError::NoSpace { .. })) {
            self.shortage = Some(Shortage { balance: self.balance(), ticks_left: SHORTAGE_TICKS });
            self.update_space();
        }
        charges.into_iter().map(|charge| charge.and_then(|_| written.clone())).collect()
    }

    /// Removes pages durably, whether intact or damaged. Ignores unknown names.
    ///
    /// # Errors
    /// [`JournalError::Failed`], or [`JournalError::NoSpace`] if the file system is full and the reserve is used up.
    pub fn forget(&mut self, names: impl IntoIterator<Item = PageName>) -> Result<()> {
        self.follow_rotation();
        let mut packer = self.packer();
        for name in names.into_iter().filter(|name| self.contents.state.lock().index.knows(name)) {
            packer.add_record(Record::Forget(name));
        }
        self.may_clean = true;
        self.guarded(|log| log.write(packer, Reserve::Use))
    }

    /// Durably records the damage that reads have found.
    ///
    /// # Errors
    /// As [`Self::forget`].
    pub fn record_damage(&mut self) -> Result<()> {
        self.follow_rotation();
        let names = self.contents.state.lock().unrecorded.clone();
        let mut packer = self.packer();
        for name in names.iter().filter(|name| self.contents.state.lock().index.is_damaged(name)) {
            packer.add_record(Record::Damaged(name.clone()));
        }
        self.guarded(|log| log.write(packer, Reserve::Use))?;
        self.contents.state.lock().unrecorded.retain(|name| !names.contains(name));
        Ok(())
    }

    /// Does one step of background work: a checkpoint, or some rewriting or cleaning. Returns `false` if none was due.
    ///
    /// # Errors
    /// Any error. The caller should pause before the next step.
    pub fn maintain(&mut self) -> Result<bool> {
        self.record_damage()?;
        let may_change = self.may_clean || self.rewriting.is_due;
        let step = self.guarded(Self::maintenance_step);
        if may_change && !matches!(step, Err(JournalError::Failed(_))) {
            self.publish_usage();
        }
        step
    }

    fn maintenance_step(&mut self) -> Result<bool> {
        if !self.checkpoint_postponed && self.files.space.wants_checkpoint(self.replay_bytes) {
            self.checkpoint_postponed = !had_space(self.write_checkpoint())?;
            return Ok(true);
        }
        if self.rewrites_first() && self.rewrite()? {
            return Ok(true);
        }
        let cleaned = self.clean_unless_idle();
        if matches!(cleaned, Ok(true) | Err(JournalError::Failed(_))) {
            return cleaned;
        }
        // Cleaning made no progress, and must not hold up the rewriting. Its error waits until that is done.
        if self.rewrite()? { Ok(true) } else { cleaned }
    }

    /// Does one step of cleaning. After a step that finds nothing, the search pauses until `may_clean` is set.
    fn clean_unless_idle(&mut self) -> Result<bool> {
        if !self.may_clean {
            return Ok(false);
        }
        let cleaned = self.clean_ahead();
        self.may_clean = cleaned != Ok(false);
        cleaned
    }

    /// Does the work that is due about once a second: adapts to the file system's free space, frees idle buffers,
    /// records that the last group was synced, so that damage in it cannot pass for a torn tail, and probes a slow disk.
    ///
    /// # Errors
    /// As [`Self::forget`].
    pub fn tick(&mut self) -> Result<()> {
        self.follow_rotation();
        self.rewriting.is_due |= self.rewriting.stalled.is_some();
        self.contents.pool.trim();
        self.files.measure();
        // A shortage ends when it has no ticks left.
        self.shortage = self.shortage.and_then(|it| Some(Shortage { ticks_left: it.ticks_left.checked_sub(1)?, ..it }));
        self.checkpoint_postponed = false;
        self.may_clean = true;
        self.guarded(|log| {
            if log.files.restock()? && log.needs_sync_proof {
                let mut packer = log.packer();
                packer.add_record(Record::SyncProof);
                log.needs_sync_proof = !had_space(log.write(packer, Reserve::Keep))?;
            }
            log.probe()
        })
    }

    /// Writes a checkpoint unless the current one covers all records.
    ///
    /// # Errors
    /// As [`Self::forget`].
    pub fn checkpoint(&mut self) -> Result<()> {
        self.record_damage()?;
        self.guarded(|log| if log.replay_bytes > 0 { log.write_checkpoint() } else { Ok(()) })
    }

    /// Runs `change` unless the journal has failed, and makes its failure permanent. After a failed sync the kernel may
    /// have dropped the data, and a second sync would report success.
    fn guarded<T>(&mut self, change: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        self.contents.state.lock().check_writable()?;
        // Files are addressed by path, so a change could otherwise hit a journal that was mounted over this one.
        let is_own = self.contents.disk.check_folder().map_err(JournalError::failed("use", "the folder"));
        let result = is_own.and_then(|()| change(self));
        if let Err(JournalError::Failed(reason)) = &result {
            error!(reason, "journal failed and accepts no writes until the node restarts");
            self.contents.state.lock().failure = Some(reason.clone());
        }
        self.update_space();
        result
    }

    fn update_space(&mut self) {
        self.shortage = self.shortage.filter(|it| self.balance() <= it.balance);
        let mut state = self.contents.state.lock();
        self.files.space.checkpoint_bytes = state.index.checkpoint_bytes();
        state.usable_bytes = if self.shortage.is_some() { 0 } else { self.usable_bytes(&state) };
    }

    /// The limit of live and reserved bytes. It leaves room for plain records to grow when they are encrypted.
    fn usable_bytes(&self, state: &State) -> u64 {
        self.files.space.usable_bytes().saturating_sub(if self.key.is_some() { state.index.growth_bytes() } else { 0 })
    }

    /// Usable bytes minus live bytes.
    fn balance(&self) -> i128 {
        let state = self.contents.state.lock();
        i128::from(self.usable_bytes(&state)) - i128::from(state.index.live_bytes())
    }

    /// The allocated space that cleaning and checkpoints may use. Half a segment stays for forget records, because
    /// other processes may take all space that the journal frees.
    pub(super) fn maintenance_bytes(&self) -> u64 {
        (self.files.spare_bytes() + self.head.room_bytes()).saturating_sub(self.files.space.segment_bytes / 2)
    }

    pub(super) fn packer(&self) -> Packer {
        Packer::new(&self.contents.pool, self.files.space.segment_bytes, self.key.clone())
    }

    /// Packs the pages of `batch` that are neither held nor `admitted` already, and returns the space for them.
    fn admit(
        &self,
        batch: Batch,
        source: &Reservation,
        admitted: &mut BTreeMap<PageName, Content>,
        packer: &mut Packer,
    ) -> Result<Reservation> {
        let mut new = BTreeMap::new();
        let mut wanted = Vec::new();
        let mut bytes = 0;
        for page in batch.pages() {
            let pending = admitted.get(&page.name).or_else(|| new.get(&page.name)).copied();
            let held = pending.or_else(|| self.contents.content(&page.name));
            wanted.push(held.is_none());
            if held.is_none() {
                bytes += self.contents.layout().record_bytes(page);
                new.insert(page.name.clone(), page.content);
            } else if held != Some(page.content) {
                return Err(JournalError::Mismatch);
            }
        }
        let charge = self.contents.state.lock().reserve(bytes, Some(source))?;
        admitted.extend(new);
        packer.add_batch(batch, &wanted);
        Ok(charge)
    }

    /// Writes records, and cleans first where they would exceed the capacity.
    fn write(&mut self, packer: Packer, reserve: Reserve) -> Result<()> {
        let mut batches = VecDeque::from(packer.finish());
        while let Some(first) = batches.front() {
            let bytes = first.padded_bytes(self.files.space.block_bytes);
            if reserve == Reserve::Keep {
                self.protect_reserve(bytes)?;
            }
            self.make_room(bytes)?;
            self.write_group(&mut batches, reserve)?;
        }
        Ok(())
    }

    /// Writes the first batch, and the following ones that fit in the same segment. Returns their size.
    pub(super) fn write_group(&mut self, batches: &mut VecDeque<Batch>, reserve: Reserve) -> Result<u64> {
        // The first checkpoint creates the folder and stores the format and the salt.
        if self.checkpoint.is_none() {
            self.write_checkpoint()?;
        }
        let block_bytes = self.files.space.block_bytes;
        let needed = batches.front().map_or(0, |first| first.padded_bytes(block_bytes));
        if needed > self.head.room_bytes() {
            self.roll(needed, reserve)?;
        }
        assert!(batches.iter().all(|batch| batch.key_id() == self.key_id()), "a segment has one data key");
        let mut room = self.head.room_bytes();
        let fitting = iter::from_fn(|| {
            room = room.checked_sub(batches.front()?.padded_bytes(block_bytes))?;
            batches.pop_front()
        });
        let bytes = self.head.write(&self.contents, &mut fitting.collect::<Vec<_>>())?;
        self.replay_bytes += bytes;
        self.needs_sync_proof = true;
        Ok(bytes)
    }

    /// Begins a new segment with room for `bytes`, and records its data key.
    fn roll(&mut self, bytes: u64, reserve: Reserve) -> Result<()> {
        let segment = self.head.next().segment + 1;
        let rolled = self.head.roll(&mut self.files, bytes, reserve);
        // The new segment is in use even if the previous one could not be trimmed.
        if let Some(key) = self.key_id()
            && self.head.next().segment == segment
        {
            self.contents.state.lock().index.segment_keys.insert(segment, key);
        }
        rolled.map(|()| self.may_clean = true)
    }

    pub(super) fn write_checkpoint(&mut self) -> Result<()> {
        let at = self.head.synced();
        #[cfg(feature = "sim")]
        let at = if crate::journal::Mutant::CheckpointAhead.is_active() {
            Position { offset: at.offset + self.head.room_bytes(), ..at }
        } else {
            at
        };
        let mut encoder = Encoder::new(self.contents.salt, at, &self.contents.state.lock().index, self.key.clone());
        let mut cursor = None;
        loop {
            let mut chunk: Vec<_> =
                self.contents.state.lock().index.after(cursor.as_ref()).take(CHECKPOINT_CHUNK_PAGES).collect();
            chunk.iter().for_each(|entry| encoder.add_intact(entry));
            let Some(last) = chunk.pop() else { break };
            cursor = Some(last.page.name);
        }
        encoder.add_damage(&self.contents.state.lock().index);
        let checkpoint = encoder.finish();
        let key = self.key_id();
        self.rewriting.checkpoints.insert(key, checkpoint.len() as u64);
        self.files.write_checkpoint(&checkpoint, self.maintenance_bytes())?;
        self.rewriting.checkpoints.retain(|other, _| *other == key);
        self.contents.state.lock().is_blank = false;
        self.checkpoint = Some(at);
        self.replay_bytes = 0;
        self.needs_sync_proof = false;
        self.may_clean = true;
        Ok(())
    }
}
