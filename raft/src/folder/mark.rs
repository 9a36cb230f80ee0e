//! The mark of a folder: proof that this folder is the one with which its node founded or joined the cluster.
//!
//! A new folder gets a random id. It is marked by a [`Roster`] that names this id, and refuses every link until then.
//! Each node sends its roster whenever it opens a link, so a founder that missed the bootstrap is marked by the first
//! peer that calls it.
//! Keeps *No vote without its log*: the folder that replaces a lost one has another id, which no roster names.
//!
//! ```text
//! <dir>/MARK = version u8 = 1 ‖ postcard(Record) ‖ CRC-32C of all before, u32 LE
//! ```

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::ids::RaftNodeId;
use crate::store::disk;

/// The name of the file in a node's folder.
pub(crate) const FILE: &str = "MARK";
const VERSION: u8 = 1;

/// The random id that tells the successive folders of one node apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FolderId(pub [u8; 16]);

/// The folder with which each node founded or joined the cluster.
pub type Roster = BTreeMap<RaftNodeId, FolderId>;

/// Whether a node may vote and acknowledge entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MarkStatus {
    /// It may: its folder is marked, or the host requires no mark.
    Marked,
    /// The folder is new, and no peer has called yet.
    Unmarked(FolderId),
    /// The folder is new, and a peer sent a roster that does not name it. The peer treats this node as a member, so the
    /// node's earlier log is missing.
    Lost(FolderId),
}

#[derive(Serialize, Deserialize)]
struct Record {
    folder: FolderId,
    /// By node number; empty until the folder is marked.
    roster: BTreeMap<u64, FolderId>,
}

struct Folder {
    file: PathBuf,
    node: RaftNodeId,
    record: Record,
    /// Whether a roster was refused since the start.
    refused: bool,
}

/// The mark of one host. Until [`Mark::require`] is called, it holds `None` and admits every peer.
#[derive(Default)]
pub(crate) struct Mark(Mutex<Option<Folder>>);

impl Mark {
    /// Loads the mark of `dir`; a folder without an id takes `new_id`. Blocks.
    ///
    /// A folder that holds a log is marked at once: it was written by a restore, or by a build without marks.
    pub(crate) fn require(&self, dir: &Path, node: RaftNodeId, new_id: FolderId, holds_log: bool) -> io::Result<()> {
        let file = dir.join(FILE);
        let stored = read(&file)?;
        let is_new = stored.is_none();
        let mut record = stored.unwrap_or_else(|| Record { folder: new_id, roster: BTreeMap::new() });
        let adopts_log = holds_log && record.roster.is_empty();
        if adopts_log {
            record.roster.insert(node.0, record.folder);
        }
        if is_new || adopts_log {
            disk::create_dir_all(dir)?;
            write(&file, &record)?;
        }
        *self.0.lock() = Some(Folder { file, node, record, refused: false });
        Ok(())
    }

    pub(crate) fn status(&self) -> MarkStatus {
        match self.0.lock().as_ref().filter(|folder| folder.record.roster.is_empty()) {
            // The folder has a roster, or the host requires no mark.
            None => MarkStatus::Marked,
            Some(folder) if folder.refused => MarkStatus::Lost(folder.record.folder),
            Some(folder) => MarkStatus::Unmarked(folder.record.folder),
        }
    }

    /// The roster that marked this folder.
    pub(crate) fn roster(&self) -> Roster {
        let folder = self.0.lock();
        folder.iter().flat_map(|folder| &folder.record.roster).map(|(node, id)| (RaftNodeId(*node), *id)).collect()
    }

    /// Marks an unmarked folder if `roster` names it, and returns whether the folder is marked. Blocks for one small
    /// file, once per folder.
    pub(crate) fn offer(&self, roster: &Roster) -> io::Result<bool> {
        let mut folder = self.0.lock();
        let Some(folder) = folder.as_mut().filter(|folder| folder.record.roster.is_empty()) else { return Ok(true) };
        if roster.get(&folder.node) != Some(&folder.record.folder) {
            folder.refused = true;
            return Ok(false);
        }
        let roster = roster.iter().map(|(node, id)| (node.0, *id)).collect();
        let record = Record { folder: folder.record.folder, roster };
        write(&folder.file, &record)?;
        folder.record = record;
        tracing::info!("data folder marked as a member's");
        Ok(true)
    }

    /// Whether a peer that sent `roster` may reach the groups of this node. May mark the folder, as [`Mark::offer`]
    /// does.
    pub(crate) fn admits(&self, roster: &Roster) -> bool {
        self.offer(roster).inspect_err(|error| tracing::error!(%error, "cannot write the mark")).unwrap_or(false)
    }
}

/// A damaged file counts as absent. That is safe: a folder with a log is marked again, and one without has promised
/// nothing.
fn read(file: &Path) -> io::Result<Option<Record>> {
    let bytes = match std::fs::read(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read?,
    };
    match bytes.split_last_chunk().filter(|(content, crc)| crc32c::crc32c(content).to_le_bytes() == **crc) {
        Some(([VERSION, record @ ..], _)) => postcard::from_bytes(record).map(Some).map_err(io::Error::other),
        Some(([version, ..], _)) => Err(io::Error::other(format!("expected version {VERSION}, found {version}"))),
        Some(([], _)) | None => {
            tracing::warn!(file = %file.display(), "replacing a damaged mark");
            Ok(None)
        }
    }
}

fn write(file: &Path, record: &Record) -> io::Result<()> {
    let mut bytes = postcard::to_extend(record, vec![VERSION]).map_err(io::Error::other)?;
    bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
    disk::write_small(file, &bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: RaftNodeId = RaftNodeId(3);
    const FIRST: FolderId = FolderId([1; 16]);
    const SECOND: FolderId = FolderId([2; 16]);

    fn start(dir: &Path, new_id: FolderId, holds_log: bool) -> Mark {
        let mark = Mark::default();
        mark.require(dir, NODE, new_id, holds_log).unwrap();
        mark
    }

    #[test]
    fn id_and_roster_survive_restarts() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(start(dir.path(), FIRST, false).status(), MarkStatus::Unmarked(FIRST));
        let roster = Roster::from([(RaftNodeId(1), FolderId([9; 16])), (NODE, FIRST)]);
        assert!(start(dir.path(), SECOND, false).admits(&roster));
        let mark = start(dir.path(), SECOND, false);
        assert!(mark.admits(&Roster::new()));
        assert_eq!((mark.status(), mark.roster()), (MarkStatus::Marked, roster));
    }

    #[test]
    fn a_roster_that_names_another_folder_or_none_marks_nothing() {
        let dir = tempfile::tempdir().unwrap();
        for roster in [Roster::from([(NODE, FIRST)]), Roster::from([(RaftNodeId(1), SECOND)]), Roster::new()] {
            let mark = start(dir.path(), SECOND, false);
            assert!(!mark.admits(&roster));
            assert_eq!(mark.status(), MarkStatus::Lost(SECOND));
        }
    }

    #[test]
    fn a_folder_with_a_log_is_marked_at_its_start() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(start(dir.path(), FIRST, true).status(), MarkStatus::Marked);
    }

    #[test]
    fn a_truncated_mark_does_not_mark_an_empty_folder() {
        let dir = tempfile::tempdir().unwrap();
        start(dir.path(), FIRST, true);
        let whole = std::fs::read(dir.path().join(FILE)).unwrap();
        for length in 0..whole.len() {
            std::fs::write(dir.path().join(FILE), &whole[..length]).unwrap();
            assert_eq!(start(dir.path(), SECOND, false).status(), MarkStatus::Unmarked(SECOND));
        }
    }

    #[tokio::test]
    async fn a_mark_does_not_outlive_its_log() {
        let dir = tempfile::tempdir().unwrap();
        let open = async |new_id| {
            let host = crate::Host::open(crate::HostConfig::new(NODE, dir.path())).await.unwrap();
            host.require_mark(new_id).await.unwrap();
            host
        };
        let host = open(FIRST).await;
        host.mark(Roster::from([(NODE, FIRST)])).await.unwrap();
        host.shutdown().await;
        std::fs::remove_dir_all(dir.path().join("log")).unwrap();
        for journal in ["journal-0", "journal-1"] {
            std::fs::remove_file(dir.path().join(journal)).unwrap();
        }
        let host = open(SECOND).await;
        assert_eq!(host.mark_status(), MarkStatus::Unmarked(SECOND));
        host.shutdown().await;
    }
}
