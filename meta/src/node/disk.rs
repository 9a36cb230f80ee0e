//! Records which node and cluster own a data folder. Raft has a subfolder with its own version file and lock.
//!
//! ```text
//! file `node` = magic "QUARRYMN" (8) ‖ storage version (4) ‖ cluster UUID (16) ‖ node (8) ‖ CRC-32C of all before (4)
//! ```
//! The file is replaced atomically: write a temporary file, sync, rename, sync the folder.

use crate::error::MetaError;
use quarry_wire::ids::{ClusterUuid, NodeId};
use std::{
    fs, io,
    ops::RangeInclusive,
    path::{Path, PathBuf},
};

const MAGIC: &[u8; 8] = b"QUARRYMN";
/// Format version of all files outside the Raft folder.
const STORAGE_VERSION: u32 = 1;
/// The same format, in a folder that may hold state version 7. Older builds refuse it before they replay the log.
pub(crate) const STORAGE_VERSION_DURABLE: u32 = 2;
/// The same for state version 8.
pub(crate) const STORAGE_VERSION_OBJECTS: u32 = 3;
/// The same for state version 9.
pub(crate) const STORAGE_VERSION_COLD: u32 = 4;
const STORAGE_VERSIONS: RangeInclusive<u32> = STORAGE_VERSION..=STORAGE_VERSION_COLD;
const RAFT: &str = "raft";
/// The staging folder of a restore or a recovery.
const STAGED: &str = "raft.next";
const BYTES: usize = 8 + 4 + 16 + 8 + 4;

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
        Ok(bytes) if bytes.len() < BYTES && is_start(&bytes) => {
            write_node_file(dir, &file, &encoded).map_err(|source| disk("write the node file of", source))
        }
        Ok(bytes) => check(dir, &file, &bytes, cluster, node),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            write_node_file(dir, &file, &encoded).map_err(|source| disk("write the node file of", source))
        }
        Err(source) => Err(disk("read", source)),
    }
}

/// Raises the storage version of a claimed folder to at least `version`, which closes it to older builds.
pub(crate) fn upgrade(dir: &Path, cluster: ClusterUuid, node: NodeId, version: u32) -> io::Result<()> {
    let file = dir.join("node");
    let found = fs::read(&file)?;
    if (version..=*STORAGE_VERSIONS.end()).any(|version| encode(version, cluster, node) == found) {
        return Ok(());
    }
    write_node_file(dir, &file, &encode(version, cluster, node))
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

fn encode(version: u32, cluster: ClusterUuid, node: NodeId) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(BYTES);
    bytes.extend(MAGIC);
    bytes.extend(version.to_le_bytes());
    bytes.extend(cluster.0);
    bytes.extend(node.0.to_le_bytes());
    bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
    bytes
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
    let Ok(bytes) = <&[u8; BYTES]>::try_from(bytes) else {
        return Err(invalid(format!("{BYTES} bytes"), format!("{} bytes", bytes.len())));
    };
    let (body, crc) = bytes.split_at(BYTES - 4);
    if body[..8] != MAGIC[..] {
        return Err(invalid("the magic bytes of a meta node".to_owned(), format!("{:02x?}", &body[..8])));
    }
    if crc32c::crc32c(body).to_le_bytes() != crc {
        return Err(invalid("a valid checksum".to_owned(), "damaged bytes".to_owned()));
    }
    let version = u32::from_le_bytes(body[8..12].try_into().expect("the range has 4 bytes"));
    if !STORAGE_VERSIONS.contains(&version) {
        let expected = format!("storage version {STORAGE_VERSION} to {}", STORAGE_VERSIONS.end());
        return Err(invalid(expected, format!("storage version {version}")));
    }
    let owner = ClusterUuid(body[12..28].try_into().expect("the range has 16 bytes"));
    let owner_node = NodeId(u64::from_le_bytes(body[28..36].try_into().expect("the range has 8 bytes")));
    Ok((owner, owner_node))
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
    fn an_upgraded_folder_opens_and_keeps_its_storage_version() {
        let dir = tempfile::tempdir().unwrap();
        let version = || fs::read(dir.path().join("node")).unwrap()[8];
        claim(dir.path(), CLUSTER, NodeId(1)).unwrap();
        assert_eq!(version(), 1);
        for (requested, expected) in [(2, 2), (3, 3), (2, 3)] {
            upgrade(dir.path(), CLUSTER, NodeId(1), requested).unwrap();
            claim(dir.path(), CLUSTER, NodeId(1)).unwrap();
            assert_eq!(version(), expected);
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
