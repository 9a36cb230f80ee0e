//! Clears a group of blocks.
//!
//! It deletes the group's parts and grouped keys. Manifests under plain keys remain until they are replaced or evicted.
//! A block that was stored without its group cannot be listed, so the group's marker hides it instead.
//!
//! This *marker* is a small value whose existence says that the group has been cleared. It is unrelated to the markers
//! of objects.

use super::{
    BlockError,
    key::{Group, carries_group},
};
use crate::{GetError, Key, Namespace, PutMode};
use quarry_wire::manifest::Manifest;

const PAGE_KEYS: usize = 1024;

/// Clears the blocks that were stored before this call. Each step has the client's timeout.
pub(super) async fn clear(namespace: &Namespace, group: Group) -> Result<(), BlockError> {
    let mut after = None;
    loop {
        let page = namespace.list(group.prefix(), after.as_ref(), PAGE_KEYS).await?;
        let keys: Vec<Key> = page.entries.into_iter().map(|entry| entry.key).collect();
        namespace.delete_many(&keys).await.into_iter().try_for_each(|it| it.map(drop))?;
        after = page.after;
        if after.is_none() {
            break;
        }
    }
    // The marker comes last, because a full cache may have no room for it before the deletes.
    namespace.put_with(group.marker_key(), "cleared", PutMode::Replace).await?;
    Ok(())
}

/// For each existing block, given by its head and manifest, whether a job of `group` may use it. A block that has a grouped
/// key or was stored in the group is always accepted, and any other only until the group is first cleared.
pub(super) async fn accepts(
    namespace: &Namespace,
    group: Option<Group>,
    blocks: &[(&Key, Option<Manifest>)],
) -> Result<Vec<bool>, GetError> {
    let Some(group) = group else { return Ok(vec![true; blocks.len()]) };
    let mut accepted: Vec<bool> = blocks
        .iter()
        .map(|(head, manifest)| carries_group(head) || manifest.is_some_and(|it| it.is_in(group.tag())))
        .collect();
    // Reading the marker keeps it from eviction while it hides blocks.
    if accepted.contains(&false) {
        match namespace.fresh().get(group.marker_key()).await {
            Ok(None) => accepted.fill(true),
            // These errors prove that the marker exists, although its holder is unreachable or its bytes are on disk.
            Ok(Some(_)) | Err(GetError::Unreachable { .. } | GetError::NotResident) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(accepted)
}
