//! What each namespace gets from the cache: lookups, hits, stored and evicted bytes, and the age of victims.
//!
//! A node counts while it leads a shard. The counts go into `Status`, and `namespace_series.rs` exports them. At most
//! [`NAMED_MAX`] namespaces have their own, which bounds the number of series. A deleted one frees its place.

use parking_lot::{Mutex, RwLock};
use quarry_proto::v1;
use quarry_wire::{ids::NamespaceId, units::millis};
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

const NAMED_MAX: usize = 64;
/// The label of all further namespaces. It is not a valid name.
const OTHER: &str = "(other)";
/// Upper bounds of the buckets of the ages of victims.
pub(super) const AGE_SECONDS: [u64; 7] = [3, 10, 60, 300, 1800, 7200, 86400];

/// The meters of all namespaces.
#[derive(Default)]
pub(crate) struct Namespaces {
    named: RwLock<BTreeMap<NamespaceId, Arc<Meters>>>,
    other: Arc<Meters>,
}

/// The meters of one namespace.
#[derive(Default)]
pub(crate) struct Meters {
    pub(super) lookups: Counter,
    pub(super) hits: Counter,
    /// In memory, on disk, and late.
    pub(super) found: [Counter; 3],
    pub(crate) limited: Counter,
    pub(crate) stored_bytes: Counter,
    pub(super) evicted_bytes: Counter,
    pub(super) victims: Mutex<Victims>,
}

/// A histogram of the times between the last use of a slab and its eviction.
#[derive(Clone, Copy, Default)]
pub(super) struct Victims {
    pub(super) count: u64,
    pub(super) age_sum: Duration,
    /// The victims that were at most as old as each of [`AGE_SECONDS`].
    pub(super) buckets: [u64; AGE_SECONDS.len()],
}

#[derive(Default)]
pub(crate) struct Counter(AtomicU64);

/// The meters behind one label, and the footprints of the namespaces that share them.
pub(crate) struct Labelled {
    pub(super) name: String,
    pub(super) meters: Arc<Meters>,
    pub(super) footprints: Vec<v1::Footprint>,
}

impl Counter {
    pub(crate) fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }

    pub(super) fn read(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

impl Namespaces {
    pub(crate) fn of(&self, namespace: NamespaceId) -> Arc<Meters> {
        let find = |named: &BTreeMap<NamespaceId, Arc<Meters>>| match named.get(&namespace) {
            None if named.len() >= NAMED_MAX => Some(Arc::clone(&self.other)),
            own => own.cloned(),
        };
        if let Some(meters) = find(&self.named.read()) {
            return meters;
        }
        let mut named = self.named.write();
        find(&named).unwrap_or_else(|| Arc::clone(named.entry(namespace).or_default()))
    }

    pub(crate) fn forget(&self, is_deleted: impl Fn(NamespaceId) -> bool) {
        self.named.write().retain(|namespace, _| !is_deleted(*namespace));
    }

    /// The meters of those `namespaces` that have any counts or data, and last the shared ones.
    pub(crate) fn labelled(&self, namespaces: &BTreeMap<NamespaceId, v1::Footprint>) -> Vec<Labelled> {
        let mut all = Vec::new();
        let mut other = Labelled { name: OTHER.to_owned(), meters: Arc::clone(&self.other), footprints: Vec::new() };
        for (namespace, footprint) in namespaces {
            let is_empty = footprint.memory_bytes == 0 && footprint.metadata_bytes == 0;
            if is_empty && !self.named.read().contains_key(namespace) {
                continue;
            }
            let meters = self.of(*namespace);
            if Arc::ptr_eq(&meters, &self.other) {
                other.footprints.push(footprint.clone());
            } else {
                all.push(Labelled { name: footprint.name.clone(), meters, footprints: vec![footprint.clone()] });
            }
        }
        all.push(other);
        all
    }
}

impl Meters {
    pub(crate) fn found_by_tier(&self, memory: usize, disk: usize, late: usize) {
        self.found.iter().zip([memory, disk, late]).for_each(|(counter, count)| counter.add(count as u64));
    }

    pub(crate) fn looked_up(&self, lookups: u64, hits: u64) {
        self.lookups.add(lookups);
        self.hits.add(hits);
    }

    /// Counts one victim, which was last used `age` ago.
    pub(crate) fn evicted(&self, bytes: u64, age: Duration) {
        self.evicted_bytes.add(bytes);
        let mut victims = self.victims.lock();
        victims.count += 1;
        victims.age_sum += age;
        for (bucket, seconds) in victims.buckets.iter_mut().zip(AGE_SECONDS) {
            if age <= Duration::from_secs(seconds) {
                *bucket += 1;
            }
        }
    }
}

impl Labelled {
    /// The counts for a status reply, or `None` if all are zero.
    pub(crate) fn into_counts(self) -> Option<v1::NamespaceUse> {
        let Self { name, meters, footprints } = self;
        let victims = *meters.victims.lock();
        let counts = v1::NamespaceUse {
            name: String::new(),
            used_bytes: footprints.iter().map(|it| it.memory_bytes).sum(),
            lookups: meters.lookups.read(),
            hits: meters.hits.read(),
            limited_lookups: meters.limited.read(),
            stored_bytes: meters.stored_bytes.read(),
            evicted_bytes: meters.evicted_bytes.read(),
            victims: victims.count,
            victim_age_ms: millis(victims.age_sum),
        };
        if counts == v1::NamespaceUse::default() { None } else { Some(v1::NamespaceUse { name, ..counts }) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespaces_beyond_the_limit_share_one_series_until_a_delete_frees_a_place() {
        let namespaces = Namespaces::default();
        let footprint = |id: u32| v1::Footprint { name: id.to_string(), memory_bytes: 100, ..Default::default() };
        let mut all = BTreeMap::from_iter((0..).take(NAMED_MAX + 10).map(|id| (NamespaceId(id), footprint(id))));
        all.keys().for_each(|id| namespaces.of(*id).looked_up(2, 1));
        let row = |all: &BTreeMap<NamespaceId, v1::Footprint>, name: &str| {
            let counts = namespaces.labelled(all).into_iter().find(|it| it.name == name)?.into_counts()?;
            Some((counts.hits, counts.used_bytes))
        };
        assert_eq!(["0", "64", OTHER].map(|name| row(&all, name)), [Some((1, 100)), None, Some((10, 1_000))]);

        all.remove(&NamespaceId(0));
        namespaces.forget(|id| !all.contains_key(&id));
        assert_eq!(["0", "64", OTHER].map(|name| row(&all, name)), [None, Some((0, 100)), Some((10, 900))]);
    }
}
