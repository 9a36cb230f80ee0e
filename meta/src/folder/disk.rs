//! Records which node and cluster own a data folder. Raft has a subfolder with its own version file and lock.
//!
//! The file `node` holds an [`Owner`] record and is replaced atomically.

use crate::error::MetaError;
use quarry_meta_state::StateVersion;
use quarry_wire::{
    ids::{ClusterUuid, NodeId},
    owner::{META_MAGIC, Owner, OwnerError},
};
use std::{
    fs, io,
    ops::RangeInclusive,
    path::{Path, PathBuf},
};

/// The storage version of a new folder. It covers all files outside the Raft folder, and rises with the state version.
const STORAGE_VERSION: u32 = StateVersion::BASELINE.storage_version();
const STORAGE_VERSIONS: RangeInclusive<u32> =
    StateVersion::OLDEST.storage_version()..=StateVersion::NEWEST.storage_version();
const RAFT: &str = "raft";
/// The staging folder of a restore or a recovery.
const STAGED: &str = "raft.next";
/// How the name of a Raft folder that a recovery replaced begins. Its generation follows.
pub(crate) const KEPT: &str = "raft.generation-";

/// Claims the data folder for this node, or verifies an earlier claim. Returns the Raft folder.
pub(crate) fn claim(dir: &Path, cluster: ClusterUuid, node: NodeId) -> Result<PathBuf, MetaError> {
    let disk =
        |operation: &str, source| MetaError::Disk { operation: format!("{operation} {}", dir.display()), source };
    fs::create_dir_all(dir).map_err(|source| disk("create", source))?;
    if dir.join(STAGED).exists() {
        return Err(MetaError::InterruptedRecovery { dir: dir.to_owned() });
    }
    ensure_owner(dir, cluster, node)?;
    Ok(dir.join(RAFT))
}

/// Writes the node file if it is missing, and verifies it otherwise.
pub(crate) fn ensure_owner(dir: &Path, cluster: ClusterUuid, node: NodeId) -> Result<(), MetaError> {
    let disk =
        |operation: &str, source| MetaError::Disk { operation: format!("{operation} {}", dir.display()), source };
    let file = dir.join("node");
    let encoded = encode(STORAGE_VERSION, cluster, node);
    let is_start = |bytes: &[u8]| STORAGE_VERSIONS.into_iter().any(|it| encode(it, cluster, node).starts_with(bytes));
    match fs::read(&file) {
        // A truncated file is safe to rewrite: the Raft folder also records its owner.
        Ok(bytes) if bytes.len() < encoded.len() && is_start(&bytes) => {
            write_node_file(dir, &file, &encoded).map_err(|source| disk("write the node file of", source))
        }
        Ok(bytes) => check(dir, &file, &bytes, cluster, node),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            write_node_file(dir, &file, &encoded).map_err(|source| disk("write the node file of", source))
        }
        Err(source) => Err(disk("read", source)),
    }
}

/// Raises the storage version of a claimed folder to at least that of `version`, which closes it to the builds that
/// cannot read that version. No other process may be using the folder.
pub(crate) fn upgrade(dir: &Path, cluster: ClusterUuid, node: NodeId, version: StateVersion) -> Result<(), MetaError> {
    let file = dir.join("node");
    let disk = |source| MetaError::Disk { operation: format!("raise the version in {}", file.display()), source };
    let found = fs::read(&file).map_err(disk)?;
    if (version.storage_version()..=*STORAGE_VERSIONS.end()).any(|it| encode(it, cluster, node) == found) {
        return Ok(());
    }
    write_node_file(dir, &file, &encode(version.storage_version(), cluster, node)).map_err(disk)?;
    tracing::info!(version = version.number(), "data folder upgraded: older builds cannot open it");
    Ok(())
}

/// The cluster and node that own the folder.
pub(crate) fn owner(dir: &Path) -> Result<(ClusterUuid, NodeId), MetaError> {
    let file = dir.join("node");
    let disk = |source| MetaError::Disk { operation: format!("read {}", file.display()), source };
    read(&file, &fs::read(&file).map_err(disk)?)
}

/// The path of the current Raft folder.
pub(crate) fn raft(dir: &Path) -> PathBuf {
    dir.join(RAFT)
}

/// The path of the staged Raft folder.
pub(crate) fn staged(dir: &Path) -> PathBuf {
    dir.join(STAGED)
}

/// The path of the wrapped data keys, which all Raft folders of the node share.
pub(crate) fn keys(dir: &Path) -> PathBuf {
    quarry_encryption::KeyStoreFile::in_folder(dir).0
}

/// The Raft folders that recoveries have replaced.
pub(crate) fn kept(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for item in fs::read_dir(dir)? {
        let item = item?;
        if item.file_name().to_string_lossy().starts_with(KEPT) && item.path().is_dir() {
            found.push(item.path());
        }
    }
    found.sort();
    Ok(found)
}

/// Moves the staged folder, which must be complete and synced, into place. The current folder is renamed to `kept`;
/// without `kept` it must not exist. After a crash between the two renames, call this again without `kept`.
pub(crate) fn install_staged(dir: &Path, kept: Option<&Path>) -> io::Result<()> {
    if let Some(kept) = kept {
        fs::rename(raft(dir), kept)?;
        quarry_crashsafe::sync_dir(dir)?;
    } else if raft(dir).exists() {
        return Err(io::ErrorKind::AlreadyExists.into());
    }
    quarry_crashsafe::rename(&staged(dir), &raft(dir))
}

fn encode(storage_version: u32, cluster: ClusterUuid, node: NodeId) -> Vec<u8> {
    Owner { storage_version, cluster, node }.encode(META_MAGIC)
}

fn check(dir: &Path, file: &Path, bytes: &[u8], cluster: ClusterUuid, node: NodeId) -> Result<(), MetaError> {
    let (owner, owner_node) = read(file, bytes)?;
    if (owner, owner_node) != (cluster, node) {
        return Err(MetaError::WrongFolder {
            dir: dir.to_owned(),
            expected: format!("{node} of cluster {cluster}"),
            found: format!("{owner_node} of cluster {owner}"),
        });
    }
    Ok(())
}

fn read(file: &Path, bytes: &[u8]) -> Result<(ClusterUuid, NodeId), MetaError> {
    let invalid = |expected: String, found: String| MetaError::WrongFile { file: file.to_owned(), expected, found };
    let owner = Owner::decode(META_MAGIC, bytes).map_err(|error| match error {
        OwnerError::Length { expected } => invalid(format!("{expected} bytes"), format!("{} bytes", bytes.len())),
        OwnerError::Magic => {
            invalid("the magic bytes of a meta node".to_owned(), format!("{:02x?}", &bytes[..META_MAGIC.len()]))
        }
        OwnerError::Checksum => invalid("a valid checksum".to_owned(), "damaged bytes".to_owned()),
    })?;
    if !STORAGE_VERSIONS.contains(&owner.storage_version) {
        let expected = format!("storage version {} to {}", STORAGE_VERSIONS.start(), STORAGE_VERSIONS.end());
        return Err(invalid(expected, format!("storage version {}", owner.storage_version)));
    }
    Ok((owner.cluster, owner.node))
}

fn write_node_file(dir: &Path, file: &Path, bytes: &[u8]) -> io::Result<()> {
    Ok(quarry_crashsafe::replace_via(file, &dir.join("node.new"), bytes)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: ClusterUuid = ClusterUuid([7; 16]);

    #[test]
    fn a_folder_belongs_to_one_node_of_one_cluster() {
        let dir = tempfile::tempdir().unwrap();
        claim(dir.path(), CLUSTER, NodeId(1)).unwrap();
        claim(dir.path(), CLUSTER, NodeId(1)).unwrap();
        for (cluster, node) in [(CLUSTER, NodeId(2)), (ClusterUuid([8; 16]), NodeId(1))] {
            assert!(matches!(claim(dir.path(), cluster, node), Err(MetaError::WrongFolder { .. })));
        }
    }

    #[test]
    fn a_folder_of_any_storage_version_opens_and_its_version_never_falls() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("node");
        for stored in STORAGE_VERSIONS {
            fs::write(&file, encode(stored, CLUSTER, NodeId(1))).unwrap();
            claim(dir.path(), CLUSTER, NodeId(1)).unwrap();
            for version in [StateVersion::BASELINE, StateVersion::OLDEST] {
                upgrade(dir.path(), CLUSTER, NodeId(1), version).unwrap();
                assert_eq!(fs::read(&file).unwrap(), encode(stored.max(STORAGE_VERSION), CLUSTER, NodeId(1)));
            }
        }
    }

    #[test]
    fn every_changed_bit_of_the_node_file_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        claim(dir.path(), CLUSTER, NodeId(1)).unwrap();
        let file = dir.path().join("node");
        let encoded = fs::read(&file).unwrap();
        for bit in 0..encoded.len() * 8 {
            let mut changed = encoded.clone();
            changed[bit / 8] ^= 1 << (bit % 8);
            fs::write(&file, &changed).unwrap();
            assert!(matches!(claim(dir.path(), CLUSTER, NodeId(1)), Err(MetaError::WrongFile { .. })), "bit {bit}");
        }
        fs::write(&file, &encoded[1..]).unwrap();
        assert!(matches!(claim(dir.path(), CLUSTER, NodeId(1)), Err(MetaError::WrongFile { .. })));
    }

    #[test]
    fn a_missing_or_truncated_node_file_is_rewritten() {
        let dir = tempfile::tempdir().unwrap();
        claim(dir.path(), CLUSTER, NodeId(1)).unwrap();
        let file = dir.path().join("node");
        let encoded = fs::read(&file).unwrap();
        fs::write(dir.path().join("node.new"), &encoded[..7]).unwrap();
        for end in 0..encoded.len() {
            fs::write(&file, &encoded[..end]).unwrap();
            claim(dir.path(), CLUSTER, NodeId(1)).unwrap();
            assert_eq!(fs::read(&file).unwrap(), encoded);
        }
        fs::remove_file(&file).unwrap();
        claim(dir.path(), CLUSTER, NodeId(1)).unwrap();
        assert_eq!(fs::read(&file).unwrap(), encoded);
    }
}
