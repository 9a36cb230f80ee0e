//! Checks a data folder and installs the recovered states in it.

use super::{error::RecoveryError, state::ClusterState};
use crate::folder::disk;
use quarry_encryption::KeyStore;
use quarry_meta_state::{Directory, StateVersion};
use quarry_raft::RaftNodeId;
use quarry_wire::ids::{ClusterUuid, Generation, NodeId};
use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

/// A summary of the cluster after a restore or a recovery.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RecoveryReport {
    /// The cluster.
    pub cluster: ClusterUuid,
    /// The new generation.
    pub generation: Generation,
    /// The number of shards.
    pub shards: u32,
    /// The number of namespaces.
    pub namespaces: usize,
    /// The number of certificates.
    pub certificates: usize,
    /// The meta nodes.
    pub metas: BTreeMap<NodeId, String>,
    /// The new path of the replaced Raft folder, if there was one.
    pub kept: Option<PathBuf>,
}

/// Whether a folder is absent or empty, ignoring the `lost+found` of a new file system.
///
/// # Errors
/// Any I/O error, for example if `dir` is not a folder.
pub fn is_vacant(dir: &Path) -> io::Result<bool> {
    let items = match fs::read_dir(dir) {
        Ok(items) => items,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(true),
        Err(error) => return Err(error),
    };
    for item in items {
        let item = item?;
        if item.file_name() != "lost+found" || !item.file_type()?.is_dir() {
            return Ok(false);
        }
    }
    Ok(true)
}

pub(super) fn check_exists(dir: &Path) -> Result<(), RecoveryError> {
    let there = fs::metadata(dir).map(drop);
    there.map_err(|source| RecoveryError::Disk { operation: format!("open {}", dir.display()), source })
}

/// Writes a new Raft folder and moves it into place.
pub(super) fn install(
    dir: &Path,
    node: NodeId,
    generation: Generation,
    metas: BTreeMap<NodeId, String>,
    state: ClusterState,
    kept: Option<PathBuf>,
    keys: Option<&Arc<KeyStore>>,
) -> Result<RecoveryReport, RecoveryError> {
    let members = metas.iter().map(|(id, address)| (RaftNodeId(id.0), address.clone())).collect();
    let cluster = state.directory.0.cluster().ok_or(RecoveryError::NoCluster)?.uuid;
    let (directory, seeds) = state.seeds();
    quarry_raft::create_folder(&disk::staged(dir), RaftNodeId(node.0), generation.0, &members, seeds, keys)?;
    // The staged folder prevents a node from starting here until it is moved into place.
    disk::ensure_owner(dir, cluster, node)?;
    disk::upgrade(dir, cluster, node, StateVersion::BASELINE)?;
    disk::install_staged(dir, kept.as_deref()).map_err(|source| RecoveryError::Disk {
        operation: format!("put the new folder into {}", dir.display()),
        source,
    })?;
    Ok(report(cluster, &directory, metas, kept))
}

pub(super) fn report(
    cluster: ClusterUuid,
    directory: &Directory,
    metas: BTreeMap<NodeId, String>,
    kept: Option<PathBuf>,
) -> RecoveryReport {
    RecoveryReport {
        cluster,
        generation: directory.generation(),
        shards: directory.shards(),
        namespaces: directory.namespaces().count(),
        certificates: directory.certificates().count(),
        metas,
        kept,
    }
}
