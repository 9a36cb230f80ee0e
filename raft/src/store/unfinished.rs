//! Removes incomplete database files left by a crash or a full disk. sled refuses to open with some of them, and
//! mistakes others for a new database.
//!
//! ```text
//! log/snap.<n>.generating   a page table being written: removed
//! log/snap.<n>              the page table: removed if incomplete; sled then scans all of `log/db`
//! log/conf                  settings, identical in every folder: removed if incomplete; sled rewrites it
//! log/db                    may be absent or empty until the first start completes; a later loss is fatal
//! journal-0, journal-1      the same
//! ```
//!
//! This runs before the database opens. Invariant *No silent loss*: a node that lost votes or entries does not start.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::disk;

/// The trailer of a page table: its length (u64) and CRC-32.
const SNAP_TAIL: usize = 12;
/// The trailer of the settings file: its CRC-32.
const CONF_TAIL: usize = 4;

/// Removes incomplete files from `<dir>/log`, and refuses a folder that lost its database.
///
/// # Errors
/// An I/O error, or [`lost`] if the database file is missing.
pub(crate) fn clear(dir: &Path) -> io::Result<()> {
    let log = dir.join("log");
    let db = log.join("db");
    // The journal is made after the database was synced for the first time.
    let has_started = journals(dir).iter().any(|journal| journal.exists());
    if has_started && fs::metadata(&db).map_or(0, |found| found.len()) == 0 {
        return Err(lost(&db, "is absent or empty"));
    }
    for name in [crate::folder::mark::FILE, super::checkpoint::FILE] {
        if !has_started && dir.join(name).exists() {
            // The log that this file vouches for is gone.
            fs::remove_file(dir.join(name))?;
            disk::sync_dir(dir)?;
        }
    }
    if !log.is_dir() {
        return Ok(());
    }
    let mut removed = false;
    for item in fs::read_dir(&log)? {
        let path = item?.path();
        let name = path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        let is_needed = match name.strip_prefix("snap.") {
            Some(rest) => !rest.ends_with(".generating") && is_intact(&path, SNAP_TAIL)?,
            None => name != "conf" || is_intact(&path, CONF_TAIL)?,
        };
        if !is_needed {
            tracing::warn!(file = %path.display(), "removing an unfinished file of the log database");
            fs::remove_file(&path)?;
            removed = true;
        }
    }
    if removed { disk::sync_dir(&log) } else { Ok(()) }
}

/// The paths of the journal files.
pub(crate) fn journals(dir: &Path) -> [PathBuf; 2] {
    [0, 1].map(|number| dir.join(format!("journal-{number}")))
}

/// A required file is missing or damaged.
#[derive(Debug, thiserror::Error)]
#[error(
    "{finding}: replace this node by one with a new id and an empty folder (raft-admin member replace); do not put back an older copy"
)]
struct Lost {
    finding: String,
}

/// The error for a required file that is missing or damaged.
pub(crate) fn lost(file: &Path, found: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, Lost { finding: format!("{} {found}", file.display()) })
}

/// The file and its damage, if `error` comes from [`lost`].
pub(crate) fn finding(error: &io::Error) -> Option<&str> {
    error.get_ref()?.downcast_ref::<Lost>().map(|lost| lost.finding.as_str())
}

/// Whether a file has content, followed by `tail` bytes that end with the CRC-32 of the content.
fn is_intact(path: &Path, tail: usize) -> io::Result<bool> {
    let bytes = fs::read(path)?;
    let Some(length) = bytes.len().checked_sub(tail).filter(|length| *length > 0) else { return Ok(false) };
    let expected = crc32fast::hash(&bytes[..length]).to_le_bytes();
    Ok(bytes.ends_with(&expected))
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::sync::Arc;

    use openraft::RaftLogReader;

    use super::*;
    use crate::config::HostConfig;
    use crate::ids::{GroupId, RaftNodeId};
    use crate::store::Store;
    use crate::store::log::GroupLog;
    use crate::store::tests::workload::{Model, Sizes, TestRng, copy, files, perform};

    const GROUP: GroupId = GroupId(3);

    fn config(dir: &Path) -> HostConfig {
        HostConfig { log_cache_bytes: 8 << 20, ..HostConfig::new(RaftNodeId(1), dir) }
    }

    /// The folder of a node that was started twice and stopped.
    async fn stopped(dir: &Path) -> Model {
        let (mut model, mut rng) = (Model::default(), TestRng(3));
        for _ in 0..2 {
            let store = Arc::new(Store::open(&config(dir)).unwrap());
            let mut log = GroupLog::open(&store, GROUP).unwrap();
            for _ in 0..60 {
                let step = model.draw(&mut rng, Sizes { entries: 20, bytes: 4_000 });
                model.apply(&step);
                perform(&mut log, step).await;
            }
            store.close();
        }
        model
    }

    async fn start(dir: &Path, model: &Model) -> Result<(), String> {
        let store = Arc::new(Store::open(&config(dir)).map_err(|error| error.to_string())?);
        let mut log = GroupLog::open(&store, GROUP).map_err(|error| error.to_string())?;
        let (vote, purged, last) = log.summary();
        assert_eq!((vote, purged, last), (model.vote, model.purged, model.last()));
        let found = log.try_get_log_entries(0..u64::MAX).await.unwrap();
        assert!(found.iter().eq(model.entries.values()), "{} entries, expected {}", found.len(), model.entries.len());
        store.close();
        Ok(())
    }

    #[tokio::test]
    async fn startup_tolerates_incomplete_files_and_names_lost_ones() {
        let dir = tempfile::tempdir().unwrap();
        let whole = dir.path().join("whole");
        let model = stopped(&whole).await;
        // Leftovers of a full disk.
        for beside in
            ["log/snap.00000000FFFFFFFF.generating", "log/snap.0000000000000001", "FORMAT.tmp", "journal-1.tmp"]
        {
            fs::write(whole.join(beside), "unfinished").unwrap();
        }
        let all = files(&whole);
        assert!(all.len() >= 11, "{all:?}");
        let (mut started, mut refused) = (0, 0);
        for file in all {
            let name = file.strip_prefix(&whole).unwrap();
            // The second half of the database may hold only free segments, whose loss is harmless.
            let part = if name == Path::new("log/db") { 16 } else { 2 };
            for kept in [None, Some(0), Some(part)] {
                let copied = dir.path().join("copy");
                copy(&whole, &copied);
                let damaged = copied.join(name);
                match kept {
                    None => fs::remove_file(&damaged).unwrap(),
                    Some(0) => fs::write(&damaged, "").unwrap(),
                    Some(part) => {
                        let length = fs::metadata(&damaged).unwrap().len();
                        File::options().write(true).open(&damaged).unwrap().set_len(length / part).unwrap();
                    }
                }
                let is_vital =
                    ["FORMAT", "journal-0", "journal-1", "log/db"].iter().any(|vital| name == Path::new(vital));
                match start(&copied, &model).await {
                    Ok(()) if !is_vital => started += 1,
                    Err(why) if is_vital => {
                        let file = damaged.display().to_string();
                        assert!(why.contains(&file) && why.contains("replace this node"), "{name:?} {kept:?}: {why}");
                        refused += 1;
                    }
                    outcome => panic!("{name:?} of which {kept:?} is kept: {outcome:?}"),
                }
                fs::remove_dir_all(&copied).unwrap();
            }
        }
        assert_eq!(refused, 12);
        assert!(started >= 21, "{started}");
    }
}
