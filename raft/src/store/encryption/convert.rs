//! Replaces a plain log database by an encrypted copy, at startup. sled erases nothing, so rewriting the entries in
//! place would leave the plain ones in its file.
//!
//! `step_done` does nothing in production. It marks the points at which tests simulate a crash.
//!
//! 1. The FORMAT file says `plain-log`. From here on, older builds refuse the folder.
//! 2. The journal is emptied, so that no replay brings a plain entry back.
//! 3. `log.next/` receives the copy.
//! 4. `log/` becomes `log.old/`, `log.next/` becomes `log/`, and `log.old/` is removed.
//! 5. The FORMAT file no longer says `plain-log`.
//!
//! After a crash, the next start completes the renames of step 4 if they have begun, and repeats all steps.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use super::{DataKeys, LOG_START, empty_write, insert_encrypted, read_step, step_done};
use crate::config::HostConfig;
use crate::store::database::{Batch, Tree};
use crate::store::{Database, disk, open_database};

const LOG: &str = "log";
const NEXT: &str = "log.next";
const OLD: &str = "log.old";

/// Leaves `log/` as the only database of the folder.
pub(in crate::store) fn settle(dir: &Path) -> io::Result<()> {
    let [log, next, old] = [LOG, NEXT, OLD].map(|name| dir.join(name));
    if !log.try_exists()? && old.try_exists()? && next.try_exists()? {
        disk::rename(&next, &log)?;
        step_done();
    }
    // Without `log/`, the folder is damaged, and the other two may be all that is left.
    for leftover in [next, old] {
        if log.try_exists()? && leftover.try_exists()? {
            fs::remove_dir_all(leftover)?;
            disk::sync_dir(dir)?;
            step_done();
        }
    }
    Ok(())
}

/// Performs steps 2 to 4. `database` was just opened.
pub(in crate::store) fn replace_log(config: &HostConfig, mut database: Database, keys: &DataKeys) -> io::Result<()> {
    step_done();
    // The journal alternates between two files, and each opening zeroes the older one. The caller's opening has zeroed
    // one. This write makes that file the newer, so the next opening zeroes the other.
    database.journal.write(&[empty_write()])?;
    drop(database);
    step_done();
    let database = Database::open(config, true, Some(keys))?;
    step_done();
    replace_by_copy(config, database, |from, log| encrypt_entries(from, log, keys))
}

fn encrypt_entries(from: &Database, log: &Tree, keys: &DataKeys) -> io::Result<()> {
    let key = keys.current();
    let mut next = Some(LOG_START);
    while let Some(start) = next {
        let step = read_step(&from.log, &from.meta, start)?;
        let mut batch = Batch::default();
        for (group, reader) in step.entries {
            insert_encrypted(&mut batch, group, &reader.finish(group, Some(keys))?, &key)?;
        }
        log.apply(batch)?;
        step_done();
        next = step.next;
    }
    Ok(())
}

/// Performs steps 3 and 4. `copy_entries` fills the new tree of entries.
pub(in crate::store) fn replace_by_copy(
    config: &HostConfig,
    database: Database,
    copy_entries: impl FnOnce(&Database, &Tree) -> io::Result<()>,
) -> io::Result<()> {
    copy(config, &database, copy_entries)?;
    drop(database);
    step_done();
    disk::rename(&config.dir.join(LOG), &config.dir.join(OLD))?;
    step_done();
    settle(&config.dir)
}

fn copy(
    config: &HostConfig,
    from: &Database,
    copy_entries: impl FnOnce(&Database, &Tree) -> io::Result<()>,
) -> io::Result<()> {
    let path = config.dir.join(NEXT);
    disk::create_dir_all(&path)?;
    // Opening the database under its final name warns if this is not supported.
    disk::sync_each_write(&path.join("db"))?;
    let db = open_database(&path, config.log_cache_bytes)?;
    let log = Tree::Sled(db.open_tree("log")?);
    let meta = Tree::Sled(db.open_tree("meta")?);
    for item in from.meta.all() {
        let (key, value) = item?;
        meta.insert(key, value)?;
    }
    copy_entries(from, &log)?;
    db.flush()?;
    File::open(path.join("db"))?.sync_all()?;
    disk::sync_dir(&path)
}
