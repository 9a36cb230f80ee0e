//! What a crash or a full disk left unfinished of the log database. The database refuses to open beside some of these files, and takes
//! others for those of a new database.
//!
//! ```text
//! log/snap.<n>.generating   the page table, while it is written: removed
//! log/snap.<n>              the page table: removed if it is not whole; the database then reads all of `log/db`
//! log/conf                  settings, the same in every folder: removed if it is not whole; the database writes it anew
//! log/db                    absent or empty only until the first start has ended; later its loss is final
//! journal-0, journal-1      the same
//! ```
//!
//! Decides from the files alone, before the database is opened. Keeps *No silent loss*: a node whose votes or entries are gone does not start.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::disk;

/// Bytes behind the content of a page table: its length, u64, and its CRC-32.
const SNAP_TAIL: usize = 12;
/// Bytes behind the settings: their CRC-32.
const CONF_TAIL: usize = 4;

/// Removes from `<dir>/log` what the database does not need, and refuses a folder that has lost what it does need.
///
/// # Errors
/// Those of the disk; [`lost`] if the database file is gone.
pub(crate) fn clear(dir: &Path) -> io::Result<()> {
    let log = dir.join("log");
    let db = log.join("db");
    // The journal is made after the database was synced for the first time.
    let has_started = journals(dir).iter().any(|journal| journal.exists());
    if has_started && fs::metadata(&db).map_or(0, |found| found.len()) == 0 {
        return Err(lost(&db, "is absent or empty"));
    }
    let mark = dir.join(crate::mark::FILE);
    if !has_started && mark.exists() {
        // The log that the mark vouches for is gone.
        fs::remove_file(mark)?;
        disk::sync_dir(dir)?;
    }
    if !log.is_dir() {
        return Ok(());
    }
    let mut removed = false;
    for item in fs::read_dir(&log)? {
        let path = item?.path();
        let name = path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        let is_needed = match name.strip_prefix("snap.") {
            Some(rest) => !rest.ends_with(".generating") && is_whole(&path, SNAP_TAIL)?,
            None => name != "conf" || is_whole(&path, CONF_TAIL)?,
        };
        if !is_needed {
            tracing::warn!(file = %path.display(), "removing an unfinished file of the log database");
            fs::remove_file(&path)?;
            removed = true;
        }
    }
    if removed { disk::sync_dir(&log) } else { Ok(()) }
}

/// Where the journal lies.
pub(crate) fn journals(dir: &Path) -> [PathBuf; 2] {
    [0, 1].map(|number| dir.join(format!("journal-{number}")))
}

/// A file that the node cannot do without is gone or damaged.
pub(crate) fn lost(file: &Path, found: &str) -> io::Error {
    let why = format!(
        "{} {found}: replace this node by one with a new id and an empty folder (raft-admin member replace); do not put back an older copy",
        file.display()
    );
    io::Error::new(io::ErrorKind::InvalidData, why)
}

/// Whether a file has content, followed by `tail` bytes that end with the CRC-32 of the content.
fn is_whole(path: &Path, tail: usize) -> io::Result<bool> {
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
    use crate::store::workload::{Dice, Model, Sizes, perform};

    const GROUP: GroupId = GroupId(3);

    fn config(dir: &Path) -> HostConfig {
        HostConfig { log_cache_bytes: 8 << 20, ..HostConfig::new(RaftNodeId(1), dir) }
    }

    /// The folder of a node that was started twice and stopped.
    async fn stopped(dir: &Path) -> Model {
        let (mut model, mut dice) = (Model::default(), Dice(3));
        for _ in 0..2 {
            let store = Arc::new(Store::open(&config(dir)).unwrap());
            let mut log = GroupLog::open(&store, GROUP).unwrap();
            for _ in 0..60 {
                let step = model.draw(&mut dice, Sizes { entries: 20, bytes: 4_000 });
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
        let (vote, purged, last) = log.stand();
        assert_eq!((vote, purged, last), (model.vote, model.purged, model.last()));
        let found = log.try_get_log_entries(0..u64::MAX).await.unwrap();
        assert!(found.iter().eq(model.entries.values()), "{} entries, expected {}", found.len(), model.entries.len());
        store.close();
        Ok(())
    }

    fn copy(from: &Path, to: &Path) {
        fs::create_dir_all(to).unwrap();
        for item in fs::read_dir(from).unwrap().map(Result::unwrap) {
            let place = to.join(item.file_name());
            if item.file_type().unwrap().is_dir() {
                copy(&item.path(), &place);
            } else {
                fs::copy(item.path(), place).unwrap();
            }
        }
    }

    fn files(dir: &Path, found: &mut Vec<PathBuf>) {
        for path in fs::read_dir(dir).unwrap().map(|item| item.unwrap().path()) {
            if path.is_dir() { files(&path, found) } else { found.push(path) }
        }
    }

    #[tokio::test]
    async fn a_node_starts_with_its_data_beside_any_unfinished_file_or_names_the_file_that_is_lost() {
        let dir = tempfile::tempdir().unwrap();
        let whole = dir.path().join("whole");
        let model = stopped(&whole).await;
        // What a full disk leaves beside the others.
        for beside in
            ["log/snap.00000000FFFFFFFF.generating", "log/snap.0000000000000001", "FORMAT.tmp", "journal-1.tmp"]
        {
            fs::write(whole.join(beside), "unfinished").unwrap();
        }
        let mut all = Vec::new();
        files(&whole, &mut all);
        assert!(all.len() >= 11, "{all:?}");
        let (mut started, mut refused) = (0, 0);
        for file in all {
            let name = file.strip_prefix(&whole).unwrap();
            for kept in [None, Some(0), Some(2)] {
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
                        assert!(why.contains(&file) && why.contains("restore it"), "{name:?} {kept:?}: {why}");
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
