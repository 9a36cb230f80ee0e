//! Reads the intact part of a damaged folder into memory, for the offline tools.
//!
//! Invariants:
//! - *A prefix of each log*: a group keeps its newest valid snapshot and the entries that follow it without a gap.
//! - *The damage stays visible*: the journal and the checkpoint do not change, so the node still refuses to start.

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

pub(super) fn read(config: &HostConfig, data_keys: Option<&Arc<DataKeys>>) -> io::Result<Salvaged> {
    let [log, meta] = copy_database(config)?;
    let journal = Contents::read(&config.dir)?;
    let (expected, is_whole) = journal.salvage(|kind, key, value| merge(&log, &meta, kind, key, value))?;
    let mut known = expected.ends();
    let mut losses = Vec::new();
    for (group, dir) in snapshot_dirs(&config.dir)? {
        let snapshots = Snapshots::open(dir, group, data_keys.cloned())?;
        let known = known.entry(group).or_default();
        *known = snapshots.newest_index()?.max(*known);
        // The log starts after the newest valid snapshot, even if it was purged further.
        let purged = keys::meta_key(group, MetaKind::Purged);
        match snapshots.current()?.and_then(|file| file.meta().last_log_id) {
            Some(last) => meta.insert(purged, keys::encode_meta(&PositionRecord::from(&last))?)?,
            None if meta.get(purged)?.is_some() => {
                losses.push(format!("group {group} loses its whole state, because it has no valid snapshot"));
            }
            None => {}
        }
    }
    let (found, flaws) = Outline::scan(&log, &meta)?;
    let mut ends: BTreeMap<GroupId, u64> = flaws.iter().map(|flaw| (flaw.group, flaw.index)).collect();
    for loss in expected.losses(&found) {
        if let Loss::Entries { group, first, .. } = loss {
            ends.entry(group).and_modify(|end| *end = first.min(*end)).or_insert(first);
        }
    }
    for flaw in data_keys.map(|keys| altered_entries(&log, &meta, keys)).transpose()?.unwrap_or_default() {
        ends.entry(flaw.group).and_modify(|end| *end = flaw.index.min(*end)).or_insert(flaw.index);
    }
    for (group, from) in ends {
        let stored = log.keys(keys::log_key(group, from, 0)..=keys::log_key(group, u64::MAX, u8::MAX)).next_back();
        let known = known.entry(group).or_default();
        *known = stored.map(|key| keys::index_of(&key?)).transpose()?.max(*known);
        cut(&log, group, from)?;
    }
    let kept = Outline::scan(&log, &meta)?.0.ends();
    for (group, last) in known {
        let first = kept.get(&group).copied().flatten().map_or(0, |kept| kept + 1);
        if let Some(last) = last.filter(|last| first <= *last) {
            losses.push(format!("group {group} loses entries {first} to {last}"));
        }
    }
    if !is_whole {
        losses.push("any group may lose entries after its last one, because the journal is incomplete".to_owned());
    } else if losses.is_empty() {
        losses.push("no entry is known to be lost".to_owned());
    }
    Ok(Salvaged { log, meta, losses })
}

/// Copies the readable keys of the trees `log` and `meta`.
fn copy_database(config: &HostConfig) -> io::Result<[Tree; 2]> {
    let path = config.dir.join("log");
    // sled would replace a missing file by an empty database.
    let exists = path.join("db").metadata().is_ok_and(|found| found.len() > 0);
    let db = if exists {
        match open_database(&path, config.log_cache_bytes) {
            Err(error) if unfinished::finding(&error).is_some() => None,
            opened => Some(opened?),
        }
    } else {
        None
    };
    Ok(["log", "meta"].map(|name| {
        let mut found: BTreeMap<IVec, IVec> = BTreeMap::new();
        // A scan ends at a damaged page, with an error or a panic. The second one reads the keys behind that page.
        for backwards in [false, true] {
            let is_complete = catch_unwind(AssertUnwindSafe(|| {
                let Some(Ok(tree)) = db.as_ref().map(|db| db.open_tree(name)) else { return false };
                let mut items = tree.iter();
                let mut items = std::iter::from_fn(|| if backwards { items.next_back() } else { items.next() });
                items.all(|item| item.map(|(key, value)| found.insert(key, value)).is_ok())
            }));
            if is_complete.unwrap_or(false) {
                break;
            }
        }
        Tree::Salvaged(found.into())
    }))
}

/// Applies a journal write. The database may hold later writes, whose frames are lost.
fn merge(log: &Tree, meta: &Tree, kind: Kind, key: &[u8], value: &[u8]) -> io::Result<()> {
    let group = keys::group_of(key)?;
    match kind {
        Kind::Log if log.get(key)?.is_some_and(|stored| stored != value) => {
            // The entries behind this one belong to another leader's log.
            cut(log, group, keys::index_of(key)?)?;
        }
        Kind::Meta if key == keys::meta_key(group, MetaKind::Vote) => {
            let term = |value: &[u8]| keys::decode_meta::<VoteRecord>(value).map(|it| Vote::from(it).leader_id.term);
            if meta.get(key)?.map(|stored| term(&stored)).transpose()? > Some(term(value)?) {
                return Ok(());
            }
        }
        Kind::Log | Kind::Meta | Kind::Cut => {}
    }
    replay_write(log, meta, kind, key, value)
}
