//! The journal's files and their life cycle: a spare becomes a segment, and an emptied segment becomes a spare.
//!
//! A *spare* is an allocated file that is not in use. The *reserve* is the spare space that appends must leave, so that
//! a full journal can still free space. The *checkpoint* is the saved index, after which a start replays the segments.
//!
//! Blocks are allocated before records are written, so a full file system refuses an allocation and not a write.
//!
//! An encrypted journal *wipes* a spare that may hold plain records before it uses it. It writes zeros, because another
//! process could take the blocks of a truncated file.

use super::space::Space;
use crate::journal::{
    disk::{
        Disk,
        buffer::{Pool, size},
        is_full, read_range,
    },
    error::{JournalError, Result, had_space},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
};
use tracing::warn;

pub(crate) const CHECKPOINT: &str = "checkpoint";
const DAMAGED_CHECKPOINT: &str = "checkpoint.damaged";
const EVIDENCE_FILES_MAX: usize = 2;

/// The kinds of numbered files.
#[derive(Clone, Copy)]
pub(crate) enum Kind {
    Segment,
    /// Allocated space with meaningless contents.
    Spare,
    /// A spare that holds no plain record.
    CleanSpare,
    /// An empty file with the number of the newest segment, which reveals the loss of that segment.
    Newest,
    /// An emptied segment in which damage was found.
    Evidence,
    EncryptedEvidence,
}

impl Kind {
    pub(crate) fn file(self, number: u64) -> String {
        let extension = match self {
            Self::Segment => "seg",
            Self::Spare => "spare",
            Self::CleanSpare => "clean",
            Self::Newest => "newest",
            Self::Evidence => "damaged",
            Self::EncryptedEvidence => "damaged.encrypted",
        };
        format!("{number:016x}.{extension}")
    }

    /// The numbers and lengths of the files of this kind.
    fn among(self, files: &BTreeMap<String, u64>) -> impl Iterator<Item = (u64, u64)> {
        files.iter().filter_map(move |(file, bytes)| {
            let number = u64::from_str_radix(file.split_once('.')?.0, 16).ok()?;
            (self.file(number) == *file).then_some((number, *bytes))
        })
    }
}

/// Ordered so that the best spare to write to is the greatest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Spare {
    pub(crate) bytes: u64,
    is_clean: bool,
    /// The prefix whose blocks are known to have been written before. Overwriting them makes a sync cheaper.
    pub(crate) written_bytes: u64,
    number: u64,
    /// The prefix that is not wiped yet.
    unwiped_bytes: u64,
}

impl Spare {
    fn new(number: u64, bytes: u64, is_clean: bool) -> Self {
        Self { bytes, is_clean, written_bytes: 0, number, unwiped_bytes: if is_clean { 0 } else { bytes } }
    }

    fn file(self) -> String {
        (if self.is_clean { Kind::CleanSpare } else { Kind::Spare }).file(self.number)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Listing {
    /// The length of each segment file.
    pub(crate) segments: BTreeMap<u64, u64>,
    pub(crate) spares: BTreeSet<Spare>,
    pub(crate) checkpoint_bytes: Option<u64>,
    newest: Option<u64>,
    evidence: BTreeSet<u64>,
}

impl Listing {
    pub(crate) fn read(disk: &dyn Disk) -> Result<Self> {
        let files = disk.list().map_err(JournalError::io("list", "the folder"))?;
        let spares =
            |kind: Kind, is_clean| kind.among(&files).map(move |(number, bytes)| Spare::new(number, bytes, is_clean));
        let evidence = Kind::Evidence.among(&files).chain(Kind::EncryptedEvidence.among(&files));
        Ok(Self {
            segments: Kind::Segment.among(&files).collect(),
            spares: spares(Kind::Spare, false).chain(spares(Kind::CleanSpare, true)).collect(),
            checkpoint_bytes: files.get(CHECKPOINT).copied(),
            newest: Kind::Newest.among(&files).map(|(number, _)| number).max(),
            evidence: evidence.map(|(number, _)| number).collect(),
        })
    }

    /// The highest segment number that was used, or 0.
    pub(crate) fn newest_segment(&self) -> u64 {
        self.segments.keys().next_back().copied().max(self.newest).unwrap_or(0)
    }
}

/// Whether a write may use up the reserve: the spares that are kept for cleaning, forget records and a checkpoint.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reserve {
    Keep,
    Use,
}

#[derive(Debug)]
pub(crate) struct Files {
    disk: Arc<dyn Disk>,
    listing: Listing,
    pub(crate) space: Space,
    is_encrypted: bool,
    pool: Pool,
}

impl Files {
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        listing: Listing,
        capacity_bytes: u64,
        is_encrypted: bool,
        pool: Pool,
    ) -> Result<Self> {
        let found = disk.space().map_err(JournalError::io("measure", "the file system"))?;
        let space = Space::new(capacity_bytes, disk.block_bytes(), found);
        let mut files = Self { disk, listing, space, is_encrypted, pool };
        files.space.measure(files.own_bytes(), found);
        Ok(files)
    }

    /// Updates how much of its capacity the journal can get from the file system. Keeps the old value on an error.
    pub(crate) fn measure(&mut self) {
        if let Ok(found) = self.disk.space() {
            self.space.measure(self.own_bytes(), found);
        }
    }

    pub(crate) fn segments(&self) -> &BTreeMap<u64, u64> {
        &self.listing.segments
    }

    pub(crate) fn used_bytes(&self) -> u64 {
        self.listing.segments.values().sum()
    }

    pub(crate) fn spare_bytes(&self) -> u64 {
        self.listing.spares.iter().map(|spare| spare.bytes).sum()
    }

    /// The size of the spares that may hold plain records.
    pub(crate) fn plain_spare_bytes(&self) -> u64 {
        self.listing.spares.iter().filter(|spare| !spare.is_clean).map(|spare| spare.bytes).sum()
    }

    pub(crate) fn own_bytes(&self) -> u64 {
        self.used_bytes() + self.spare_bytes()
    }

    /// Syncs what a killed process may have left unsynced: the newest segment and the folder.
    pub(crate) fn sync_recovered(&self) -> Result<()> {
        if let Some(segment) = self.listing.segments.keys().next_back() {
            let file = Kind::Segment.file(*segment);
            self.disk.sync(&file).map_err(JournalError::io("sync", &file))?;
        }
        self.disk.sync_folder().map_err(JournalError::io("sync", "the folder"))
    }

    /// Keeps the next checkpoint from overwriting a damaged one.
    pub(crate) fn keep_damaged_checkpoint(&mut self) -> Result<()> {
        self.listing.checkpoint_bytes.take().map_or(Ok(()), |_| self.rename(CHECKPOINT, DAMAGED_CHECKPOINT))
    }

    /// Replaces the checkpoint. On a full file system, spares give up at most `spare_bytes_max` for it.
    pub(crate) fn write_checkpoint(&mut self, checkpoint: &[u8], spare_bytes_max: u64) -> Result<()> {
        let bytes = (checkpoint.len() as u64).next_multiple_of(self.space.block_bytes);
        let mut written = self.disk.replace(CHECKPOINT, checkpoint);
        if written.as_ref().is_err_and(is_full) && bytes <= spare_bytes_max.min(self.spare_bytes()) {
            self.shrink_spares_to(self.spare_bytes() - bytes)?;
            written = self.disk.replace(CHECKPOINT, checkpoint);
        }
        written.map_err(|error| self.allocation_error(CHECKPOINT, bytes, error))
    }

    /// Turns a spare into `segment`, with room for at least `bytes`. Returns the spare.
    pub(crate) fn start_segment(&mut self, segment: u64, bytes: u64, reserve: Reserve) -> Result<Spare> {
        if self.listing.newest.is_none() {
            self.resize(&Kind::Newest.file(segment - 1), 0)?;
            self.listing.newest = Some(segment - 1);
        }
        let mut spare = self.prepare_spare(bytes, reserve)?;
        while self.is_encrypted && !spare.is_clean {
            spare = self.wipe(spare)?;
        }
        self.rename(&spare.file(), &Kind::Segment.file(segment))?;
        self.listing.spares.remove(&spare);
        self.listing.segments.insert(segment, spare.bytes);
        if let Some(previous) = self.listing.newest.replace(segment) {
            self.rename(&Kind::Newest.file(previous), &Kind::Newest.file(segment))?;
        }
        self.shed_spares().map(|()| spare)
    }

    /// Returns a spare of at least `bytes`. First allocates enough spares that the reserve remains without it. If the
    /// file system is too full for that, only a write that may use the reserve gets one.
    fn prepare_spare(&mut self, bytes: u64, reserve: Reserve) -> Result<Spare> {
        let wanted = self.space.reserve_bytes() + self.space.segment_bytes;
        let has_full_reserve = had_space(self.grow_spares_to(wanted))?;
        let best = match self.listing.spares.last() {
            Some(spare) if has_full_reserve || reserve == Reserve::Use => *spare,
            _ => return Err(JournalError::NoSpace { wanted_bytes: bytes, free_bytes: 0 }),
        };
        if best.bytes >= bytes {
            return Ok(best);
        }
        // The record is larger than a segment, and gets a file of its own size. Surplus spares pay for it.
        self.shrink_spares_to(self.spare_bytes().saturating_sub(bytes - best.bytes).max(wanted + best.bytes))?;
        match self.resize_spare(best, bytes) {
            // On a full file system, rewriting can leave the reserve in spares that are each too short.
            Err(JournalError::NoSpace { .. })
                if self.is_encrypted
                    && reserve == Reserve::Use
                    && self.spare_bytes() >= bytes + self.space.segment_bytes / 2 =>
            {
                self.shrink_spares_to(self.spare_bytes() - (bytes - best.bytes))?;
                self.resize_spare(best, bytes)
            }
            resized => resized,
        }
    }

    /// Wipes a part of a spare. Returns `false` if all are clean.
    pub(crate) fn wipe_step(&mut self) -> Result<bool> {
        let next = self.listing.spares.iter().rfind(|spare| !spare.is_clean).copied();
        next.map_or(Ok(false), |spare| self.wipe(spare).map(|_| true))
    }

    /// Wipes one more step of `spare`, from its end. Only the last step changes its name, so a restart repeats all.
    fn wipe(&mut self, spare: Spare) -> Result<Spare> {
        let file = spare.file();
        let block_bytes = self.space.block_bytes;
        if !spare.bytes.is_multiple_of(block_bytes) {
            return self.resize_spare(spare, spare.bytes - spare.bytes % block_bytes);
        }
        let end = spare.unwiped_bytes.next_multiple_of(block_bytes);
        let start = end.saturating_sub(self.space.step_bytes());
        let mut zeros = self.pool.take(size(end - start));
        let zeros = &mut zeros[..size(end - start)];
        zeros.fill(0);
        if !read_range(&*self.disk, &self.pool, &file, start..end).is_ok_and(|found| found[..] == *zeros) {
            self.disk.write(&file, start, &[&zeros[..]]).map_err(JournalError::failed("write", &file))?;
        }
        // A killed process may have left unsynced zeros.
        self.disk.sync(&file).map_err(JournalError::failed("sync", &file))?;
        let mut wiped = Spare { unwiped_bytes: start, ..spare };
        if start == 0 {
            wiped = Spare { is_clean: true, number: self.next_number(), ..wiped };
            self.rename(&file, &wiped.file())?;
        }
        self.listing.spares.remove(&spare);
        self.listing.spares.insert(wiped);
        Ok(wiped)
    }

    /// The size of the largest spare.
    pub(crate) fn best_spare_bytes(&self) -> u64 {
        self.listing.spares.last().map_or(0, |spare| spare.bytes)
    }

    /// Writes and syncs `blocks` at the start of the largest spare. They must hold no plain record.
    pub(crate) fn overwrite_best_spare(&mut self, blocks: &[u8]) -> Result<()> {
        let file = self.listing.spares.last().expect("the blocks fit in a spare").file();
        let synced = self.disk.write(&file, 0, &[blocks]).and_then(|()| self.disk.sync(&file));
        synced.map_err(|error| self.allocation_error(&file, blocks.len() as u64, error))
    }

    /// Returns the unused end of a segment to the file system.
    pub(crate) fn trim(&mut self, segment: u64, bytes: u64) -> Result<()> {
        if self.listing.segments.get(&segment).is_some_and(|length| *length > bytes) {
            self.resize(&Kind::Segment.file(segment), bytes)?;
            self.listing.segments.insert(segment, bytes);
        }
        Ok(())
    }

    /// Retires a segment that has no live page and that replay does not read.
    pub(crate) fn recycle(&mut self, segment: u64, is_damaged: bool, is_encrypted: bool) -> Result<()> {
        let file = Kind::Segment.file(segment);
        // A damaged segment is kept as evidence only if the reserve can be filled without it.
        let is_evidence = is_damaged && self.restock()?;
        let Some(bytes) = self.listing.segments.remove(&segment) else { return Ok(()) };
        let spare = Spare { written_bytes: bytes, ..Spare::new(self.next_number(), bytes, is_encrypted) };
        let target = if is_evidence { Kind::Evidence.file(segment) } else { spare.file() };
        match self.disk.rename(&file, &target) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                warn!(file, "journal segment is missing");
                return Ok(());
            }
            renamed => renamed.map_err(JournalError::failed("rename", &file))?,
        }
        if is_evidence {
            return self.add_evidence(segment);
        }
        if is_damaged {
            warn!(file, "reusing a damaged journal segment because the file system is full");
        }
        self.listing.spares.insert(spare);
        had_space(self.resize_spare(spare, self.space.segment_bytes).map(drop))?;
        self.shed_spares()
    }

    fn add_evidence(&mut self, segment: u64) -> Result<()> {
        warn!(file = Kind::Evidence.file(segment), "keeping a damaged journal segment as evidence");
        if self.listing.evidence.len() >= EVIDENCE_FILES_MAX
            && let Some(oldest) = self.listing.evidence.pop_first()
        {
            let file = Kind::Evidence.file(oldest);
            warn!(file, "removing the oldest damaged journal segment");
            self.remove(&file)?;
            if self.is_encrypted {
                self.remove(&Kind::EncryptedEvidence.file(oldest))?;
                self.sync_removals()?;
            }
        }
        self.listing.evidence.insert(segment);
        Ok(())
    }

    /// Refills the reserve of a journal that is in use. Returns whether the file system had the space.
    pub(crate) fn restock(&mut self) -> Result<bool> {
        Ok(self.listing.segments.is_empty() || had_space(self.grow_spares_to(self.space.reserve_bytes()))?)
    }

    /// Allocates spares until they hold `bytes`. Short spares are completed first.
    fn grow_spares_to(&mut self, bytes: u64) -> Result<()> {
        let full = self.space.segment_bytes;
        // Spares that were allocated under a larger capacity are too long: as a segment, one could take the whole
        // reserve.
        while let Some(spare) = self.listing.spares.last().copied().filter(|spare| spare.bytes > full) {
            self.resize_spare(spare, full)?;
        }
        while self.spare_bytes() < bytes {
            let short = self.listing.spares.iter().rfind(|spare| spare.bytes < full).copied();
            self.resize_spare(short.unwrap_or_else(|| Spare::new(self.next_number(), 0, self.is_encrypted)), full)?;
        }
        Ok(())
    }

    /// Removes whole spares, worst first, as long as the rest still reach the limit on spare bytes.
    fn shed_spares(&mut self) -> Result<()> {
        let limit = self.space.spare_bytes_max(self.used_bytes());
        while let Some(worst) = self.listing.spares.first().copied()
            && self.spare_bytes() - worst.bytes >= limit
        {
            self.remove_spare(worst)?;
        }
        Ok(())
    }

    fn shrink_spares_to(&mut self, bytes: u64) -> Result<()> {
        while let Some(worst) = self.listing.spares.first().copied()
            && self.spare_bytes() > bytes
        {
            match worst.bytes.saturating_sub(self.spare_bytes() - bytes) {
                0 => self.remove_spare(worst)?,
                left => _ = self.resize_spare(worst, left)?,
            }
        }
        Ok(())
    }

    fn next_number(&self) -> u64 {
        self.listing.spares.iter().map(|spare| spare.number + 1).max().unwrap_or(0)
    }

    fn resize_spare(&mut self, spare: Spare, bytes: u64) -> Result<Spare> {
        self.resize(&spare.file(), bytes)?;
        let written_bytes = spare.written_bytes.min(bytes);
        let unwiped_bytes = spare.unwiped_bytes.min(bytes);
        let resized = Spare { bytes, written_bytes, unwiped_bytes, ..spare };
        self.listing.spares.remove(&spare);
        self.listing.spares.insert(resized);
        Ok(resized)
    }

    fn remove_spare(&mut self, spare: Spare) -> Result<()> {
        self.listing.spares.remove(&spare);
        self.remove(&spare.file())?;
        if self.is_encrypted && !spare.is_clean { self.sync_removals() } else { Ok(()) }
    }

    /// Keeps a power cut from bringing back plain bytes that no longer count.
    fn sync_removals(&self) -> Result<()> {
        self.disk.sync_folder().map_err(JournalError::failed("sync", "the folder"))
    }

    fn resize(&mut self, file: &str, bytes: u64) -> Result<()> {
        self.disk.resize(file, bytes).map_err(|error| self.allocation_error(file, bytes, error))
    }

    fn rename(&self, from: &str, to: &str) -> Result<()> {
        self.disk.rename(from, to).map_err(JournalError::failed("rename", from))
    }

    fn remove(&self, file: &str) -> Result<()> {
        match self.disk.remove(file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.map_err(JournalError::failed("remove", file)),
        }
    }

    fn allocation_error(&mut self, file: &str, wanted_bytes: u64, error: io::Error) -> JournalError {
        if !is_full(&error) {
            return JournalError::failed("write", file)(error);
        }
        self.space.limit_to(self.own_bytes());
        JournalError::NoSpace { wanted_bytes, free_bytes: 0 }
    }
}
