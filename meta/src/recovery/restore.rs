//! Creates a meta node's data folder from a backup.

use super::{
    error::RecoveryError,
    folder::{RecoveryReport, found, is_vacant},
    state::{ClusterState, NewMeta, next_generation},
};
use crate::backup::Backup;
use quarry_wire::{
    certificate::Revocations,
    ids::{ClusterUuid, Generation, NodeId},
    signed::{PublicKey, Signed},
};
use std::{collections::BTreeSet, fmt, path::Path};

/// With what a cluster is to begin again.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RestorePlan {
    /// The cluster.
    pub cluster: ClusterUuid,
    /// The public half of its root key.
    pub root: PublicKey,
    /// How many shards it has.
    pub shards: u32,
    /// Its meta nodes from here on: all of them, the same on every one.
    pub metas: Vec<NewMeta>,
    /// The generation that begins; none: the one after the backup's. It must be higher than any that the cluster ever was in.
    pub generation: Option<Generation>,
    /// A revocation list that is newer than the backup.
    pub revocations: Option<Signed<Revocations>>,
}

/// Makes the folder of one meta node of a cluster that begins again from a backup. Every node of the plan is made from the same file by the
/// same plan. Blocks.
///
/// # Errors
/// [`RecoveryError`]; on an error the folder holds no node.
pub fn restore(backup: &Backup, plan: &RestorePlan, dir: &Path, node: NodeId) -> Result<RecoveryReport, RecoveryError> {
    let manifest = backup.manifest();
    no_repetition(&plan.metas)?;
    let planned = plan.metas.iter().map(|meta| meta.node);
    if !planned.clone().any(|it| it == node) {
        return Err(RecoveryError::NotPlanned { node, planned: planned.collect() });
    }
    same("the UUID", plan.cluster, &manifest.cluster)?;
    same("the root key", plan.root, &manifest.root)?;
    same("the number of shards", plan.shards, manifest.shards)?;
    if !is_vacant(dir).map_err(|source| RecoveryError::Disk { doing: format!("read {}", dir.display()), source })? {
        return Err(RecoveryError::NotEmpty { dir: dir.to_owned() });
    }
    let mut whole = ClusterState::of_backup(backup)?;
    if let Some(used) = plan.metas.iter().find(|meta| whole.directory.0.is_retired(meta.node)) {
        return Err(RecoveryError::UsedUp { node: used.node });
    }
    let generation = next_generation(whole.generation(), plan.generation)?;
    let stay = plan.metas.iter().map(|meta| meta.node).collect();
    whole.begin(generation, &stay, &plan.metas, plan.revocations.clone())?;
    let metas = plan.metas.iter().map(|meta| (meta.node, meta.address.clone())).collect();
    found(dir, node, generation, metas, whole, None)
}

/// Each number and each address once.
fn no_repetition(metas: &[NewMeta]) -> Result<(), RecoveryError> {
    let (mut nodes, mut addresses) = (BTreeSet::new(), BTreeSet::new());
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

fn same<T: ToString>(what: &'static str, expected: impl fmt::Display, found: T) -> Result<(), RecoveryError> {
    let (expected, found) = (expected.to_string(), found.to_string());
    if expected == found { Ok(()) } else { Err(RecoveryError::OtherCluster { what, expected, found }) }
}
