//! Finds many values in memory, and searches the index for few of them.
//!
//! A prompt's values were written side by side. So the next key is usually in the slot after the last one, which costs
//! one comparison instead of a search with its cache misses.

use super::{
    BatchRef, Shard, ValueKey,
    writes::grants::{Slab, Slot},
};
use quarry_wire::{
    grant::Grant,
    ids::{NamespaceId, SlotIndex},
    key::Key,
    limits::COPIES_MAX,
    page::Content,
    version::Version,
};
use std::array;

/// Finds the keys of one namespace. Their order affects only the speed.
#[derive(Debug)]
pub struct Cursor<'a> {
    shard: &'a Shard,
    namespace: NamespaceId,
    /// The slots to try first, the likelier one in front. Parts of two sizes alternate between two slabs.
    guesses: [Option<(&'a Slab, SlotIndex)>; 2],
}

/// The current value of a key, with at least one copy in memory.
#[derive(Clone, Copy, Debug)]
pub struct ResidentValue<'a> {
    /// The grant of its slab.
    pub grant: &'a Grant,
    /// Its slot in the slab.
    pub slot: SlotIndex,
    /// The current version.
    pub version: Version,
    /// The kind, length and CRC of its payload.
    pub content: Content,
    /// For each holder of the grant that has a copy, the batch and the index of the leaf that attest it.
    pub leaves: [Option<(BatchRef, u32)>; COPIES_MAX],
}

impl<'a> Cursor<'a> {
    /// Creates a cursor that has no guess yet.
    #[must_use]
    pub const fn new(shard: &'a Shard, namespace: NamespaceId) -> Self {
        Self { shard, namespace, guesses: [None; 2] }
    }

    /// The value that [`Shard::resolve`] returns for `key`, if it is in memory.
    pub fn find(&mut self, key: &Key) -> Option<ResidentValue<'a>> {
        let [first, second] = self.guesses;
        self.try_slot(key, first, second)
            .or_else(|| self.try_slot(key, second, first))
            .or_else(|| self.try_slot(key, self.search_index(key), first))
    }

    fn search_index(&self, key: &Key) -> Option<(&'a Slab, SlotIndex)> {
        let value = self.shard.values.get(&ValueKey::new(self.namespace, key.clone()))?;
        Some((&**self.shard.slabs.get(&value.grant())?, value.slot))
    }

    /// Returns the current value of `key` if it is at `place`. The next guesses are then the following slot and `other`.
    fn try_slot(
        &mut self,
        key: &Key,
        place: Option<(&'a Slab, SlotIndex)>,
        other: Option<(&'a Slab, SlotIndex)>,
    ) -> Option<ResidentValue<'a>> {
        let (slab, slot) = place?;
        let record = slab.records.get(&slot).filter(|record| record.key == *key)?;
        // A record outlives its value, and a pinned slot holds a version that was replaced or deleted.
        let leaves: [_; COPIES_MAX] = array::from_fn(|holder| match slab.slot(holder, slot)? {
            Slot::Committed { batch, leaf } => Some((batch, leaf)),
            Slot::Granted | Slot::Gone | Slot::Pinned { .. } => None,
        });
        if leaves.iter().all(Option::is_none) {
            return None;
        }

        self.guesses = [Some((slab, SlotIndex(slot.0 + 1))), other];
        Some(ResidentValue { grant: &slab.grant, slot, version: record.version, content: record.content(), leaves })
    }
}
