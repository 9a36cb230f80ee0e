//! Interprets the values under head keys, and reads those that are manifests.
//!
//! Lookups, stores and touches call [`read`] with the descriptors that they have found, to learn which blocks exist.

use crate::{
    GetError, Key, Namespace, Version,
    read::resolve::cache::{Resolved, ValueLocation},
};
use quarry_wire::manifest::{MANIFEST_BYTES, Manifest};
use std::sync::Arc;

/// What a head key holds.
pub(crate) enum Head {
    Absent,
    /// A whole block, or the manifest of one whose parts may be gone.
    Block(Version, Option<Manifest>),
    /// A value that is out of reach, or neither a block nor a manifest.
    Unusable(Version),
    /// The descriptor is invalid, or the manifest at this location was not read.
    Failed(Option<Arc<ValueLocation>>, GetError),
}

/// Returns one entry per key. `values` must be leased or pinned.
pub(crate) async fn read(
    namespace: &Namespace,
    keys: &[Key],
    values: Vec<Resolved>,
    is_reachable: impl Fn(&ValueLocation) -> bool,
) -> Vec<Head> {
    let mut heads = Vec::with_capacity(keys.len());
    let mut unread = Vec::new();
    for (index, value) in values.into_iter().enumerate() {
        heads.push(match value {
            Err(error) => Head::Failed(None, error),
            Ok(None) => Head::Absent,
            Ok(Some(found)) if !is_reachable(&found) => Head::Unusable(found.version),
            Ok(Some(found)) if found.payload_bytes != MANIFEST_BYTES => Head::Block(found.version, None),
            Ok(Some(found)) => {
                // Only a manifest has this length. The entry is a placeholder until the manifest is read below.
                unread.push((index, found));
                Head::Absent
            }
        });
    }
    if unread.is_empty() {
        return heads;
    }
    let items = unread.iter().map(|(index, found)| (keys[*index].clone(), Ok(Some(Arc::clone(found))))).collect();
    let reads = namespace.shared().reader.get_pinned(namespace.info().id, items).await;
    for ((index, found), read) in unread.into_iter().zip(reads) {
        heads[index] = match read.map(|value| Manifest::decode(&value?.bytes)) {
            Ok(None) => Head::Unusable(found.version),
            Ok(manifest) => Head::Block(found.version, manifest),
            Err(error) => Head::Failed(Some(found), error),
        };
    }
    heads
}
