//! Maps a value to its slab pool.

use crate::{
    error::PutError,
    write::{put_options::Terms, slots::slot_size_for},
};
use quarry_wire::{
    ids::{NamespaceId, ShardId},
    key::Key,
};

/// The properties that all frames of a slab pool share.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct SlabPoolKey {
    pub(crate) namespace: NamespaceId,
    pub(crate) shard: ShardId,
    pub(crate) slot_size: u32,
    pub(crate) terms: Terms,
    /// The shard count under which the keys belong to `shard`.
    pub(crate) shards: u32,
}

impl SlabPoolKey {
    /// The pool for a value with this key and size.
    pub(crate) fn of(
        namespace: NamespaceId,
        terms: Terms,
        key: &Key,
        payload_bytes: u64,
        shards: u32,
    ) -> Result<Self, PutError> {
        let slot_size = slot_size_for(key.as_bytes().len(), payload_bytes)
            .map_err(|limit| PutError::TooLarge { limit, found: payload_bytes })?;
        Ok(Self { namespace, shard: key.shard(namespace, shards), slot_size, terms, shards })
    }

    /// The pool for `key` after the shard count has changed.
    pub(crate) fn resharded(self, key: &Key, shards: u32) -> Self {
        Self { shard: key.shard(self.namespace, shards), shards, ..self }
    }
}
