//! A map that evicts its least recently used entries. No I/O.

use std::{collections::BTreeMap, sync::Arc};

/// Every entry has a charge in bytes. The owner evicts down to a limit of its choice.
pub(crate) struct Lru<K, V> {
    entries: BTreeMap<Arc<K>, Entry<V>>,
    by_use: BTreeMap<u64, Arc<K>>,
    uses: u64,
    bytes: u64,
}

struct Entry<V> {
    value: V,
    bytes: u64,
    last_use: u64,
}

impl<K, V> Default for Lru<K, V> {
    fn default() -> Self {
        Self { entries: BTreeMap::new(), by_use: BTreeMap::new(), uses: 0, bytes: 0 }
    }
}

impl<K: Ord, V> Lru<K, V> {
    /// The charge of all entries.
    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns an entry and marks it as used.
    pub(crate) fn get(&mut self, key: &K) -> Option<&V> {
        let entry = self.entries.get_mut(key)?;
        let key = self.by_use.remove(&entry.last_use).expect("every entry has a last use");
        self.uses += 1;
        entry.last_use = self.uses;
        self.by_use.insert(self.uses, key);
        Some(&entry.value)
    }

    /// Returns the value that the new one replaces.
    pub(crate) fn insert(&mut self, key: K, value: V, bytes: u64) -> Option<V> {
        let replaced = self.remove(&key);
        let key = Arc::new(key);
        self.uses += 1;
        self.bytes += bytes;
        self.by_use.insert(self.uses, Arc::clone(&key));
        self.entries.insert(key, Entry { value, bytes, last_use: self.uses });
        replaced
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        let entry = self.entries.remove(key)?;
        self.by_use.remove(&entry.last_use);
        self.bytes -= entry.bytes;
        Some(entry.value)
    }

    /// Removes the entries whose keys are not wanted, and returns their values.
    pub(crate) fn remove_unless(&mut self, is_wanted: impl Fn(&K) -> bool) -> Vec<V> {
        let unwanted: Vec<Arc<K>> = self.entries.keys().filter(|key| !is_wanted(key)).cloned().collect();
        unwanted.iter().filter_map(|key| self.remove(key)).collect()
    }

    /// Evicts entries until the rest take at most `bytes`, and returns their values.
    pub(crate) fn shrink_to(&mut self, bytes: u64) -> Vec<V> {
        let mut evicted = Vec::new();
        while self.bytes > bytes
            && let Some((_, oldest)) = self.by_use.pop_first()
        {
            evicted.extend(self.remove(&oldest));
        }
        evicted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_used_entries_are_evicted_first() {
        let mut lru = Lru::default();
        for key in ['a', 'b', 'c', 'd'] {
            lru.insert(key, key, 10);
        }
        assert_eq!(lru.get(&'a'), Some(&'a'));
        assert_eq!(lru.insert('b', 'B', 15), Some('b'));
        assert_eq!(lru.shrink_to(45), []);
        assert_eq!(lru.shrink_to(34), ['c', 'd']);
        assert_eq!((lru.bytes(), lru.get(&'c')), (25, None));
        assert_eq!(lru.shrink_to(0), ['a', 'B']);
        assert!(lru.entries.is_empty() && lru.by_use.is_empty());
    }
}
