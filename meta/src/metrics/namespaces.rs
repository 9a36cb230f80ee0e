//! What each namespace gets from the cache: lookups, hits, stored and evicted bytes, and the age of victims.
//!
//! A node counts while it leads a shard. The counts go to the exporter and into `Status`. An exporter never drops a
//! series, so only the first [`NAMED_MAX`] names have their own.

use ::metrics::{
    Gauge, Histogram, Unit, counter, describe_counter, describe_gauge, describe_histogram, gauge, histogram,
};
use parking_lot::RwLock;
use quarry_proto::v1;
use quarry_wire::units::millis;
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

const LOOKUPS: &str = "quarry_meta_namespace_lookups_total";
const HITS: &str = "quarry_meta_namespace_hits_total";
const FOUND: &str = "quarry_meta_namespace_values_found_total";
const LIMITED: &str = "quarry_meta_namespace_limited_lookups_total";
const STORED_BYTES: &str = "quarry_meta_namespace_stored_bytes_total";
const EVICTED_BYTES: &str = "quarry_meta_namespace_evicted_bytes_total";
const VICTIM_AGE: &str = "quarry_meta_namespace_victim_age_seconds";
const USED_BYTES: &str = "quarry_meta_namespace_used_bytes";

const NAMED_MAX: usize = 64;
/// The label of all further namespaces. It is not a valid name.
const OTHER: &str = "(other)";

pub(super) fn describe() {
    describe_counter!(
        LOOKUPS,
        Unit::Count,
        "Blocks that engines looked up in a cache namespace, and keys that other clients resolved or pinned there."
    );
    describe_counter!(HITS, Unit::Count, "Those of the lookups that found their block or value.");
    describe_counter!(
        FOUND,
        Unit::Count,
        "Values that calls found while a disk tier held any, by tier: memory, disk, late (on disk, but not loaded in time)."
    );
    describe_counter!(LIMITED, Unit::Count, "Calls of lookups that the limits of pins cut short.");
    describe_counter!(STORED_BYTES, Unit::Bytes, "Memory of the committed values, all copies counted.");
    describe_counter!(EVICTED_BYTES, Unit::Bytes, "Memory that eviction took from the namespace, all copies counted.");
    describe_histogram!(VICTIM_AGE, Unit::Seconds, "Time between the last use of a slab and its eviction.");
    describe_gauge!(
        USED_BYTES,
        Unit::Bytes,
        "Granted, committed and pinned memory of the namespace, in the shards that this node leads."
    );
}

/// The meters of all namespaces.
pub(crate) struct Namespaces(RwLock<BTreeMap<String, Arc<Meters>>>);

/// The meters of one namespace.
pub(crate) struct Meters {
    name: String,
    lookups: Counter,
    hits: Counter,
    /// In memory, on disk, and late.
    found: [::metrics::Counter; 3],
    pub(crate) limited: Counter,
    pub(crate) stored_bytes: Counter,
    evicted_bytes: Counter,
    victims: AtomicU64,
    victim_age_ms: AtomicU64,
    victim_age: Histogram,
    used_bytes: Gauge,
}

/// An exported counter that can be read.
pub(crate) struct Counter(AtomicU64, ::metrics::Counter);

impl Counter {
    pub(crate) fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
        self.1.increment(count);
    }

    fn read(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

impl Default for Namespaces {
    fn default() -> Self {
        Self(RwLock::new(BTreeMap::from([(OTHER.to_owned(), Arc::new(Meters::new(OTHER)))])))
    }
}

impl Namespaces {
    pub(crate) fn of(&self, name: &str) -> Arc<Meters> {
        let find = |all: &BTreeMap<String, Arc<Meters>>| match all.get(name) {
            None if all.len() > NAMED_MAX => all.get(OTHER).cloned(),
            named => named.cloned(),
        };
        if let Some(meters) = find(&self.0.read()) {
            return meters;
        }
        let mut all = self.0.write();
        find(&all)
            .unwrap_or_else(|| Arc::clone(all.entry(name.to_owned()).or_insert_with(|| Arc::new(Meters::new(name)))))
    }

    /// Sets the gauges from the `used` bytes by name, and returns the counts of every namespace that has any.
    #[expect(clippy::cast_precision_loss, reason = "gauges are floating point; bytes stay far below 2^53")]
    pub(crate) fn measure(&self, used: impl IntoIterator<Item = (String, u64)>) -> Vec<v1::NamespaceUse> {
        let mut totals: BTreeMap<String, u64> = BTreeMap::new();
        for (name, bytes) in used {
            *totals.entry(self.of(&name).name.clone()).or_default() += bytes;
        }
        let read = |meters: &Arc<Meters>| {
            let used_bytes = totals.get(&meters.name).copied().unwrap_or(0);
            meters.used_bytes.set(used_bytes as f64);
            let counts = meters.counts(used_bytes);
            if counts == v1::NamespaceUse::default() {
                return None;
            }
            Some(v1::NamespaceUse { name: meters.name.clone(), ..counts })
        };
        self.0.read().values().filter_map(read).collect()
    }
}

impl Meters {
    pub(crate) fn found_by_tier(&self, memory: usize, disk: usize, late: usize) {
        self.found.iter().zip([memory, disk, late]).for_each(|(counter, count)| counter.increment(count as u64));
    }

    fn new(name: &str) -> Self {
        let labels = [("namespace", name.to_owned())];
        let counter = |metric: &'static str| Counter(AtomicU64::new(0), counter!(metric, &labels));
        Self {
            name: name.to_owned(),
            lookups: counter(LOOKUPS),
            hits: counter(HITS),
            found: ["memory", "disk", "late"]
                .map(|tier| counter!(FOUND, "namespace" => name.to_owned(), "tier" => tier)),
            limited: counter(LIMITED),
            stored_bytes: counter(STORED_BYTES),
            evicted_bytes: counter(EVICTED_BYTES),
            victims: AtomicU64::new(0),
            victim_age_ms: AtomicU64::new(0),
            victim_age: histogram!(VICTIM_AGE, &labels),
            used_bytes: gauge!(USED_BYTES, &labels),
        }
    }

    pub(crate) fn looked_up(&self, lookups: u64, hits: u64) {
        self.lookups.add(lookups);
        self.hits.add(hits);
    }

    /// Counts one victim, which was last used `age` ago.
    pub(crate) fn evicted(&self, bytes: u64, age: Duration) {
        self.evicted_bytes.add(bytes);
        self.victims.fetch_add(1, Ordering::Relaxed);
        self.victim_age_ms.fetch_add(millis(age), Ordering::Relaxed);
        self.victim_age.record(age);
    }

    fn counts(&self, used_bytes: u64) -> v1::NamespaceUse {
        v1::NamespaceUse {
            name: String::new(),
            used_bytes,
            lookups: self.lookups.read(),
            hits: self.hits.read(),
            limited_lookups: self.limited.read(),
            stored_bytes: self.stored_bytes.read(),
            evicted_bytes: self.evicted_bytes.read(),
            victims: self.victims.load(Ordering::Relaxed),
            victim_age_ms: self.victim_age_ms.load(Ordering::Relaxed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespaces_beyond_the_limit_share_one_series() {
        let namespaces = Namespaces::default();
        let names = || (0..NAMED_MAX + 10).map(|number| number.to_string());
        names().for_each(|name| namespaces.of(&name).looked_up(2, 1));
        let counts = namespaces.measure(names().map(|name| (name, 100)));
        let row = |index: usize| (&*counts[index].name, counts[index].hits, counts[index].used_bytes);
        assert_eq!((counts.len(), row(0), row(1)), (NAMED_MAX + 1, (OTHER, 10, 1_000), ("0", 1, 100)));
    }
}
