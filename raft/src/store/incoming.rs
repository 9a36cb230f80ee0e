//! Partially received snapshots, kept so that a transfer can resume after a broken connection or a restart.
//!
//! ```text
//! <dir>/snapshots/group-<g>/<length>-<digest>.part    the first bytes of a snapshot file of this length and digest
//! ```
//!
//! Each group keeps only the latest partial file. It is removed when a different transfer starts, when this node writes
//! its own snapshot, or when it fails verification.
//!
//! A node with encryption stores the bytes under its own key, and starts over if that key has changed.
//!
//! Only chunks with a valid checksum are written, so the file is a prefix of the snapshot. A power loss can break that,
//! which the final digest check detects (*Whole or absent*).

use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::timeout;

use super::encryption::DataKeys;
use super::file::Output;
use super::snapshot::SnapshotFile;
use crate::ids::GroupId;

/// The extension of partial files.
const EXTENSION: &str = "part";
/// How long to wait for the group's previous transfer to release the lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// Uniquely identifies a snapshot file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SnapshotId {
    pub(crate) length: u64,
    /// The digest at its end.
    pub(crate) digest: [u8; 32],
}

impl SnapshotId {
    fn name(&self) -> String {
        let mut name = format!("{}-", self.length);
        for byte in self.digest {
            write!(name, "{byte:02x}").expect("writing to a string cannot fail");
        }
        format!("{name}.{EXTENSION}")
    }
}

/// The incoming snapshots of one group.
pub(crate) struct IncomingSnapshots {
    group: GroupId,
    dir: PathBuf,
    keys: Option<Arc<DataKeys>>,
    /// Held from the start of a transfer until the snapshot is installed.
    transfer_lock: Arc<Mutex<()>>,
}

impl IncomingSnapshots {
    pub(crate) fn new(group: GroupId, dir: PathBuf, keys: Option<Arc<DataKeys>>) -> Self {
        Self { group, dir, keys, transfer_lock: Arc::default() }
    }

    /// The number of bytes of this snapshot already received.
    pub(crate) fn received_bytes(&self, snapshot_id: SnapshotId) -> io::Result<u64> {
        match File::open(self.dir.join(snapshot_id.name())) {
            Ok(file) => Ok(Output::resumable_bytes(&file, self.keys.as_deref())?.min(snapshot_id.length)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
            Err(error) => Err(error),
        }
    }

    /// Waits until no other transfer is active; `None` on timeout.
    pub(crate) async fn lock(&self) -> Option<OwnedMutexGuard<()>> {
        timeout(LOCK_TIMEOUT, Arc::clone(&self.transfer_lock).lock_owned()).await.ok()
    }

    /// Starts or resumes a transfer at `offset` and removes other partial files. Returns `None` if fewer than `offset`
    /// bytes were received. Blocks.
    pub(crate) fn begin(
        &self,
        guard: OwnedMutexGuard<()>,
        snapshot_id: SnapshotId,
        offset: u64,
    ) -> io::Result<Option<IncomingSnapshot>> {
        let path = self.dir.join(snapshot_id.name());
        for other in parts(&self.dir)?.into_iter().filter(|other| *other != path) {
            fs::remove_file(other)?;
        }
        let file = File::options().create(true).truncate(false).read(true).write(true).open(&path)?;
        if offset > snapshot_id.length {
            return Ok(None);
        }
        let Some(file) = Output::resume(file, self.keys.as_deref(), offset)? else { return Ok(None) };
        let group = self.group;
        let keys = self.keys.clone();
        Ok(Some(IncomingSnapshot { group, keys, snapshot_id, path, file, received: offset, _guard: guard }))
    }

    /// Removes partial files unless a transfer is active. Called after this node wrote a newer snapshot. Blocks.
    pub(crate) fn remove_partial(&self) -> io::Result<()> {
        let Ok(_guard) = self.transfer_lock.try_lock() else { return Ok(()) };
        parts(&self.dir)?.into_iter().try_for_each(fs::remove_file)
    }

    /// Removes the partial files that are plain or under an older key, unless a transfer is active. Blocks.
    pub(super) fn remove_unresumable(&self) -> io::Result<()> {
        let Ok(_guard) = self.transfer_lock.try_lock() else { return Ok(()) };
        for path in parts(&self.dir)? {
            if Output::resumable_bytes(&File::open(&path)?, self.keys.as_deref())? == 0 {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }
}

fn parts(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for item in fs::read_dir(dir)? {
        let path = item?.path();
        if path.extension().is_some_and(|extension| extension == EXTENSION) {
            found.push(path);
        }
    }
    Ok(found)
}

/// An active transfer. Dropping it keeps the partial file.
pub(crate) struct IncomingSnapshot {
    group: GroupId,
    snapshot_id: SnapshotId,
    path: PathBuf,
    keys: Option<Arc<DataKeys>>,
    file: Output,
    received: u64,
    _guard: OwnedMutexGuard<()>,
}

impl IncomingSnapshot {
    /// Appends a verified chunk. Returns `false` if it exceeds the announced length. Blocks.
    pub(crate) fn append(&mut self, chunk: &[u8]) -> io::Result<bool> {
        if self.received + chunk.len() as u64 > self.snapshot_id.length {
            return Ok(false);
        }
        self.file.write_all(chunk)?;
        self.received += chunk.len() as u64;
        Ok(true)
    }

    /// Syncs and verifies the complete file. An invalid file is removed, so that the next attempt starts over. Keep
    /// `self` until the snapshot is installed. Blocks.
    pub(crate) fn check(&mut self) -> io::Result<Option<SnapshotFile>> {
        if self.received < self.snapshot_id.length {
            return Ok(None);
        }
        self.file.finish()?;
        let opened = SnapshotFile::open(&self.path, self.group, self.keys.as_deref());
        match opened {
            Ok(file) if file.identity() == self.snapshot_id => Ok(Some(file)),
            Ok(_) => self.refuse("its digest differs from the announced one"),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => self.refuse(&error.to_string()),
            Err(error) => Err(error),
        }
    }

    fn refuse(&self, why: &str) -> io::Result<Option<SnapshotFile>> {
        tracing::error!(group = %self.group, why, "received snapshot failed verification");
        fs::remove_file(&self.path)?;
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::SnapshotWriter;
    use crate::store::snapshot::Snapshots;
    use crate::types::{StoredMembership, log_id};
    use std::io::Read;

    const GROUP: GroupId = GroupId(7);

    struct Bytes(Vec<u8>);

    impl SnapshotWriter for Bytes {
        fn write_to(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
            out.write_all(&self.0)
        }
    }

    /// Builds a snapshot on the sender's side.
    fn sent(index: u64) -> (SnapshotId, Vec<u8>) {
        let dir = tempfile::tempdir().unwrap();
        let sender = Snapshots::open(dir.path().to_owned(), GROUP, None).unwrap();
        let state = Box::new(Bytes(vec![u8::try_from(index).unwrap(); 5_000]));
        let file = sender.write(Some(&log_id(1, index)), &StoredMembership::default(), state).unwrap();
        let mut bytes = Vec::new();
        file.bytes(0).read_to_end(&mut bytes).unwrap();
        (file.identity(), bytes)
    }

    async fn begin(incoming: &IncomingSnapshots, snapshot_id: SnapshotId, offset: u64) -> Option<IncomingSnapshot> {
        incoming.begin(incoming.lock().await.unwrap(), snapshot_id, offset).unwrap()
    }

    fn partial_files(dir: &Path) -> usize {
        parts(dir).unwrap().len()
    }

    #[tokio::test]
    async fn a_transfer_resumes_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let (snapshot_id, bytes) = sent(9);
        let receiver = Snapshots::open(dir.path().to_owned(), GROUP, None).unwrap();
        let mut transfer = begin(receiver.incoming(), snapshot_id, 0).await.unwrap();
        assert!(transfer.append(&bytes[..3_000]).unwrap());
        assert!(transfer.check().unwrap().is_none(), "still incomplete");
        drop((transfer, receiver));

        let receiver = Snapshots::open(dir.path().to_owned(), GROUP, None).unwrap();
        assert_eq!(receiver.incoming().received_bytes(snapshot_id).unwrap(), 3_000);
        assert!(
            begin(receiver.incoming(), snapshot_id, 3_001).await.is_none(),
            "the offset exceeds the received bytes"
        );
        // The sender may resume at an earlier offset.
        let mut transfer = begin(receiver.incoming(), snapshot_id, 2_000).await.unwrap();
        assert!(transfer.append(&bytes[2_000..]).unwrap());
        assert!(!transfer.append(b"more").unwrap(), "more than was announced");
        let file = transfer.check().unwrap().unwrap();
        assert_eq!((file.identity(), file.meta().last_log_id), (snapshot_id, Some(log_id(1, 9))));
        receiver.adopt(file).unwrap();
        assert_eq!(receiver.current().unwrap().unwrap().identity(), snapshot_id);
        assert_eq!(partial_files(dir.path()), 0);
    }

    #[tokio::test]
    async fn obsolete_partial_snapshots_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let receiver = Snapshots::open(dir.path().to_owned(), GROUP, None).unwrap();
        let ((first, bytes), (second, _)) = (sent(3), sent(4));
        begin(receiver.incoming(), first, 0).await.unwrap().append(&bytes[..100]).unwrap();
        let transfer = begin(receiver.incoming(), second, 0).await.unwrap();
        assert_eq!(
            (receiver.incoming().received_bytes(first).unwrap(), partial_files(dir.path())),
            (0, 1),
            "the sender switched to another snapshot"
        );
        receiver.write(Some(&log_id(1, 5)), &StoredMembership::default(), Box::new(Bytes(Vec::new()))).unwrap();
        assert_eq!(partial_files(dir.path()), 1, "it is still arriving");
        drop(transfer);
        receiver.write(Some(&log_id(1, 6)), &StoredMembership::default(), Box::new(Bytes(Vec::new()))).unwrap();
        assert_eq!(partial_files(dir.path()), 0);
    }

    #[tokio::test]
    async fn a_snapshot_that_fails_verification_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let receiver = Snapshots::open(dir.path().to_owned(), GROUP, None).unwrap();
        let (snapshot_id, mut bytes) = sent(3);
        bytes[1_000] ^= 1;
        let mut transfer = begin(receiver.incoming(), snapshot_id, 0).await.unwrap();
        transfer.append(&bytes).unwrap();
        assert!(transfer.check().unwrap().is_none());
        drop(transfer);
        // A valid snapshot, but not the announced one.
        let (_, other) = sent(4);
        let mut transfer = begin(receiver.incoming(), snapshot_id, 0).await.unwrap();
        transfer.append(&other).unwrap();
        assert!(transfer.check().unwrap().is_none());
        assert_eq!((receiver.incoming().received_bytes(snapshot_id).unwrap(), partial_files(dir.path())), (0, 0));
    }
}
