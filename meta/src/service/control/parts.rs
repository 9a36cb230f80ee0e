//! Finds the parts of blocks for a client of release 0.3.0, which accepts no runs. `runs.rs` does so for later clients.

use super::resolve::readable;
use quarry_meta_state::{Shard, shard::Resolved};
use quarry_wire::{
    ids::NamespaceId,
    limits::KEYS_PER_CALL_MAX,
    manifest::{GroupTag, MANIFEST_BYTES, Manifest},
};

/// Resolves the parts of each derivable manifest among `heads`, the values of the head keys. The result has one item
/// per part, which is `None` for a missing one. The cluster must have a single shard, so that `state` has all parts.
///
/// Returns nothing if the reply would be too large, or if a part is only on disk. The client then asks for all parts by
/// their keys, which loads them and keeps the order of their use.
pub(super) fn of_heads(
    state: &Shard,
    namespace: NamespaceId,
    heads: &[Option<Resolved>],
    group: Option<GroupTag>,
) -> Vec<Option<Resolved>> {
    let candidates = heads.iter().flatten().filter(|head| head.payload_bytes == MANIFEST_BYTES);
    let manifests: Vec<Manifest> =
        candidates.filter_map(|head| Manifest::derive(&head.key, head.version, group, head.payload_crc)).collect();
    let count: usize = manifests.iter().map(|manifest| manifest.parts()).sum();
    if heads.len() + count > KEYS_PER_CALL_MAX {
        return Vec::new();
    }
    let mut parts = Vec::with_capacity(count);
    for key in manifests.into_iter().flat_map(Manifest::part_keys) {
        let part = readable(state, namespace, &key);
        if part.is_none() && state.loadable(namespace, &key).is_some() {
            return Vec::new();
        }
        parts.push(part);
    }
    parts
}
