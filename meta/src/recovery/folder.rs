//! Checks a data folder and installs the recovered states in it.

use super::{error::RecoveryError, state::ClusterState};
use crate::disk;
use quarry_meta_state::Directory;
use quarry_raft::RaftNodeId;
use quarry_wire::ids::{ClusterUuid, Generation, NodeId};
use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

/// What began.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RecoveryReport {
    /// The cluster.
    pub cluster: ClusterUuid,
    /// The generation that begins.
    pub generation: Generation,
    /// How many shards there are.
    pub shards: u32,
    /// How many namespaces are known.
    pub namespaces: usize,
    /// How many certificates are known.
    pub certificates: usize,
    /// The meta nodes.
    pub metas: BTreeMap<NodeId, String>,
    /// Where the folder is kept that was replaced.
    pub kept: Option<PathBuf>,
}

/// Whether a folder is absent or empty. A new file system is empty but for its `lost+found`.
///
/// # Errors
/// What the system says, for example that it is no folder.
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

pub(super) fn is_there(dir: &Path) -> Result<(), RecoveryError> {
    let there = fs::metadata(dir).map(drop);
    there.map_err(|source| RecoveryError::Disk { doing: format!("open {}", dir.display()), source })
}

/// Writes the next folder of consensus and gives it its place.
pub(super) fn found(
    dir: &Path,
    node: NodeId,
    generation: Generation,
    metas: BTreeMap<NodeId, String>,
    whole: ClusterState,
    kept: Option<PathBuf>,
) -> Result<RecoveryReport, RecoveryError> {
    let members = metas.iter().map(|(id, address)| (RaftNodeId(id.0), address.clone())).collect();
    let cluster = whole.directory.0.cluster().ok_or(RecoveryError::NoCluster)?.uuid;
    let (directory, seeds) = whole.seeds();
    quarry_raft::found(&disk::next(dir), RaftNodeId(node.0), generation.0, &members, seeds)?;
    // From here on no node starts in this folder, until the next step is done.
    disk::mark(dir, cluster, node)?;
    disk::put_next(dir, kept.as_deref()).map_err(|source| RecoveryError::Disk {
        doing: format!("put the new folder into {}", dir.display()),
        source,
    })?;
    Ok(begun(cluster, &directory, metas, kept))
}

pub(super) fn begun(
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
