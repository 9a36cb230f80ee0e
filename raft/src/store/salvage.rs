//! Reads the intact part of a meta node's damaged Raft folder into memory, so that the offline tools can inspect it.
//! `Offline::open` falls back to this when the folder fails the checks of a normal start.
//!
//! There are three sources: the database sled, with entries in its tree `log` and votes and positions in `meta`; the
//! Raft journal, with the latest writes; and the snapshots. The file CHECKPOINT and the journal together give an
//! [`Outline`], which says which votes and entries the database should have. Comparing the two shows what is lost.
//!
//! Invariants:
//! - *A prefix of each log*: a group keeps its newest valid snapshot and the entries that follow it without a gap.
//! - *The damage stays visible*: the journal and CHECKPOINT do not change, so the node still refuses to start.

use std::collections::BTreeMap;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use sled::IVec;

use super::checkpoint::{Loss, Outline};
use super::database::Tree;
use super::encryption::{DataKeys, altered_entries};
use super::journal::{Contents, Kind};
use super::keys::{self, MetaKind, PositionRecord, VoteRecord};
use super::snapshot::Snapshots;
use super::{cut, open_database, replay_write, snapshot_dirs, unfinished};
use crate::config::HostConfig;
use crate::ids::GroupId;
use crate::types::Vote;

/// The usable contents of a damaged folder.
pub(super) struct Salvaged {
    pub(super) log: Tree,
    pub(super) meta: Tree,
    /// One sentence for each known loss.
    pub(super) losses: Vec<String>,
}

/// Copies the database, replays the journal into the copy, and truncates each group's log at its first bad entry.
pub(super) fn read(config: &HostConfig, data_keys: Option<&Arc<DataKeys>>) -> io::Result<Salvaged> {
    let [log, meta] = copy_database(config)?;
    let journal = Contents::read(&config.dir)?;
    let (expected, is_journal_complete) = journal.salvage(|kind, key, value| merge(&log, &meta, kind, key, value))?;
    // The highest index of each group that any source shows to have existed. `None` means that none shows an entry.
    let mut last_written = expected.ends();
    let mut losses = Vec::new();

    for (group, dir) in snapshot_dirs(&config.dir)? {
        let snapshots = Snapshots::open(dir, group, data_keys.cloned())?;
        // Even a damaged snapshot shows, by its file name, how far the log went.
        let last = last_written.entry(group).or_default();
        *last = snapshots.newest_index()?.max(*last);
        // The purge record names the entry after which the log starts. Set it to the end of the newest valid snapshot.
        // If the node had purged further, the scan below finds the gap.
        let purge_key = keys::meta_key(group, MetaKind::Purged);
        match snapshots.current()?.and_then(|file| file.meta().last_log_id) {
            Some(snapshot_end) => meta.insert(purge_key, keys::encode_meta(&PositionRecord::from(&snapshot_end))?)?,
            None if meta.get(purge_key)?.is_some() => {
                losses.push(format!("group {group} loses its whole state, because it has no valid snapshot"));
            }
            // A log that was never purged needs no snapshot.
            None => {}
        }
    }

    for (group, first_bad) in first_bad_entries(&log, &meta, &expected, data_keys)? {
        // The entries after a bad one are lost too, even if they are readable.
        let discarded = keys::log_key(group, first_bad, 0)..=keys::log_key(group, u64::MAX, u8::MAX);
        let last_key = log.keys(discarded).next_back().transpose()?;
        let last = last_written.entry(group).or_default();
        if let Some(key) = last_key {
            *last = Some(keys::index_of(&key)?).max(*last);
        }
        cut(&log, group, first_bad)?;
    }

    let (kept, _) = Outline::scan(&log, &meta)?;
    let last_kept = kept.ends();
    for (group, last) in last_written {
        // A group that keeps nothing loses its log from index 0.
        let first_lost = last_kept.get(&group).copied().flatten().map_or(0, |index| index + 1);
        if let Some(last) = last
            && first_lost <= last
        {
            losses.push(format!("group {group} loses entries {first_lost} to {last}"));
        }
    }
    if !is_journal_complete {
        losses.push("any group may lose entries after its last one, because the journal is incomplete".to_owned());
    } else if losses.is_empty() {
        losses.push("no entry is known to be lost".to_owned());
    }
    Ok(Salvaged { log, meta, losses })
}

/// The index of each group's first entry that is malformed, is missing or does not decrypt. Omits intact groups.
fn first_bad_entries(
    log: &Tree,
    meta: &Tree,
    expected: &Outline,
    data_keys: Option<&Arc<DataKeys>>,
) -> io::Result<BTreeMap<GroupId, u64>> {
    let (stored, flaws) = Outline::scan(log, meta)?;
    let mut first_bad: BTreeMap<GroupId, u64> = flaws.iter().map(|flaw| (flaw.group, flaw.index)).collect();
    let mut record = |group: GroupId, index: u64| {
        let lowest = first_bad.entry(group).or_insert(index);
        *lowest = index.min(*lowest);
    };
    for loss in expected.losses(&stored) {
        if let Loss::Entries { group, first, .. } = loss {
            record(group, first);
        }
    }
    if let Some(data_keys) = data_keys {
        for flaw in altered_entries(log, meta, data_keys)? {
            record(flaw.group, flaw.index);
        }
    }
    Ok(first_bad)
}

/// Copies the readable keys of the trees `log` and `meta`.
fn copy_database(config: &HostConfig) -> io::Result<[Tree; 2]> {
    let path = config.dir.join("log");
    // sled would replace a missing file by an empty database.
    let exists = path.join("db").metadata().is_ok_and(|found| found.len() > 0);
    let db = if exists {
        match open_database(&path, config.log_cache_bytes) {
            // The error reports damage, so continue with only the journal and the snapshots.
            Err(error) if unfinished::finding(&error).is_some() => None,
            opened => Some(opened?),
        }
    } else {
        None
    };
    Ok(["log", "meta"].map(|name| {
        let mut readable: BTreeMap<IVec, IVec> = BTreeMap::new();
        // A scan ends at a damaged page of sled, with an error or a panic. A second scan, from the other end, then
        // reads the keys after that page.
        for backwards in [false, true] {
            let is_complete = catch_unwind(AssertUnwindSafe(|| {
                let Some(Ok(tree)) = db.as_ref().map(|db| db.open_tree(name)) else { return false };
                let mut items = tree.iter();
                let items = std::iter::from_fn(|| if backwards { items.next_back() } else { items.next() });
                for item in items {
                    let Ok((key, value)) = item else { return false };
                    readable.insert(key, value);
                }
                true
            }));
            if is_complete.unwrap_or(false) {
                break;
            }
        }
        Tree::Salvaged(readable.into())
    }))
}

/// Applies one write of the journal to the copy. If the end of the journal is lost, the copy may already hold later
/// writes, so this keeps a vote of a later term and does not mix the entries of two leaders.
fn merge(log: &Tree, meta: &Tree, kind: Kind, key: &[u8], value: &[u8]) -> io::Result<()> {
    let group = keys::group_of(key)?;
    match kind {
        Kind::Log if log.get(key)?.is_some_and(|stored| stored != value) => {
            // The copy has another entry at this index, so its entries from here on are another leader's.
            cut(log, group, keys::index_of(key)?)?;
        }
        Kind::Meta if key == keys::meta_key(group, MetaKind::Vote) => {
            let term = |value: &[u8]| keys::decode_meta::<VoteRecord>(value).map(|it| Vote::from(it).leader_id.term);
            let stored_term = meta.get(key)?.map(|stored| term(&stored)).transpose()?;
            if stored_term > Some(term(value)?) {
                return Ok(());
            }
        }
        Kind::Log | Kind::Meta | Kind::Cut => {}
    }
    replay_write(log, meta, kind, key, value)
}
