//! Encryption of a node's folder: the payloads of log entries (`keys.rs`) and snapshot files (`snapshot.rs`). Votes,
//! log positions and the checkpoint hold no user's data, and stay plain.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `convert` | replaces a plain log database at startup |
//! | `retire` | rewrites what is plain or under older keys, online |
//! | `usage` | counts the bytes under each key |
//!
//! Invariant *FORMAT lists the needed keys*: a data key enters the FORMAT file before its first use, and leaves it
//! before it is destroyed. A key store that lacks a listed key is thus refused before anything changes, and a record
//! that names a key outside the store is damage.

pub(super) mod convert;
mod retire;
#[cfg(test)]
mod tests;
mod usage;

use std::io;
use std::sync::Arc;

use parking_lot::{Mutex, RwLock};
use quarry_encryption::{DataKey, DataKeyId, KeyError, KeyStore};

use super::checkpoint::Flaw;
use super::database::{Batch, Tree};
use super::journal::{Body, Kind};
use super::keys::{self, EntryReader, MetaKind, PositionRecord};
use crate::ids::GroupId;
use crate::types::{Entry, LogId};
pub use usage::{folder_usage, needed_keys};

/// The part of the FORMAT file that only an encrypted folder has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KeyList {
    /// The data keys that the folder may need, oldest first. Never empty.
    pub(crate) ids: Vec<DataKeyId>,
    /// Whether the files of the log may still hold plain entries.
    pub(crate) has_plain_log: bool,
}

impl KeyList {
    /// The list of a folder that begins to use `store`.
    pub(crate) fn new(store: &KeyStore, has_plain_log: bool) -> Self {
        Self { ids: vec![store.current().id()], has_plain_log }
    }

    /// The last line of the FORMAT file: `keys ID.. [plain-log] crc CRC-32C`.
    pub(super) fn line(&self) -> String {
        let ids: Vec<String> = self.ids.iter().map(DataKeyId::to_string).collect();
        let line = format!("keys {}{}", ids.join(" "), if self.has_plain_log { " plain-log" } else { "" });
        format!("{line} crc {:08x}", crc32c::crc32c(line.as_bytes()))
    }

    /// Reverses [`Self::line`]; `None` for a damaged line.
    pub(super) fn parse(line: &str) -> Option<Self> {
        let words = line.strip_prefix("keys ")?.split(' ');
        let ids = words.map_while(|word| DataKeyId::new(u32::from_str_radix(word, 16).ok()?)).collect();
        let list = Self { ids, has_plain_log: line.contains("plain-log") };
        (!list.ids.is_empty() && list.line() == line).then_some(list)
    }
}

/// The data keys of an open folder.
#[derive(Debug)]
pub(crate) struct DataKeys {
    store: Arc<KeyStore>,
    /// The newest listed key. It follows the store's current key once the FORMAT file names that.
    current: RwLock<Arc<DataKey>>,
    /// As in the FORMAT file. Held throughout a rewrite.
    listed: Mutex<Vec<DataKeyId>>,
}

impl DataKeys {
    /// Checks that `store` has every key of the list.
    pub(crate) fn new(store: &Arc<KeyStore>, list: &KeyList) -> Result<Arc<Self>, KeyError> {
        let mut keys = list.ids.iter().map(|id| store.get(*id)).collect::<Result<Vec<_>, _>>()?;
        let current = RwLock::new(keys.pop().expect("a list has a key"));
        Ok(Arc::new(Self { store: Arc::clone(store), current, listed: Mutex::new(list.ids.clone()) }))
    }

    /// The key for new records. Hold it until the record has reached the committer, or its final file name.
    pub(crate) fn current(&self) -> Arc<DataKey> {
        Arc::clone(&self.current.read())
    }

    /// The key of an existing record.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidData`]: the record is damaged, or outdated.
    pub(crate) fn get(&self, id: DataKeyId) -> io::Result<Arc<DataKey>> {
        let unknown = |_| io::Error::new(io::ErrorKind::InvalidData, format!("data key {id} is not this folder's"));
        self.store.get(id).map_err(unknown)
    }
}

/// A journal write that changes nothing.
fn empty_write() -> Body {
    Body::of(Kind::Cut, &keys::log_key(GroupId(0), u64::MAX, 0), &[])
}

/// The first key of the tree `log`.
const LOG_START: [u8; 13] = [0; 13];
/// About how many bytes of the log one step of a rewrite reads.
const STEP_BYTES: usize = 256 << 10;

/// Some of the entries in the database.
struct Step {
    entries: Vec<(GroupId, EntryReader)>,
    /// Where the next step begins; `None` at the end of the log.
    next: Option<[u8; 13]>,
}

/// Reads the complete entries that are not purged, from the key `from` on.
fn read_step(log: &Tree, meta: &Tree, from: [u8; 13]) -> io::Result<Step> {
    let mut entries = Vec::new();
    let mut bytes = 0;
    let mut reading: Option<(GroupId, EntryReader)> = None;
    let mut purged: Option<(GroupId, Option<u64>)> = None;
    for item in log.range(from..=[u8::MAX; 13]) {
        let (key, value) = item?;
        let (group, index) = keys::group_and_index(&key)?;
        if keys::entry_head(&key, &value).is_some() {
            if bytes >= STEP_BYTES {
                return Ok(Step { entries, next: Some(keys::log_key(group, index, 0)) });
            }
            let upto = match purged {
                Some((known, upto)) if known == group => upto,
                _ => purged_index(meta, group)?,
            };
            purged = Some((group, upto));
            reading = if Some(index) > upto { Some((group, EntryReader::start(index, &value)?)) } else { None };
        } else if let Some((_, reader)) = reading.as_mut().filter(|(of, it)| (*of, it.index()) == (group, index)) {
            reader.push(index, &value)?;
        }
        bytes += value.len();
        entries.extend(reading.take_if(|(_, reader)| reader.is_complete()));
    }
    Ok(Step { entries, next: None })
}

fn purged_index(meta: &Tree, group: GroupId) -> io::Result<Option<u64>> {
    let Some(value) = meta.get(keys::meta_key(group, MetaKind::Purged))? else { return Ok(None) };
    Ok(Some(LogId::from(keys::decode_meta::<PositionRecord>(&value)?).index()))
}

/// The first entry of each group that does not decrypt.
pub(super) fn altered_entries(log: &Tree, meta: &Tree, data_keys: &DataKeys) -> io::Result<Vec<Flaw>> {
    let mut flaws = Vec::<Flaw>::new();
    let mut next = Some(LOG_START);
    while let Some(from) = next {
        let step = read_step(log, meta, from)?;
        for (group, reader) in step.entries {
            let index = reader.index();
            if flaws.last().is_none_or(|flaw| flaw.group != group) && reader.finish(group, Some(data_keys)).is_err() {
                flaws.push(Flaw { group, index, is_torn: false });
            }
        }
        next = step.next;
    }
    Ok(flaws)
}

/// Adds the parts of `entry` under `key` to `batch`.
fn insert_encrypted(batch: &mut Batch, group: GroupId, entry: &Entry, key: &DataKey) -> io::Result<()> {
    for (part, value) in (0_u8..).zip(keys::encrypt_entry(group, entry, key)?) {
        batch.insert(&keys::log_key(group, entry.log_id.index(), part), value);
    }
    Ok(())
}

/// Marks a point between two durable changes. Tests copy the folder here, as a crash would leave it.
fn step_done() {
    #[cfg(test)]
    tests::step_done();
}
