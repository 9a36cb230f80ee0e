//! One group's log and vote, implementing openraft's storage traits. This module orders the writes; the committer makes
//! them durable.
//!
//! Each write goes to the database sled, which serves reads, and as a `Body` to the committer, which syncs it to the
//! Raft journal. To *purge* is to drop the oldest entries, which a snapshot has replaced.
//!
//! Invariants:
//! - *One order*: votes and entries reach the database, then the committer, in openraft's order. The database recovers
//!   a prefix of that order.
//! - *Readable at once*: an entry is readable when `append` returns. The log's tail is cached, so that replication and
//!   the apply loop do not read the database.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{EntryPayload, LogState, OptionalSend, RaftLogReader};
use parking_lot::RwLock;

use super::committer::Job;
use super::database::Batch;
use super::encryption::DataKeys;
use super::journal::{Body, Kind};
use super::keys::{self, EntryReader, MetaKind, PositionRecord, VoteRecord};
use super::{Open, Store, cut};
use crate::ids::GroupId;
use crate::types::{Entry, LogId, Types, Vote};

/// Limits of the cached tail.
const TAIL_ENTRIES: usize = 1_024;
const TAIL_BYTES: usize = 1 << 20;
/// About how many bytes of entries one read for replication returns.
const READ_BYTES: usize = 1 << 20;

/// A group's log. Clones share it.
#[derive(Clone)]
pub(crate) struct GroupLog {
    group: GroupId,
    store: Arc<Store>,
    state: Arc<RwLock<State>>,
}

struct State {
    vote: Option<Vote>,
    purged: Option<LogId>,
    /// The first index before any purge: 0, except in openraft's tests.
    first_index: u64,
    /// The last entry, or `purged` if there is none.
    last: Option<LogId>,
    /// The cached contiguous tail, up to and including `last`.
    tail: BTreeMap<u64, Entry>,
    tail_bytes: usize,
}

fn bytes_of(entry: &Entry) -> usize {
    size_of::<Entry>()
        + match &entry.payload {
            EntryPayload::Normal(command) => command.0.len(),
            EntryPayload::Blank | EntryPayload::Membership(_) => 0,
        }
}

impl GroupLog {
    pub(crate) fn open(store: &Arc<Store>, group: GroupId) -> io::Result<Self> {
        let data_keys = store.data_keys.as_deref();
        let state = store.with(|open| {
            let vote = read_meta::<VoteRecord>(open, group, MetaKind::Vote)?.map(Vote::from);
            let purged = read_meta::<PositionRecord>(open, group, MetaKind::Purged)?.map(LogId::from);
            let all = keys::log_key(group, 0, 0)..=keys::log_key(group, u64::MAX, u8::MAX);
            let first_index = match open.log.keys(all.clone()).next().transpose()? {
                Some(key) => keys::index_of(&key)?,
                None => 0,
            };
            remove_partial_entry(open, group)?;
            let last = match open.log.keys(all).next_back().transpose()? {
                Some(key) => Some(keys::index_of(&key)?),
                None => None,
            };
            let last = match last.filter(|last| purged.as_ref().is_none_or(|purged| *last > purged.index())) {
                Some(index) => Some(read_database(open, data_keys, group, index, index)?.remove(0).log_id),
                None => purged,
            };
            Ok(State { vote, purged, first_index, last, tail: BTreeMap::new(), tail_bytes: 0 })
        })?;
        if let Some(purged) = &state.purged {
            // Resume a purge that a crash may have interrupted.
            store.committer().submit(Job::Purge { group, upto: purged.index() });
        }
        Ok(Self { group, store: Arc::clone(store), state: Arc::new(RwLock::new(state)) })
    }

    /// The vote, the last entry purged and the last entry.
    pub(crate) fn summary(&self) -> (Option<Vote>, Option<LogId>, Option<LogId>) {
        let state = self.state.read();
        (state.vote, state.purged, state.last)
    }

    /// The last entry that is known to be committed.
    pub(crate) fn committed(&self) -> io::Result<Option<LogId>> {
        let committed = self.store.with(|open| read_meta::<PositionRecord>(open, self.group, MetaKind::Committed))?;
        // Entries are written and recovered before the commit index. Clamping is safe: a lower index is valid too.
        Ok(committed.map(LogId::from).min(self.state.read().last))
    }

    /// Writes a record to the database and returns the journal body for the committer.
    fn write_meta(&self, kind: MetaKind, record: &impl serde::Serialize) -> io::Result<Body> {
        let key = keys::meta_key(self.group, kind);
        let value = keys::encode_meta(record)?;
        let body = Body::of(Kind::Meta, &key, &value);
        self.store.with(|open| open.meta.insert(key, value))?;
        Ok(body)
    }

    /// Entries of `from..=to` that the log contains; stops early once `bytes_max` bytes were read.
    pub(crate) fn read(&self, from: u64, to: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        // Hold the lock throughout for a consistent view.
        let state = self.state.read();
        let first = state.purged.as_ref().map_or(state.first_index, |purged| purged.index() + 1);
        let from = from.max(first);
        let to = state.last.as_ref().map(LogId::index).map_or(0, |last| last.min(to));
        if from > to || state.last.is_none() {
            return Ok(Vec::new());
        }
        // The entries before `tail_from` come from the database, and the rest from the cached tail.
        let tail_from = state.tail.keys().next().copied().unwrap_or(u64::MAX);
        let mut entries = Vec::new();
        let mut next = from;
        let mut bytes = 0;
        while next < tail_from && next <= to && bytes < bytes_max {
            // Read in chunks to bound memory use.
            let upto = to.min(tail_from - 1).min(next.saturating_add(255));
            let data_keys = self.store.data_keys.as_deref();
            for entry in self.store.with(|open| read_database(open, data_keys, self.group, next, upto))? {
                if bytes < bytes_max {
                    bytes += bytes_of(&entry);
                    entries.push(entry);
                }
            }
            next = upto + 1;
        }
        if from.max(tail_from) <= to {
            for entry in state.tail.range(from.max(tail_from)..=to).map(|(_, entry)| entry) {
                if bytes >= bytes_max {
                    break;
                }
                bytes += bytes_of(entry);
                entries.push(entry.clone());
            }
        }
        if let Some((_, absent_index)) =
            entries.iter().zip(from..).find(|(entry, index)| entry.log_id.index() != *index)
        {
            return Err(missing(self.group, absent_index));
        }
        if bytes < bytes_max && entries.last().map(|entry| entry.log_id.index()) != Some(to) {
            return Err(missing(self.group, to));
        }
        Ok(entries)
    }
}

fn missing(group: GroupId, index: u64) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("entry {index} of group {group} is missing from the log"))
}

/// Removes a last entry that a crash left partially written. It was never acknowledged, or the journal would have
/// restored its other parts.
fn remove_partial_entry(open: &Open, group: GroupId) -> io::Result<()> {
    let all = keys::log_key(group, 0, 0)..=keys::log_key(group, u64::MAX, u8::MAX);
    let Some(last) = open.log.keys(all).next_back().transpose()? else { return Ok(()) };
    let index = keys::index_of(&last)?;
    let mut parts = open.log.range(keys::log_key(group, index, 0)..=keys::log_key(group, index, u8::MAX));
    let Some((_, first)) = parts.next().transpose()? else { return Ok(()) };
    let mut reader = EntryReader::start(index, &first)?;
    for part in parts {
        reader.push(index, &part?.1)?;
    }
    if reader.is_complete() { Ok(()) } else { cut(&open.log, group, index) }
}

fn read_meta<T: serde::de::DeserializeOwned>(open: &Open, group: GroupId, kind: MetaKind) -> io::Result<Option<T>> {
    open.meta.get(keys::meta_key(group, kind))?.map(|value| keys::decode_meta(&value)).transpose()
}

fn read_database(
    open: &Open,
    data_keys: Option<&DataKeys>,
    group: GroupId,
    from: u64,
    to: u64,
) -> io::Result<Vec<Entry>> {
    let mut entries = Vec::new();
    let mut reader: Option<EntryReader> = None;
    for item in open.log.range(keys::log_key(group, from, 0)..=keys::log_key(group, to, u8::MAX)) {
        let (key, value) = item?;
        let index = keys::index_of(&key)?;
        let current = match reader.take() {
            None => EntryReader::start(index, &value)?,
            Some(mut current) => {
                current.push(index, &value)?;
                current
            }
        };
        if current.is_complete() {
            entries.push(current.finish(group, data_keys)?);
        } else {
            reader.replace(current);
        }
    }
    match reader {
        // `finish` fails for an entry that lacks parts.
        Some(incomplete) => incomplete.finish(group, data_keys).map(|_| entries),
        None => Ok(entries),
    }
}

impl RaftLogReader<Types> for GroupLog {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let from = match range.start_bound() {
            Bound::Included(from) => *from,
            Bound::Excluded(before) => before + 1,
            Bound::Unbounded => 0,
        };
        let to = match range.end_bound() {
            Bound::Included(to) => *to,
            Bound::Excluded(0) => return Ok(Vec::new()),
            Bound::Excluded(end) => end - 1,
            Bound::Unbounded => u64::MAX,
        };
        self.read(from, to, usize::MAX)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        if start >= end {
            return Ok(Vec::new());
        }
        self.read(start, end - 1, READ_BYTES)
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.state.read().vote)
    }
}

impl RaftLogStorage<Types> for GroupLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, io::Error> {
        let state = self.state.read();
        Ok(LogState { last_purged_log_id: state.purged, last_log_id: state.last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let body = self.write_meta(MetaKind::Vote, &VoteRecord::from(vote))?;
        self.state.write().vote = Some(*vote);
        self.store.committer().durable(body).await
    }

    /// Syncs lazily, within 100 ms. A stale commit index is safe: the leader sends the current one after a restart.
    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        if let Some(committed) = committed {
            let body = self.write_meta(MetaKind::Committed, &PositionRecord::from(&committed))?;
            self.store.committer().submit(Job::Lazy(body));
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        self.committed()
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let mut batch = Batch::default();
        let mut bodies = Vec::with_capacity(entries.len());
        // Hold the key until the committer has the entries: a key is retired only once nothing holds it.
        let data_key = self.store.data_keys.as_deref().map(DataKeys::current);
        for entry in &entries {
            let mut body = Body::default();
            let parts = match &data_key {
                Some(key) => keys::encrypt_entry(self.group, entry, key)?,
                None => keys::encode_entry(entry)?,
            };
            for (part, value) in (0_u8..).zip(parts) {
                let key = keys::log_key(self.group, entry.log_id.index(), part);
                body.add(Kind::Log, &key, &value);
                batch.insert(&key, value);
            }
            bodies.push(body);
        }
        {
            let mut state = self.state.write();
            self.store.with(|open| open.log.apply(batch))?;
            if state.last.is_none() {
                state.first_index = entries.first().map_or(0, |first| first.log_id.index());
            }
            for entry in entries {
                state.last = Some(entry.log_id);
                state.tail_bytes += bytes_of(&entry);
                state.tail.insert(entry.log_id.index(), entry);
            }
            while state.tail.len() > TAIL_ENTRIES || state.tail_bytes > TAIL_BYTES {
                let Some((_, oldest)) = state.tail.pop_first() else { break };
                state.tail_bytes -= bytes_of(&oldest);
            }
        }
        self.store.committer().submit(Job::Append(bodies, callback));
        Ok(())
    }

    /// Writes the journal first. Otherwise a replay could restore some of the removed entries and leave a gap.
    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        let from = last.as_ref().map_or(0, |last| last.index() + 1);
        self.store.committer().durable(Body::of(Kind::Cut, &keys::log_key(self.group, from, 0), &[])).await?;
        let mut state = self.state.write();
        self.store.with(|open| cut(&open.log, self.group, from))?;
        let cut = state.tail.split_off(&from);
        state.tail_bytes -= cut.values().map(bytes_of).sum::<usize>();
        state.last = last.max(state.purged);
        Ok(())
    }

    /// Hides the purged entries immediately; the committer removes them later. If the log becomes empty, the next entry
    /// may follow a gap, so the purge record must be durable before that entry reaches the database.
    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        let body = self.write_meta(MetaKind::Purged, &PositionRecord::from(&upto))?;
        let empties_log = self.state.read().last.as_ref().is_none_or(|last| last.index() <= upto.index());
        if empties_log {
            self.store.committer().durable(body).await?;
        } else {
            self.store.committer().submit(Job::Lazy(body));
        }
        let mut state = self.state.write();
        let keep = state.tail.split_off(&(upto.index() + 1));
        state.tail = keep;
        state.tail_bytes = state.tail.values().map(bytes_of).sum();
        if empties_log {
            state.last = Some(upto);
        }
        state.purged = Some(upto);
        self.store.committer().submit(Job::Purge { group: self.group, upto: upto.index() });
        Ok(())
    }
}
