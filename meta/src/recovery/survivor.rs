//! Recovers a cluster from one stopped meta node after permanent loss of quorum.

use super::{
    error::RecoveryError,
    folder::{RecoveryReport, check_exists, install, report},
    state::{ClusterState, DataNodes, next_generation},
};
use crate::folder::{disk, encryption};
use quarry_encryption::{KeyStore, MasterKeySource};
use quarry_raft::{FoundGroup, GroupId, Offline, RaftNodeId};
use quarry_wire::ids::{ClusterUuid, Generation, NodeId};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

/// The exclusively locked data folder of a stopped meta node.
#[derive(Debug)]
pub struct Survivor {
    dir: PathBuf,
    cluster: ClusterUuid,
    node: NodeId,
    /// `None` if an interrupted recovery has already staged the new folder and moved the old one away.
    offline: Option<Offline>,
    /// `None` for a plain folder.
    keys: Option<Arc<KeyStore>>,
    masters: Option<Arc<dyn MasterKeySource>>,
}

impl Survivor {
    /// Opens the folder of a stopped node. An encrypted one needs `masters`; with them, the recovered folder is
    /// encrypted in any case. Blocks.
    ///
    /// # Errors
    /// [`RecoveryError::OtherNode`]; [`quarry_raft::RaftError::Locked`] while the node runs; [`RecoveryError::Folder`].
    pub fn open(dir: &Path, node: NodeId, masters: Option<&Arc<dyn MasterKeySource>>) -> Result<Self, RecoveryError> {
        check_exists(dir)?;
        let (cluster, found) = disk::owner(dir)?;
        if found != node {
            return Err(RecoveryError::OtherNode { dir: dir.to_owned(), expected: node, found });
        }
        let interrupted = disk::staged(dir).exists() && !disk::raft(dir).exists();
        let raft = if interrupted { disk::staged(dir) } else { disk::raft(dir) };
        let keys = encryption::existing_keys(dir, &raft, masters)?;
        let offline = if interrupted { None } else { Some(Offline::open(&raft, keys.as_ref())?) };
        Ok(Self { dir: dir.to_owned(), cluster, node, offline, keys, masters: masters.cloned() })
    }

    /// The cluster.
    #[must_use]
    pub const fn cluster(&self) -> ClusterUuid {
        self.cluster
    }

    /// The node.
    #[must_use]
    pub const fn node(&self) -> NodeId {
        self.node
    }

    /// The folder's generation; `None` if an interrupted recovery only needs finishing.
    #[must_use]
    pub fn generation(&self) -> Option<Generation> {
        self.offline.as_ref().map(|offline| Generation(offline.generation()))
    }

    /// Empty for an intact folder. Otherwise sentences that name the damaged file and what a recovery loses.
    #[must_use]
    pub fn damage(&self) -> &[String] {
        self.offline.as_ref().map(Offline::damage).unwrap_or_default()
    }

    /// A summary of each group; empty if an interrupted recovery only needs finishing.
    ///
    /// # Errors
    /// [`RecoveryError::Raft`].
    pub fn groups(&self) -> Result<Vec<FoundGroup>, RecoveryError> {
        let Some(offline) = &self.offline else { return Ok(Vec::new()) };
        offline.groups()?.into_iter().map(|group| offline.group(group).map_err(RecoveryError::from)).collect()
    }

    /// Makes this node the only member of all its groups, in `generation` or else the next one. Every entry in its logs
    /// counts as committed. The old Raft folder is kept. Blocks.
    ///
    /// # Errors
    /// [`RecoveryError`]. A failure may leave a staged folder, which blocks startup until a recovery completes.
    pub fn recover(
        self,
        generation: Option<Generation>,
        data_nodes: DataNodes,
    ) -> Result<RecoveryReport, RecoveryError> {
        let Self { dir, cluster, node, offline, keys, masters } = self;
        let to_error = |operation: String| move |source| RecoveryError::Disk { operation, source };
        let Some(offline) = offline else {
            disk::install_staged(&dir, None).map_err(to_error(format!("finish {}", dir.display())))?;
            let offline = Offline::open(&disk::raft(&dir), keys.as_ref())?;
            let state = ClusterState::from_folder(&offline)?;
            let members = offline.group(GroupId(0))?.members;
            let metas = members.into_iter().map(|(id, member)| (NodeId(id.0), member.addr)).collect();
            return Ok(report(cluster, &state.directory.0, metas, None));
        };
        let mut state = ClusterState::from_folder(&offline)?;
        let known = state.generation().max(Generation(offline.generation()));
        let next = next_generation(known, generation)?;
        let mut members = offline.group(GroupId(0))?.members;
        let own = members.remove(&RaftNodeId(node.0)).ok_or_else(|| RecoveryError::State {
            group: 0,
            why: {
                let members: Vec<String> = members.keys().map(ToString::to_string).collect();
                format!("{node} is no longer a member; the members are {}", members.join(", "))
            },
        })?;
        if state.directory.0.is_retired(node) {
            return Err(RecoveryError::Retired { node });
        }
        state.begin_generation(next, &BTreeSet::from([node]), &[], None, data_nodes)?;
        let left = disk::staged(&dir);
        if left.exists() {
            // An interrupted recovery left this incomplete folder. The old one is still in place.
            fs::remove_dir_all(&left).map_err(to_error(format!("remove {}", left.display())))?;
        }
        let kept = dir.join(format!("{}{}", disk::KEPT, known.0));
        let keys = match (keys, masters) {
            (None, Some(source)) => Some(encryption::new_keys(&dir, &source)?),
            (keys, _) => keys,
        };
        // Close the folder before moving it.
        drop(offline);
        install(&dir, node, next, BTreeMap::from([(node, own.addr)]), state, Some(kept), keys.as_ref())
    }
}
