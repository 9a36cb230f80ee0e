//! The data folder's owner record and its process lock. The journal's subfolder has a copy of the record, `owner`.
//!
//! ```text
//! node  = the owner record (`quarry_wire::owner`)
//! lock  = empty; held by an exclusive flock while a process uses the folder
//! ```
//! A file is written under a temporary name, fsynced and renamed, and then its folder is fsynced. A crash leaves either
//! the old or the new file intact.

use crate::{DataNodeError, journal};
use quarry_wire::{
    ids::{ClusterUuid, NodeId},
    owner::{DATA_MAGIC, META_MAGIC, Owner, OwnerError},
};
use rustix::fs::{FlockOperation, flock};
use std::{
    fs::{self, File, OpenOptions},
    io,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
};

/// Versions of the on-disk format. Folders with an unknown version are refused.
const PLAIN_VERSION: u32 = 1;
const ENCRYPTED_VERSION: u32 = 2;

/// A data folder, locked until this value is dropped.
#[derive(Debug)]
pub(crate) struct DataDir {
    _lock: File,
    path: PathBuf,
    /// Both owner records, as they were found.
    owners: [(PathBuf, Owner); 2],
}

impl DataDir {
    /// Opens or creates the folder. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`DataNodeError::Locked`] if another process uses it, [`DataNodeError::Foreign`] if it belongs to another node
    /// or cluster, [`DataNodeError::NotADataFolder`], [`DataNodeError::Damaged`], [`DataNodeError::Disk`].
    pub(crate) fn open(folder: &Path, cluster: ClusterUuid, node: NodeId) -> Result<Self, DataNodeError> {
        make_folder(folder)?;
        let lock = lock(&folder.join("lock"))?;
        let own = ensure_owner(folder.join("node"), cluster, node)?;
        // The journal may be a volume of its own, so it has its own record. If another cluster's journal were mounted
        // here, the shards would not know its pages, and would order the node to forget them.
        let journal = folder.join(journal::FOLDER);
        make_private_folder(&journal)?;
        quarry_crashsafe::sync_dir(folder).map_err(failed("cannot fsync", folder))?;
        let owners = [own, ensure_owner(journal.join("owner"), cluster, node)?];
        Ok(Self { _lock: lock, path: folder.to_owned(), owners })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Whether an earlier process has marked the folder or its journal as encrypted.
    pub(crate) fn is_encrypted(&self) -> bool {
        self.owners.iter().any(|(_, owner)| owner.storage_version == ENCRYPTED_VERSION)
    }

    /// Makes older builds, and nodes without the master key, refuse the folder.
    pub(crate) fn mark_encrypted(&self) -> Result<(), DataNodeError> {
        for (path, owner) in self.owners.iter().filter(|(_, owner)| owner.storage_version != ENCRYPTED_VERSION) {
            replace(path, &Owner { storage_version: ENCRYPTED_VERSION, ..*owner }.encode(DATA_MAGIC))?;
        }
        Ok(())
    }

    /// Removes leftover files. A failure is logged.
    pub(crate) fn remove_files_starting_with(&self, prefix: &str) {
        for entry in fs::read_dir(&self.path).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().starts_with(prefix)
                && let Err(error) = fs::remove_file(entry.path())
            {
                tracing::warn!(%error, file = %entry.path().display(), "cannot remove a temporary file");
            }
        }
    }
}

/// Writes the owner record at `path`, or checks the existing one.
fn ensure_owner(path: PathBuf, cluster: ClusterUuid, node: NodeId) -> Result<(PathBuf, Owner), DataNodeError> {
    let Some(bytes) = read(&path)? else {
        let owner = Owner { storage_version: PLAIN_VERSION, cluster, node };
        replace(&path, &owner.encode(DATA_MAGIC))?;
        return Ok((path, owner));
    };
    let owner = decode(&path, &bytes)?;
    let found_cluster = owner.cluster;
    let found_node = owner.node;
    if (found_cluster, found_node) != (cluster, node) {
        return Err(DataNodeError::Foreign { path, node, cluster, found_node, found_cluster });
    }
    Ok((path, owner))
}

fn make_private_folder(folder: &Path) -> Result<(), DataNodeError> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(folder).map_err(failed("cannot make the folder", folder))
}

fn decode(path: &Path, bytes: &[u8]) -> Result<Owner, DataNodeError> {
    let damaged = |expected: String, found: String| DataNodeError::Damaged { path: path.to_owned(), expected, found };
    // Check the magic first: the `Damaged` error suggests removing the file, which could destroy unrelated data.
    let prefix = &bytes[..DATA_MAGIC.len().min(bytes.len())];
    if !DATA_MAGIC.starts_with(prefix) {
        let found = if bytes.starts_with(META_MAGIC) {
            "a meta node's folder".to_owned()
        } else {
            format!("an unknown folder (the file begins with {prefix:02x?}, not with \"QRYD\")")
        };
        return Err(DataNodeError::NotADataFolder { path: path.to_owned(), found });
    }
    let owner = Owner::decode(DATA_MAGIC, bytes).map_err(|error| match error {
        OwnerError::Length { expected } => damaged(format!("{expected} bytes"), format!("{} bytes", bytes.len())),
        OwnerError::Magic | OwnerError::Checksum => damaged("a matching CRC-32C".to_owned(), "another".to_owned()),
    })?;
    if ![PLAIN_VERSION, ENCRYPTED_VERSION].contains(&owner.storage_version) {
        let found = format!("version {}", owner.storage_version);
        return Err(damaged(format!("storage version {PLAIN_VERSION} or {ENCRYPTED_VERSION}"), found));
    }
    Ok(owner)
}

#[expect(clippy::disallowed_methods, reason = "this module owns the disk")]
fn make_folder(folder: &Path) -> Result<(), DataNodeError> {
    fs::create_dir_all(folder).map_err(failed("cannot make the folder", folder))
}

#[expect(clippy::disallowed_methods, reason = "this module owns the disk")]
fn lock(path: &Path) -> Result<File, DataNodeError> {
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(path)
        .map_err(failed("cannot open the lock file", path))?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(DataNodeError::Locked { path: path.to_owned() }),
        Err(error) => Err(failed("cannot lock", path)(error.into())),
    }
}

#[expect(clippy::disallowed_methods, reason = "this module owns the disk")]
pub(crate) fn read(path: &Path) -> Result<Option<Vec<u8>>, DataNodeError> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed("cannot read", path)(error)),
    }
}

#[expect(clippy::disallowed_methods, reason = "this module owns the disk")]
pub(crate) fn replace(path: &Path, bytes: &[u8]) -> Result<(), DataNodeError> {
    quarry_crashsafe::replace_via(path, &path.with_extension("aside"), bytes)
        .map_err(|error| failed(error.operation, &error.path)(error.source))
}

/// Replaces a file with a single flush. A power cut may bring back the old contents, but never a part of the new.
#[expect(clippy::disallowed_methods, reason = "this module owns the disk")]
pub(crate) fn replace_lazily(path: &Path, bytes: &[u8]) -> Result<(), DataNodeError> {
    use std::{io::Write as _, os::unix::fs::OpenOptionsExt as _};
    let temp = path.with_extension("aside");
    let synced = rustix::fs::OFlags::DSYNC.bits().cast_signed();
    let file = OpenOptions::new().create(true).truncate(true).write(true).custom_flags(synced).open(&temp);
    file.and_then(|mut file| file.write_all(bytes)).map_err(failed("cannot write", &temp))?;
    fs::rename(&temp, path).map_err(failed("cannot rename to", path))
}

fn failed(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> DataNodeError {
    let path: PathBuf = path.to_owned();
    move |source| DataNodeError::Disk { operation, path, source }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "tests damage files")]
mod tests {
    use super::*;

    const CLUSTER: ClusterUuid = ClusterUuid([7; 16]);
    const NODE: NodeId = NodeId(11);

    #[test]
    fn a_folder_can_be_opened_again_by_its_own_node_only() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("deep/er");
        drop(DataDir::open(&path, CLUSTER, NODE).unwrap());
        drop(DataDir::open(&path, CLUSTER, NODE).unwrap());
        assert!(matches!(
            DataDir::open(&path, CLUSTER, NodeId(12)),
            Err(DataNodeError::Foreign { found_node: NODE, node: NodeId(12), .. })
        ));
        assert!(matches!(
            DataDir::open(&path, ClusterUuid([8; 16]), NODE),
            Err(DataNodeError::Foreign { found_cluster: CLUSTER, .. })
        ));
        assert!(!path.join("node.aside").exists());
    }

    #[test]
    fn a_folder_in_use_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let held = DataDir::open(folder.path(), CLUSTER, NODE).unwrap();
        assert!(matches!(DataDir::open(folder.path(), CLUSTER, NODE), Err(DataNodeError::Locked { .. })));
        drop(held);
        assert!(DataDir::open(folder.path(), CLUSTER, NODE).is_ok());
    }

    #[test]
    fn every_flipped_bit_and_every_truncation_of_the_node_file_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        drop(DataDir::open(folder.path(), CLUSTER, NODE).unwrap());
        let path = folder.path().join("node");
        let good = fs::read(&path).unwrap();
        for bit in 0..good.len() * 8 {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            let refused = decode(&path, &bad).unwrap_err();
            match refused {
                DataNodeError::NotADataFolder { .. } if bit / 8 < DATA_MAGIC.len() => {}
                DataNodeError::Damaged { .. } if bit / 8 >= DATA_MAGIC.len() => {}
                other => panic!("bit {bit}: {other}"),
            }
        }
        for end in 0..good.len() {
            assert!(matches!(decode(&path, &good[..end]), Err(DataNodeError::Damaged { .. })));
        }
        fs::write(&path, &good[..3]).unwrap();
        assert!(matches!(DataDir::open(folder.path(), CLUSTER, NODE), Err(DataNodeError::Damaged { .. })));
    }

    #[test]
    fn the_error_for_an_unrelated_folder_does_not_suggest_emptying_it() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("node");
        for (bytes, found) in
            [(&b"QUARRYMN and what follows, 40 bytes long"[..], "a meta node's folder"), (b"x", "[78]")]
        {
            fs::write(&path, bytes).unwrap();
            let refused = DataDir::open(folder.path(), CLUSTER, NODE).unwrap_err();
            let message = refused.to_string();
            assert!(matches!(refused, DataNodeError::NotADataFolder { .. }), "{message}");
            assert!(message.contains(found) && !message.contains("empty"), "{message}");
            assert_eq!(fs::read(&path).unwrap(), bytes, "it is left as it is");
        }
    }
}
