//! Opens the log database when the store starts: opens sled, replays the Raft journal into it, and verifies the result
//! against the checkpoint. A node that has lost a vote or an entry thus stops before it can vote again.
//!
//! The *checkpoint* is a file with an `Outline` of the database: each group's vote, and the indexes and terms of its
//! entries. `unfinished::lost` builds the error for damage, which tells the operator to replace the node.

use std::fs::File;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::checkpoint::Outline;
use super::database::Tree;
use super::encryption::{self, DataKeys};
use super::journal::{Contents, Journal, Kind};
use super::removal::cut;
use super::{disk, keys, unfinished};
use crate::config::HostConfig;

/// Retry limit and pause for opening a database that is still closing.
const CLOSING_TRIES: u32 = 100;
const CLOSING_PAUSE: Duration = Duration::from_millis(20);

/// The database of a folder with its journal, replayed and verified. The fields drop in this order.
pub(super) struct Database {
    pub(super) log: Tree,
    pub(super) meta: Tree,
    pub(super) journal: Journal,
    pub(super) db: sled::Db,
}

impl Database {
    /// `has_journal` is false for a folder of the format without one.
    pub(super) fn open(config: &HostConfig, has_journal: bool, keys: Option<&DataKeys>) -> io::Result<Self> {
        let dir = &config.dir;
        let path = config.dir.join("log");
        unfinished::clear(dir)?;
        disk::create_dir_all(&path)?;
        // sled treats `sync_file_range` as a sync: its space reuse and recovery assume that earlier writes are
        // durable.
        if !disk::sync_each_write(&path.join("db"))? {
            tracing::warn!(
                dir = %path.display(),
                "this file system does not sync each write to a file (chattr +S): a power cut may damage the log; use ext4, XFS or Btrfs"
            );
        }
        let db = open_database(&path, config.log_cache_bytes)?;
        let (log, meta) = reading(&path, || Ok((db.open_tree("log")?, db.open_tree("meta")?)))?;
        let absent = unfinished::journals(dir).into_iter().find(|journal| !journal.exists());
        if let Some(journal) = absent
            && has_journal
            && !reading(&path, || Ok(log.is_empty() && meta.is_empty()))?
        {
            return Err(unfinished::lost(&journal, "is absent"));
        }
        db.flush()?;
        File::open(path.join("db"))?.sync_all()?;
        disk::sync_dir(&path)?;
        disk::sync_dir(dir)?;
        let log = Tree::Sled(log);
        let meta = Tree::Sled(meta);
        // Sync through a second handle: sled's `flush` only starts write-out, which a power loss can undo.
        let file = File::open(path.join("db"))?;
        let flushed = db.clone();
        let sync = Arc::clone(&config.disk);
        let flush = move || {
            flushed.flush()?;
            // Each flush retires a buffer of 512 KiB, and a thread frees none until it has retired 64 objects.
            sled::pin().flush();
            sync.sync_data(&file)
        };
        let journal = Contents::open(dir)?;
        let replayed =
            journal.replay(|kind, key, value| reading(&path, || replay_write(&log, &meta, kind, key, value)))?;
        let outline = reading(&path, || verify(&path, &log, &meta, &replayed.expected, keys))?;
        let journal = journal.begin(replayed, outline, flush, Arc::clone(&config.disk))?;
        Ok(Self { log, meta, journal, db })
    }
}

/// Checks that the database at `path` holds all that is `expected`, and returns its outline. Reads every page, so that
/// a damaged one stops the node before it votes.
fn verify(path: &Path, log: &Tree, meta: &Tree, expected: &Outline, keys: Option<&DataKeys>) -> io::Result<Outline> {
    let damaged = |why: String| Err(unfinished::lost(&path.join("db"), &format!("is damaged ({why})")));
    let (found, flaws) = Outline::scan(log, meta)?;
    if let Some(loss) = expected.losses(&found).first() {
        return damaged(format!("it lacks {loss}"));
    }
    if let Some(flaw) = flaws.iter().find(|flaw| !flaw.is_torn) {
        return damaged(format!("the log of group {} breaks at entry {}", flaw.group, flaw.index));
    }
    if let Some(keys) = keys
        && let Some(flaw) = encryption::altered_entries(log, meta, keys)?.first()
    {
        return damaged(format!("entry {} of group {} does not decrypt", flaw.index, flaw.group));
    }
    // Only incomplete last entries remain, which a crash can leave. Remove them before the flush: a replay could
    // otherwise mix their parts with those of a later entry at the same index.
    flaws.iter().try_for_each(|torn| cut(log, torn.group, torn.index))?;
    Ok(found)
}

/// Runs `work` on the database at `path` during startup. sled reports a damaged page by an error or by a panic.
fn reading<R>(path: &Path, work: impl FnOnce() -> io::Result<R>) -> io::Result<R> {
    let is_damage = |error: &io::Error| {
        matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
            && unfinished::finding(error).is_none()
    };
    match catch_unwind(AssertUnwindSafe(work)) {
        Ok(Err(error)) if is_damage(&error) => {
            Err(unfinished::lost(&path.join("db"), &format!("is damaged ({error})")))
        }
        Ok(outcome) => outcome,
        Err(_) => Err(unfinished::lost(&path.join("db"), "is damaged")),
    }
}

/// Applies one journal write to the database.
pub(super) fn replay_write(log: &Tree, meta: &Tree, kind: Kind, key: &[u8], value: &[u8]) -> io::Result<()> {
    match kind {
        Kind::Log => log.insert(key, value),
        Kind::Meta => meta.insert(key, value),
        Kind::Cut => {
            let (group, from) = keys::group_and_index(key)?;
            cut(log, group, from)
        }
    }
}

/// Opens the database, retrying while sled's threads still hold the file after a close in this process. The LOCK file
/// excludes other processes.
pub(super) fn open_database(path: &Path, cache_bytes: u64) -> io::Result<sled::Db> {
    let mut tries = 0;
    loop {
        let config = sled::Config::new().path(path).flush_every_ms(None).cache_capacity(cache_bytes);
        // sled panics on some truncated files.
        match catch_unwind(AssertUnwindSafe(|| config.open())) {
            Ok(Err(sled::Error::Io(error))) if tries < CLOSING_TRIES && error.to_string().contains("acquire lock") => {
                tries += 1;
                std::thread::park_timeout(CLOSING_PAUSE);
            }
            Ok(Err(sled::Error::Corruption { .. } | sled::Error::ReportableBug(_))) | Err(_) => {
                return Err(unfinished::lost(&path.join("db"), "is damaged"));
            }
            Ok(outcome) => return reading(path, || Ok(outcome?)),
        }
    }
}
