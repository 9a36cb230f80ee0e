//! Creates a meta node's data folder from a backup.

use super::{
    error::RecoveryError,
    folder::{RecoveryReport, install, is_vacant},
    state::{ClusterState, DataNodes, NewMeta, next_generation},
};
use crate::{
    folder::encryption,
    recovery::backup::{Backup, Manifest},
};
use quarry_encryption::MasterKeySource;
use quarry_wire::{
    certificate::Revocations,
    ids::{ClusterUuid, Generation, NodeId},
    signed::{PublicKey, Signed},
};
use std::{collections::BTreeSet, fmt, path::Path, sync::Arc};

/// The configuration of the restored cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RestorePlan {
    /// The cluster.
    pub cluster: ClusterUuid,
    /// The cluster's root public key.
    pub root: PublicKey,
    /// The number of shards.
    pub shards: u32,
    /// All meta nodes of the restored cluster. The list must be the same on every node.
    pub metas: Vec<NewMeta>,
    /// The new generation, by default the backup's plus one. The cluster raises it above any that a data node has joined.
    pub generation: Option<Generation>,
    /// A revocation list that is newer than the backup.
    pub revocations: Option<Signed<Revocations>>,
    /// Whether any data node has kept its folder.
    pub data_nodes: DataNodes,
}

/// Creates the data folder of one meta node from a backup. All nodes must use the same backup and plan. With
/// `masters`, the folder is encrypted. Blocks.
///
/// # Errors
/// [`RecoveryError`]; on an error the folder holds no node.
pub fn restore(
    backup: &Backup,
    plan: &RestorePlan,
    dir: &Path,
    node: NodeId,
    masters: Option<&Arc<dyn MasterKeySource>>,
) -> Result<RecoveryReport, RecoveryError> {
    check_plan(backup.manifest(), plan, node)?;
    check_same("the number of shards", plan.shards, backup.manifest().shards)?;
    create_folder(backup, plan, dir, node, masters)
}

/// Like [`restore`], but the plan's number of shards may differ from the backup's. Each durable value then moves to its
/// key's new shard.
///
/// # Errors
/// [`RecoveryError`], also if the number is out of range or a namespace's quota is too small for that many shards.
pub fn restore_resharded(
    backup: &Backup,
    plan: &RestorePlan,
    dir: &Path,
    node: NodeId,
    masters: Option<&Arc<dyn MasterKeySource>>,
) -> Result<RecoveryReport, RecoveryError> {
    check_plan(backup.manifest(), plan, node)?;
    create_folder(backup, plan, dir, node, masters)
}

fn check_plan(manifest: &Manifest, plan: &RestorePlan, node: NodeId) -> Result<(), RecoveryError> {
    check_unique(&plan.metas)?;
    let planned = plan.metas.iter().map(|meta| meta.node);
    if !planned.clone().any(|it| it == node) {
        return Err(RecoveryError::NotPlanned { node, planned: planned.collect() });
    }
    check_same("the UUID", plan.cluster, &manifest.cluster)?;
    check_same("the root key", plan.root, &manifest.root)
}

fn create_folder(
    backup: &Backup,
    plan: &RestorePlan,
    dir: &Path,
    node: NodeId,
    masters: Option<&Arc<dyn MasterKeySource>>,
) -> Result<RecoveryReport, RecoveryError> {
    if !is_vacant(dir).map_err(|source| RecoveryError::Disk { operation: format!("read {}", dir.display()), source })? {
        return Err(RecoveryError::NotEmpty { dir: dir.to_owned() });
    }
    let mut state = ClusterState::from_backup(backup)?;
    if let Some(used) = plan.metas.iter().find(|meta| state.directory.0.is_retired(meta.node)) {
        return Err(RecoveryError::PlannedRetired { node: used.node });
    }
    let generation = next_generation(state.generation(), plan.generation)?;
    let retained = plan.metas.iter().map(|meta| meta.node).collect();
    state.begin_generation(generation, &retained, &plan.metas, plan.revocations.clone(), plan.data_nodes)?;
    if plan.shards != backup.manifest().shards {
        state.reshard(plan.shards)?;
    }
    let metas = plan.metas.iter().map(|meta| (meta.node, meta.address.clone())).collect();
    let keys = masters.map(|source| encryption::new_keys(dir, source)).transpose()?;
    install(dir, node, generation, metas, state, None, keys.as_ref())
}

/// Checks that node ids and addresses are unique.
fn check_unique(metas: &[NewMeta]) -> Result<(), RecoveryError> {
    let mut nodes = BTreeSet::new();
    let mut addresses = BTreeSet::new();
    for meta in metas {
        if !nodes.insert(meta.node) {
            return Err(RecoveryError::PlannedTwice { found: meta.node.to_string() });
        }
        if !addresses.insert(meta.address.as_str()) {
            return Err(RecoveryError::PlannedTwice { found: meta.address.clone() });
        }
    }
    Ok(())
}

fn check_same<T: ToString>(what: &'static str, expected: impl fmt::Display, found: T) -> Result<(), RecoveryError> {
    let expected = expected.to_string();
    let found = found.to_string();
    if expected == found { Ok(()) } else { Err(RecoveryError::OtherCluster { what, expected, found }) }
}
