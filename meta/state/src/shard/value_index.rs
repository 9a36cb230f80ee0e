//! The index from keys to the slots of their values.
//!
//! A large index does not fit into the processor's cache, and a key's bytes lie behind a pointer. Each entry therefore
//! repeats the start of its key, which decides nearly all comparisons without a second cache miss.

use super::{ValueKey, ValueRef};
use crate::{
    invariant::{Invariant, Violation},
    ordered::Map,
};
use quarry_wire::{ids::NamespaceId, key::Key};
use serde::{
    Deserialize, Deserializer, Serialize,
    de::{MapAccess, Visitor},
};
use std::{
    fmt,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    ops::Bound,
};

/// The parts of one group of blocks share their first 16 bytes.
const INLINE_BYTES: usize = 20;
/// A smaller index stays in the processor's cache.
const PREFETCH_VALUES_MIN: usize = 100_000;
/// The paths of many more keys would displace each other.
const PREFETCH_KEYS_MAX: usize = 256;

/// Has the order and the encoding of a map with [`ValueKey`]s as its keys.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
#[serde(transparent)]
pub(super) struct ValueIndex {
    entries: Map<IndexKey, ValueRef>,
    /// The decoded slots, each with the hash of its key. Empty after [`Self::link`].
    ///
    /// A snapshot stores each key twice. Keeping this second copy would nearly double the memory of long keys.
    #[serde(skip)]
    unlinked: Vec<(ValueRef, u64)>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(into = "ValueKey")]
struct IndexKey {
    /// The namespace and the first bytes of the key, big-endian and padded with zeros.
    start: [u64; 3],
    key: Key,
}

impl IndexKey {
    const fn namespace(&self) -> NamespaceId {
        NamespaceId((self.start[0] >> 32) as u32)
    }
}

impl From<ValueKey> for IndexKey {
    fn from(ValueKey { namespace, key }: ValueKey) -> Self {
        let mut words = [[0; 8]; 3];
        let (id, inline) = words.as_flattened_mut().split_at_mut(size_of::<NamespaceId>());
        id.copy_from_slice(&namespace.0.to_be_bytes());
        let length = key.as_bytes().len().min(INLINE_BYTES);
        inline[..length].copy_from_slice(&key.as_bytes()[..length]);
        Self { start: words.map(u64::from_be_bytes), key }
    }
}

impl From<IndexKey> for ValueKey {
    fn from(entry: IndexKey) -> Self {
        Self::new(entry.namespace(), entry.key)
    }
}

impl<'de> Deserialize<'de> for ValueIndex {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(UnlinkedVisitor)
    }
}

struct UnlinkedVisitor;

impl<'de> Visitor<'de> for UnlinkedVisitor {
    type Value = ValueIndex;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a map from keys to slots")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut stored: A) -> Result<ValueIndex, A::Error> {
        let mut index = ValueIndex::default();
        while let Some((key, slot)) = stored.next_entry::<ValueKey, ValueRef>()? {
            index.unlinked.push((slot, hash_of(&key)));
        }
        Ok(index)
    }
}

fn hash_of(key: &ValueKey) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one((key.namespace.0, &key.key))
}

impl ValueIndex {
    /// Completes a decoded index with the keys of the slots' records, whose bytes it then shares.
    pub(super) fn link(&mut self, key_of: impl Fn(ValueRef) -> Option<ValueKey>) -> Result<(), Violation> {
        for (slot, hash) in std::mem::take(&mut self.unlinked) {
            let Some(key) = key_of(slot).filter(|key| hash_of(key) == hash) else {
                let detail = format!("a key is at {slot:?}, which is not its record");
                return Err(Violation { invariant: Invariant::NoPartialCopies, detail });
            };
            self.insert(key, slot);
        }
        Ok(())
    }

    pub(super) const fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn get(&self, key: &ValueKey) -> Option<&ValueRef> {
        self.entries.get(&IndexKey::from(key.clone()))
    }

    pub(super) fn contains_key(&self, key: &ValueKey) -> bool {
        self.get(key).is_some()
    }

    /// Speeds up the calls for `keys` that follow, and changes nothing.
    pub(super) fn prefetch<'a>(&self, namespace: NamespaceId, keys: impl Iterator<Item = &'a Key>) {
        if self.len() >= PREFETCH_VALUES_MIN {
            let keys = Vec::from_iter(
                keys.take(PREFETCH_KEYS_MAX).map(|key| IndexKey::from(ValueKey::new(namespace, key.clone()))),
            );
            self.entries.prefetch(&keys, |entry| entry.start[0]);
        }
    }

    /// Returns the previous slot.
    pub(super) fn insert(&mut self, key: ValueKey, slot: ValueRef) -> Option<ValueRef> {
        self.entries.insert(key.into(), slot)
    }

    pub(super) fn remove(&mut self, key: &ValueKey) -> Option<ValueRef> {
        self.entries.remove(&IndexKey::from(key.clone()))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (NamespaceId, &Key, ValueRef)> {
        self.iter_from(Bound::Unbounded)
    }

    pub(super) fn iter_from(&self, lower: Bound<ValueKey>) -> impl Iterator<Item = (NamespaceId, &Key, ValueRef)> {
        let entries = self.entries.range((lower.map(IndexKey::from), Bound::Unbounded));
        entries.map(|(entry, slot)| (entry.namespace(), &entry.key, *slot))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_have_the_order_and_the_encoding_of_their_keys() {
        let mut keys = Vec::new();
        for namespace in [1, 256, u32::MAX].map(NamespaceId) {
            for length in [0, 3, 4, 12, INLINE_BYTES - 1, INLINE_BYTES] {
                for end in [&[0][..], &[0, 0], &[0, 1], &[7], &[255]] {
                    keys.push((namespace, Key::new([&vec![7; length][..], end].concat()).unwrap()));
                }
            }
        }
        let value_key = |(namespace, key): &(NamespaceId, Key)| ValueKey::new(*namespace, key.clone());
        for one in &keys {
            let entry = IndexKey::from(value_key(one));
            assert_eq!(postcard::to_allocvec(&entry), postcard::to_allocvec(one));
            assert_eq!(postcard::to_allocvec(&value_key(one)), postcard::to_allocvec(one));
            assert!(keys.iter().all(|other| entry.cmp(&value_key(other).into()) == one.cmp(other)), "{one:?}");
            assert!(keys.iter().all(|other| value_key(one).cmp(&value_key(other)) == one.cmp(other)), "{one:?}");
        }
    }
}
