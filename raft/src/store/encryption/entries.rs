//! Reads the entries of all groups in steps of bounded size, and writes them back encrypted. `convert.rs` and
//! `retire.rs` rewrite the log in this way, and the store checks at startup that every entry decrypts.
//!
//! The tree `log` stores each entry in parts, under keys of group, index and part number. The tree `meta` says up to
//! which index a group has *purged* its log. Purged entries may still await their removal, and are skipped.

use std::io;

use quarry_encryption::DataKey;

use super::data_keys::DataKeys;
use crate::ids::GroupId;
use crate::store::checkpoint::Flaw;
use crate::store::database::{Batch, Tree};
use crate::store::journal::{Body, Kind};
use crate::store::keys::{self, EntryReader, MetaKind, PositionRecord};
use crate::types::{Entry, LogId};

/// A journal write that changes nothing, because it truncates a log at the highest possible index. Callers use it to
/// advance the Raft journal.
pub(super) fn empty_write() -> Body {
    Body::of(Kind::Cut, &keys::log_key(GroupId(0), u64::MAX, 0), &[])
}

/// The first key of the tree `log`.
pub(super) const LOG_START: [u8; 13] = [0; 13];
/// About how many bytes of the log one step of a rewrite reads.
const STEP_BYTES: usize = 256 << 10;

/// Some of the entries in the database.
pub(super) struct Step {
    pub(super) entries: Vec<(GroupId, EntryReader)>,
    /// Where the next step begins; `None` at the end of the log.
    pub(super) next: Option<[u8; 13]>,
}

/// Reads the complete entries that are not purged, from the key `from` on.
pub(super) fn read_step(log: &Tree, meta: &Tree, from: [u8; 13]) -> io::Result<Step> {
    let mut entries = Vec::new();
    let mut bytes = 0;
    // The entry whose parts are being collected.
    let mut reading: Option<(GroupId, EntryReader)> = None;
    // Caches the current group's last purged index, which is `None` if the group has purged nothing.
    let mut purged: Option<(GroupId, Option<u64>)> = None;
    for item in log.range(from..=[u8::MAX; 13]) {
        let (key, value) = item?;
        let (group, index) = keys::group_and_index(&key)?;
        if keys::entry_head(&key, &value).is_some() {
            if bytes >= STEP_BYTES {
                return Ok(Step { entries, next: Some(keys::log_key(group, index, 0)) });
            }
            let last_purged = match purged {
                Some((cached_group, last_purged)) if cached_group == group => last_purged,
                _ => purged_index(meta, group)?,
            };
            purged = Some((group, last_purged));
            reading = if Some(index) > last_purged { Some((group, EntryReader::start(index, &value)?)) } else { None };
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
pub(crate) fn altered_entries(log: &Tree, meta: &Tree, data_keys: &DataKeys) -> io::Result<Vec<Flaw>> {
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
pub(super) fn insert_encrypted(batch: &mut Batch, group: GroupId, entry: &Entry, key: &DataKey) -> io::Result<()> {
    for (part, value) in (0_u8..).zip(keys::encrypt_entry(group, entry, key)?) {
        batch.insert(&keys::log_key(group, entry.log_id.index(), part), value);
    }
    Ok(())
}
