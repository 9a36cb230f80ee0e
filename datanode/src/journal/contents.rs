//! The part of the journal that all threads share: the index, reads, reservations and status.
//!
//! The lock is never held during I/O. A read does not pin its segment: it verifies what it read, and tries again if
//! cleaning has moved the page in the meantime.

use super::{
    disk::{Disk, RangeBuffer, buffer::Pool, is_data_loss, latency::Latency, read_range_mut},
    error::{JournalError, Result},
    format::{
        batch::Batch,
        encrypted::Access,
        record::{Layout, Salt, Stored},
    },
    index::{Entry, Index},
    log::files::Kind,
    reservation::{Ledger, Reservation},
};
use bytes::Bytes;
use parking_lot::Mutex;
use quarry_encryption::{DataKey, KeyStore, Usage};
use quarry_wire::page::{Content, Page, PageName};
use std::{collections::BTreeSet, ops::Range, sync::Arc};
use tracing::error;

/// Whether the journal accepts writes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Health {
    /// It does.
    Writable,
    /// It does, but its disk is far slower than those of other nodes, or a sync is stuck.
    Slow,
    /// It does not, for the given reason.
    Failed(String),
}

/// The state of a journal. Counters start when it is opened.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Status {
    /// Whether the journal accepts writes.
    pub health: Health,
    /// Whether no process has ever written to the journal.
    pub is_blank: bool,
    /// The configured capacity.
    pub capacity_bytes: u64,
    /// The size of the records of all intact pages.
    pub live_bytes: u64,
    /// The bytes that can still be reserved.
    pub free_bytes: u64,
    /// The unused part of all reservations.
    pub reserved_bytes: u64,
    /// Intact pages.
    pub pages: u64,
    /// Damaged records and files found.
    pub damaged: u64,
    /// Bytes written to segments.
    pub written_bytes: u64,
    /// The part of them that cleaning wrote.
    pub cleaned_bytes: u64,
    /// Syncs of segments.
    pub syncs: u64,
}

/// The outcome of a scrub step.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Scrubbed {
    /// The cursor for the next step, or `None` if the pass is complete.
    pub next: Option<PageName>,
    /// Bytes read.
    pub bytes: u64,
    /// Pages read.
    pub pages: u64,
}

/// The pages and the free space of an open journal.
#[derive(Debug)]
pub struct Contents {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) pool: Pool,
    pub(crate) salt: Salt,
    pub(crate) capacity_bytes: u64,
    /// `None` without encryption.
    pub(crate) keys: Option<Arc<KeyStore>>,
    pub(crate) state: Mutex<State>,
}

#[derive(Debug, Default)]
pub(crate) struct State {
    pub(crate) index: Index,
    pub(crate) is_blank: bool,
    /// Pages whose damage is not on disk yet.
    pub(crate) unrecorded: BTreeSet<PageName>,
    pub(crate) failure: Option<String>,
    /// The read failures that were logged.
    pub(crate) read_failures: BTreeSet<String>,
    pub(crate) latency: Latency,
    pub(crate) reserved: Ledger,
    pub(crate) usable_bytes: u64,
    pub(crate) damaged: u64,
    pub(crate) written_bytes: u64,
    pub(crate) cleaned_bytes: u64,
    pub(crate) syncs: u64,
    /// The bytes under each data key, as the writer thread last published them. Only those of `write_key` may lag.
    pub(crate) usage: Usage,
    /// Keeps the key store from destroying the writer's key, also after the writer has stopped.
    pub(crate) write_key: Option<Arc<DataKey>>,
}

impl State {
    pub(crate) fn check_writable(&self) -> Result<()> {
        self.failure.clone().map_or(Ok(()), |failure| Err(JournalError::Failed(failure)))
    }

    /// Reserves `bytes`, taking as many as possible out of `source`.
    pub(crate) fn reserve(&mut self, bytes: u64, source: Option<&Reservation>) -> Result<Reservation> {
        self.check_writable()?;
        let covered = source.map_or(0, Reservation::remaining_bytes).min(bytes);
        let wanted_bytes = bytes - covered;
        let free_bytes = self.free_bytes();
        if wanted_bytes > free_bytes {
            return Err(JournalError::NoSpace { wanted_bytes, free_bytes });
        }
        if let Some(source) = source {
            source.release(covered);
        }
        Ok(self.reserved.reserve(bytes))
    }

    fn free_bytes(&self) -> u64 {
        let usable_bytes = if self.failure.is_some() { 0 } else { self.usable_bytes };
        usable_bytes.saturating_sub(self.index.live_bytes() + self.reserved.bytes())
    }
}

impl Contents {
    /// Reserves `payload_bytes`, plus [`RECORD_OVERHEAD_BYTES`](super::RECORD_OVERHEAD_BYTES) for each page, and what
    /// encryption adds.
    ///
    /// # Errors
    /// [`JournalError::NoSpace`] if that exceeds [`Status::free_bytes`], or [`JournalError::Failed`].
    pub fn reserve(&self, payload_bytes: u64, pages: u64) -> Result<Reservation> {
        self.state.lock().reserve(self.layout().records_bytes_max(payload_bytes, pages), None)
    }

    /// Describes a page that is synced and not known to be damaged.
    pub fn content(&self, name: &PageName) -> Option<Content> {
        self.entry(name).map(|entry| entry.page.content)
    }

    /// Up to `limit` intact pages whose names follow `after`, in name order.
    pub fn pages(&self, after: Option<&PageName>, limit: usize) -> Vec<Page> {
        self.state.lock().index.after(after).take(limit).map(|entry| entry.page).collect()
    }

    /// Up to `limit` pages that were found damaged. A page stays listed until it is forgotten or appended again.
    pub fn damaged(&self, limit: usize) -> Vec<PageName> {
        self.state.lock().index.damaged().take(limit).map(|entry| entry.page.name.clone()).collect()
    }

    /// Whether the disk has held up all writes for longer than the slowest sync takes.
    pub(crate) fn is_hung(&self) -> bool {
        let now = self.disk.now();
        self.state.lock().latency.is_hung(now)
    }

    /// The current state. Does not wait for the disk.
    pub fn status(&self) -> Status {
        let now = self.disk.now();
        let state = self.state.lock();
        Status {
            health: match &state.failure {
                Some(failure) => Health::Failed(failure.clone()),
                None if state.latency.is_slow(now) => Health::Slow,
                None => Health::Writable,
            },
            is_blank: state.is_blank,
            capacity_bytes: self.capacity_bytes,
            live_bytes: state.index.live_bytes(),
            free_bytes: state.free_bytes(),
            reserved_bytes: state.reserved.bytes(),
            pages: state.index.pages(),
            damaged: state.damaged,
            written_bytes: state.written_bytes,
            cleaned_bytes: state.cleaned_bytes,
            syncs: state.syncs,
        }
    }

    /// The bytes of the journal's files under each key. An older key that no writer holds and that is absent here can
    /// be destroyed. Does not wait for the disk.
    pub fn usage(&self) -> Usage {
        let state = self.state.lock();
        let mut usage = state.usage.clone();
        usage.stalled = state.check_writable().err().map(|error| error.to_string()).or(usage.stalled);
        usage
    }

    /// An empty batch in the format of new records, with room for `bytes` of them.
    pub(crate) fn batch(&self, bytes: u64) -> Batch {
        let key = self.keys.as_ref().map(|keys| keys.current());
        Batch::new(&self.pool, bytes, key)
    }

    /// The format of new records.
    pub(crate) fn layout(&self) -> Layout {
        Layout::of(self.keys.as_ref())
    }

    /// Reads and verifies a page. Returns `None` if it is unknown or damaged. Blocks on the disk.
    ///
    /// # Errors
    /// [`JournalError::Io`] if the page cannot be read. An unreadable page may be intact, so it is kept. A repeated
    /// device error or a missing file fails the journal instead, which makes the shards replace its copies.
    pub fn read(&self, name: &PageName) -> Result<Option<(Content, Bytes)>> {
        let mut last_tried = None;
        while let Some(entry) = self.entry(name) {
            // A failure counts the second time at one position: it may be transient, or the page may have moved.
            let is_repeat = last_tried.replace(entry.at) == Some(entry.at);
            let file = Kind::Segment.file(entry.at.segment);
            match read_range_mut(&*self.disk, &self.pool, &file, entry.at.offset..entry.payload_end()) {
                Ok(mut range) => match self.verify(&entry, range.bytes_mut()) {
                    Some(payload) => {
                        self.state.lock().latency.record_read(entry.bytes());
                        return Ok(Some((entry.page.content, range.freeze().slice(payload))));
                    }
                    None if is_repeat => self.mark_damaged(entry)?,
                    None => {}
                },
                // Try again after a first failure, or if cleaning or a forget has changed the entry meanwhile.
                Err(error) if is_data_loss(&error) && (!is_repeat || self.entry(name).as_ref() != Some(&entry)) => {}
                Err(error) => {
                    if is_data_loss(&error) {
                        self.record_read_failure(&format!("cannot read {file}: {error}"));
                    }
                    return Err(JournalError::io("read", &file)(error));
                }
            }
        }
        Ok(None)
    }

    /// Fails the journal. The status keeps the first reason, and the log gets each one once.
    fn record_read_failure(&self, reason: &str) {
        let mut state = self.state.lock();
        let is_new = state.read_failures.insert(reason.to_owned());
        state.failure.get_or_insert_with(|| reason.to_owned());
        drop(state);
        if is_new {
            error!(reason, "journal read failed");
        }
    }

    /// Verifies the pages after `after` until it has read `bytes`, and at least one page. Blocks on the disk.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn scrub(&self, after: Option<PageName>, bytes: u64) -> Result<Scrubbed> {
        let mut done = Scrubbed { next: after, bytes: 0, pages: 0 };
        while let Some(page) = self.pages(done.next.as_ref(), 1).pop() {
            if done.bytes >= bytes.max(1) {
                return Ok(done);
            }
            self.read(&page.name)?;
            done.bytes += self.layout().record_bytes(&page).next_multiple_of(self.disk.block_bytes());
            done.pages += 1;
            done.next = Some(page.name);
        }
        Ok(Scrubbed { next: None, ..done })
    }

    /// Reads a segment from the record of `first` through that of `last`. Lost data makes the result short.
    pub(crate) fn read_records(&self, first: &Entry, last: &Entry) -> Result<RangeBuffer> {
        let file = Kind::Segment.file(first.at.segment);
        match read_range_mut(&*self.disk, &self.pool, &file, first.at.offset..last.payload_end()) {
            Err(error) if is_data_loss(&error) => Ok(RangeBuffer::default()),
            read => read.map_err(JournalError::io("read", &file)),
        }
    }

    /// Returns the place of the payload if `bytes` starts with the intact record of `entry`. Decrypts it in place.
    pub(crate) fn verify(&self, entry: &Entry, bytes: &mut [u8]) -> Option<Range<usize>> {
        let stored = Stored::read(self.salt, entry.at, bytes, self.access()).ok()??;
        let is_expected = stored.header.record.page() == Some(&entry.page) && stored.key() == entry.key;
        if is_expected { stored.open_payload(bytes) } else { None }
    }

    fn access(&self) -> Access<'_> {
        Access::with(self.keys.as_deref())
    }

    pub(crate) fn entry(&self, name: &PageName) -> Option<Entry> {
        self.state.lock().index.get(name)
    }

    /// Lists a page that failed its check as damaged, unless it was relocated or forgotten meanwhile. If the node
    /// merely lacks the page's data key, this fails instead, because the page may be intact.
    fn mark_damaged(&self, entry: Entry) -> Result<()> {
        let name = entry.page.name.clone();
        let at = entry.at;
        let mut state = self.state.lock();
        if state.index.get(&name).is_some_and(|current| current.at == at) {
            if let Some(id) = entry.key.filter(|id| self.access().key(*id).is_err()) {
                return Err(JournalError::MissingKey(id));
            }
            state.damaged += 1;
            state.unrecorded.insert(name.clone());
            state.index.insert_damaged(entry);
            drop(state);
            error!(page = %name, file = Kind::Segment.file(at.segment), offset = at.offset, "journal page is damaged");
        }
        Ok(())
    }
}
