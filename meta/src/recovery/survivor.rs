//! Recovers a cluster from one stopped meta node after permanent loss of quorum.

use super::{
    error::RecoveryError,
    folder::{RecoveryReport, begun, found, is_there},
    state::{ClusterState, next_generation},
};
use crate::disk;
use quarry_raft::{FoundGroup, GroupId, Offline, RaftNodeId};
use quarry_wire::ids::{ClusterUuid, Generation, NodeId};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

/// The folder of a stopped meta node, held by this process alone.
#[derive(Debug)]
pub struct Survivor {
    dir: PathBuf,
    cluster: ClusterUuid,
    node: NodeId,
    /// None: a recovery came so far that its new folder is complete and the old one put aside.
    offline: Option<Offline>,
}

impl Survivor {
    /// Opens the folder of a stopped node. Blocks.
    ///
    /// # Errors
    /// [`RecoveryError::OtherNode`]; [`quarry_raft::RaftError::Locked`] while the node runs; [`RecoveryError::Folder`].
    pub fn open(dir: &Path, node: NodeId) -> Result<Self, RecoveryError> {
        is_there(dir)?;
        let (cluster, found) = disk::owner(dir)?;
        if found != node {
            return Err(RecoveryError::OtherNode { dir: dir.to_owned(), expected: node, found });
        }
        let halfway = disk::next(dir).exists() && !disk::raft(dir).exists();
        let offline = if halfway { None } else { Some(Offline::open(&disk::raft(dir))?) };
        Ok(Self { dir: dir.to_owned(), cluster, node, offline })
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

    /// The generation that it is in; none when a recovery only has to be finished.
    #[must_use]
    pub fn generation(&self) -> Option<Generation> {
        self.offline.as_ref().map(|offline| Generation(offline.generation()))
    }

    /// What it holds of each group; nothing when a recovery only has to be finished.
    ///
    /// # Errors
    /// [`RecoveryError::Raft`].
    pub fn groups(&self) -> Result<Vec<FoundGroup>, RecoveryError> {
        let Some(offline) = &self.offline else { return Ok(Vec::new()) };
        offline.groups()?.into_iter().map(|group| offline.group(group).map_err(RecoveryError::from)).collect()
    }

    /// Makes this node the only member of all its groups, in the next generation, or in `generation`. Whatever its logs hold counts as
    /// committed. The folder of before is kept. Blocks.
    ///
    /// # Errors
    /// [`RecoveryError`]; on an error the node's folder is as it was.
    pub fn recover(self, generation: Option<Generation>) -> Result<RecoveryReport, RecoveryError> {
        let Self { dir, cluster, node, offline } = self;
        let wrong = |doing: String| move |source| RecoveryError::Disk { doing, source };
        let Some(offline) = offline else {
            disk::put_next(&dir, None).map_err(wrong(format!("finish {}", dir.display())))?;
            let offline = Offline::open(&disk::raft(&dir))?;
            let whole = ClusterState::of_folder(&offline)?;
            let members = offline.group(GroupId(0))?.members;
            let metas = members.into_iter().map(|(id, member)| (NodeId(id.0), member.addr)).collect();
            return Ok(begun(cluster, &whole.directory.0, metas, None));
        };
        let mut whole = ClusterState::of_folder(&offline)?;
        let known = whole.generation().max(Generation(offline.generation()));
        let next = next_generation(known, generation)?;
        let mut members = offline.group(GroupId(0))?.members;
        let own = members.remove(&RaftNodeId(node.0)).ok_or_else(|| RecoveryError::State {
            group: 0,
            why: {
                let members: Vec<String> = members.keys().map(ToString::to_string).collect();
                format!("{node} is no member of it any more, members are {}", members.join(", "))
            },
        })?;
        if whole.directory.0.is_retired(node) {
            return Err(RecoveryError::Retired { node });
        }
        whole.begin(next, &BTreeSet::from([node]), &[], None)?;
        let left = disk::next(&dir);
        if left.exists() {
            // Of a recovery that ended before its folder was complete: the old one is still in its place.
            fs::remove_dir_all(&left).map_err(wrong(format!("remove {}", left.display())))?;
        }
        let kept = dir.join(format!("raft.generation-{known}", known = known.0));
        // Let go of the folder before it is moved.
        drop(offline);
        found(&dir, node, next, BTreeMap::from([(node, own.addr)]), whole, Some(kept))
    }
}
