//! A cache of verified descriptors, which lets repeated gets skip the resolve.
//!
//! An entry is usable only within its lease, only if it was resolved after this client's last write to the key, and
//! only if no revocation has arrived since. Callers pass in the time from the boot clock.

use super::{pending_proof::PendingProof, signatures::BatchSignature};
use crate::error::GetError;
use quarry_wire::{
    ids::{GrantId, Incarnation, NamespaceId, RegionId},
    key::Key,
    version::Version,
};
use std::{collections::HashMap, sync::Arc, time::Duration};

/// The result of resolving a key: its location, or `None` if the key has no value.
pub(crate) type Resolved = Result<Option<Arc<ValueLocation>>, GetError>;

/// The location of a value, verified against the signature of at least one holder. One from `runs.rs` is the
/// exception: it is unverified until a copy [is attested](CopyLocation::is_attested), and is never cached.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ValueLocation {
    pub(crate) version: Version,
    pub(crate) payload_bytes: u64,
    pub(crate) payload_crc: u32,
    /// Empty only for a durable value. Such a location is unsigned and never cached.
    pub(crate) copies: Vec<CopyLocation>,
    /// When the resolve request was sent.
    pub(crate) sent: Duration,
    /// The location is invalid from this time on.
    pub(crate) lease_end: Duration,
    /// The revocation epoch at verification. The location is invalid in later epochs.
    pub(crate) revocations: u64,
}

impl ValueLocation {
    /// Whether it is valid at `now` in revocation epoch `revocations`.
    pub(crate) fn is_valid(&self, now: Duration, revocations: u64) -> bool {
        now < self.lease_end && self.revocations >= revocations
    }

    /// Whether both name the same frame in the memory of some holder.
    pub(crate) fn shares_a_copy(&self, other: &Self) -> bool {
        self.copies.iter().any(|copy| other.names(self.version, copy))
    }

    /// Whether this names that very `copy`. If an earlier location did too, the copy has been in place ever since
    /// (`tests/models/src/renewal.rs`).
    pub(crate) fn names(&self, version: Version, copy: &CopyLocation) -> bool {
        let place = |copy: &CopyLocation| (copy.region, copy.incarnation, copy.offset, copy.grant);
        self.version == version && self.copies.iter().any(|own| place(own) == place(copy))
    }
}

/// A resident copy.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct CopyLocation {
    pub(crate) region: RegionId,
    pub(crate) incarnation: Incarnation,
    pub(crate) offset: u64,
    /// The grant under which it was written. A slot is used once per grant.
    pub(crate) grant: GrantId,
    /// Selects the preferred holder. Adjacent slots share the value, so that one operation can read them.
    pub(crate) spread: u64,
    pub(crate) signature: BatchSignature,
    /// `None` if the copy was proven with its reply.
    pub(crate) proof: Option<PendingProof>,
}

impl CopyLocation {
    /// Whether the copy may be read: its signature has passed, and its proof holds. Checks a pending proof.
    pub(crate) fn is_attested(&self) -> bool {
        self.signature.is_valid() && self.proof.as_ref().is_none_or(PendingProof::holds)
    }
}

#[derive(Debug)]
enum Entry {
    ValueLocation(Arc<ValueLocation>),
    /// This client wrote or deleted the key at this time. Only later resolves may be cached.
    Written(Duration),
}

#[derive(Debug)]
pub(crate) struct Cache {
    capacity: usize,
    entries: HashMap<(NamespaceId, Key), Entry>,
    /// The time of the latest evicted `Written` entry. Resolves sent up to then are not cached.
    floor: Option<Duration>,
}

impl Cache {
    pub(crate) fn new(capacity: usize) -> Self {
        Self { capacity, entries: HashMap::new(), floor: None }
    }

    /// Returns the cached location if it is valid at `now` in revocation epoch `revocations`.
    pub(crate) fn get(
        &self,
        namespace: NamespaceId,
        key: &Key,
        now: Duration,
        revocations: u64,
    ) -> Option<Arc<ValueLocation>> {
        match self.entries.get(&(namespace, key.clone())) {
            Some(Entry::ValueLocation(found)) if found.is_valid(now, revocations) => Some(Arc::clone(found)),
            _ => None,
        }
    }

    pub(crate) fn insert(&mut self, namespace: NamespaceId, key: &Key, found: &Arc<ValueLocation>, now: Duration) {
        if self.capacity == 0 || self.floor.is_some_and(|floor| found.sent <= floor) {
            return;
        }
        match self.entries.get(&(namespace, key.clone())) {
            Some(Entry::Written(at)) if found.sent <= *at => return,
            Some(Entry::ValueLocation(cached)) if cached.sent >= found.sent => return,
            _ => {}
        }
        self.make_room(now);
        self.entries.insert((namespace, key.clone()), Entry::ValueLocation(Arc::clone(found)));
    }

    /// Invalidates `keys`. Called before and after each write by this client.
    pub(crate) fn invalidate(&mut self, namespace: NamespaceId, keys: &[Key], now: Duration) {
        if self.capacity == 0 {
            return;
        }
        for key in keys {
            self.make_room(now);
            self.entries.insert((namespace, key.clone()), Entry::Written(now));
        }
    }

    /// Invalidates all keys of `namespace`.
    pub(crate) fn invalidate_namespace(&mut self, namespace: NamespaceId, now: Duration) {
        self.entries.retain(|(of, _), _| *of != namespace);
        self.floor = self.floor.max(Some(now));
    }

    /// Removes a descriptor whose read failed, unless a newer one has replaced it.
    pub(crate) fn forget(&mut self, namespace: NamespaceId, key: &Key, found: &Arc<ValueLocation>) {
        let name = (namespace, key.clone());
        if let Some(Entry::ValueLocation(cached)) = self.entries.get(&name)
            && Arc::ptr_eq(cached, found)
        {
            self.entries.remove(&name);
        }
    }

    fn make_room(&mut self, now: Duration) {
        if self.entries.len() < self.capacity {
            return;
        }
        let mut floor = self.floor;
        self.entries.retain(|_, entry| match entry {
            Entry::ValueLocation(found) => now < found.lease_end,
            Entry::Written(at) => {
                floor = floor.max(Some(*at));
                false
            }
        });
        self.floor = floor;
        if self.entries.len() >= self.capacity {
            self.entries.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAMESPACE: NamespaceId = NamespaceId(1);

    fn key(number: usize) -> Key {
        Key::new(format!("key-{number}")).unwrap()
    }
    fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }
    fn found(sent: u64, lease_end: u64) -> Arc<ValueLocation> {
        Arc::new(ValueLocation {
            version: Version::default(),
            payload_bytes: 1,
            payload_crc: 0,
            copies: Vec::new(),
            sent: at(sent),
            lease_end: at(lease_end),
            revocations: 0,
        })
    }

    #[test]
    fn a_descriptor_is_used_within_its_lease_and_not_at_its_end() {
        let mut cache = Cache::new(10);
        cache.insert(NAMESPACE, &key(1), &found(0, 100), at(1));
        assert!(cache.get(NAMESPACE, &key(1), at(99), 0).is_some());
        assert!(cache.get(NAMESPACE, &key(1), at(100), 0).is_none());
        assert!(cache.get(NamespaceId(2), &key(1), at(50), 0).is_none());
    }

    #[test]
    fn a_revocation_invalidates_cached_descriptors() {
        let mut cache = Cache::new(10);
        cache.insert(NAMESPACE, &key(1), &found(0, 100), at(1));
        assert!(cache.get(NAMESPACE, &key(1), at(2), 1).is_none());
        let again = ValueLocation { revocations: 1, ..ValueLocation::clone(&found(3, 100)) };
        cache.insert(NAMESPACE, &key(1), &Arc::new(again), at(4));
        assert!(cache.get(NAMESPACE, &key(1), at(5), 1).is_some());
        assert!(cache.get(NAMESPACE, &key(1), at(5), 2).is_none());
    }

    #[test]
    fn a_resolve_that_predates_an_own_write_is_not_cached() {
        let mut cache = Cache::new(10);
        cache.insert(NAMESPACE, &key(1), &found(0, 100), at(1));
        cache.invalidate(NAMESPACE, &[key(1)], at(10));
        assert!(cache.get(NAMESPACE, &key(1), at(11), 0).is_none());
        cache.insert(NAMESPACE, &key(1), &found(10, 100), at(20));
        assert!(cache.get(NAMESPACE, &key(1), at(20), 0).is_none(), "resolved before the write returned");
        cache.insert(NAMESPACE, &key(1), &found(11, 100), at(20));
        assert!(cache.get(NAMESPACE, &key(1), at(20), 0).is_some());
    }

    #[test]
    fn an_older_answer_does_not_replace_a_newer_one() {
        let mut cache = Cache::new(10);
        cache.insert(NAMESPACE, &key(1), &found(5, 100), at(6));
        cache.insert(NAMESPACE, &key(1), &found(4, 200), at(7));
        assert_eq!(cache.get(NAMESPACE, &key(1), at(7), 0).unwrap().lease_end, at(100));
    }

    #[test]
    fn eviction_bounds_the_cache_and_preserves_invalidations() {
        let mut cache = Cache::new(8);
        cache.invalidate(NAMESPACE, &[key(0)], at(50));
        for number in 1..100 {
            cache.insert(NAMESPACE, &key(number), &found(60, 1000), at(60));
            assert!(cache.entries.len() <= 8);
        }
        cache.insert(NAMESPACE, &key(0), &found(50, 1000), at(60));
        assert!(cache.get(NAMESPACE, &key(0), at(60), 0).is_none(), "the evicted write still sets the floor");
    }

    #[test]
    fn only_the_descriptor_that_failed_is_forgotten() {
        let mut cache = Cache::new(8);
        let (bad, good) = (found(1, 100), found(2, 100));
        cache.insert(NAMESPACE, &key(1), &bad, at(1));
        cache.insert(NAMESPACE, &key(1), &good, at(2));
        cache.forget(NAMESPACE, &key(1), &bad);
        assert!(cache.get(NAMESPACE, &key(1), at(3), 0).is_some());
        cache.forget(NAMESPACE, &key(1), &good);
        assert!(cache.get(NAMESPACE, &key(1), at(3), 0).is_none());
    }
}
