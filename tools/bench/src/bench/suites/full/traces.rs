//! A seeded trace of requests, and the ideal cache that it is compared with. A request is a set of value numbers.

use crate::bench::values::xorshift;
use std::collections::{BTreeMap, BTreeSet, HashMap};

const SEED: u64 = 0x9e37_79b9_7f4a_7c15;
/// The Zipf trace has this many times the values of the cache.
const ZIPF_VALUES_FACTOR: usize = 8;
const ZIPF_EXPONENT: f64 = 0.99;
const ZIPF_DRAWS: usize = 8;

pub(super) struct Trace {
    random: u64,
    /// The running sums of the values' weights.
    sums: Vec<f64>,
}

impl Trace {
    /// Requests of independent values, whose popularity follows Zipf's law.
    pub(super) fn zipf(cache_values: usize) -> Self {
        let weights = (1..=ZIPF_VALUES_FACTOR * cache_values).map(|rank| (rank as f64).powf(-ZIPF_EXPONENT));
        let sums = weights.scan(0.0, |sum, weight| {
            *sum += weight;
            Some(*sum)
        });
        Self { random: SEED, sums: sums.collect() }
    }

    pub(super) fn request(&mut self) -> Vec<usize> {
        let total = self.sums[self.sums.len() - 1];
        let draw = |_| {
            let point = ((xorshift(&mut self.random) >> 16) % (1 << 30)) as f64 / f64::from(1 << 30) * total;
            self.sums.partition_point(|sum| *sum < point)
        };
        (0..ZIPF_DRAWS).map(draw).collect::<BTreeSet<_>>().into_iter().collect()
    }
}

/// A cache that uses all its memory and evicts exactly the least recently used value.
pub(super) struct Lru {
    capacity: usize,
    held: usize,
    clock: u64,
    /// The time of the last use of each value.
    used: HashMap<usize, u64>,
    /// Each value and its size, by the time of its last use.
    by_use: BTreeMap<u64, (usize, usize)>,
}

impl Lru {
    pub(super) fn new(capacity: usize) -> Self {
        Self { capacity, held: 0, clock: 0, used: HashMap::new(), by_use: BTreeMap::new() }
    }

    /// Returns whether the cache has `value`. It has it afterwards.
    pub(super) fn access(&mut self, value: usize, size: usize) -> bool {
        self.clock += 1;
        let is_hit = self.used.insert(value, self.clock).and_then(|last| self.by_use.remove(&last)).is_some();
        self.by_use.insert(self.clock, (value, size));
        self.held += if is_hit { 0 } else { size };
        while self.held > self.capacity
            && let Some((_, (oldest, size))) = self.by_use.pop_first()
        {
            self.used.remove(&oldest);
            self.held -= size;
        }
        is_hit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ideal_cache_evicts_the_least_recently_used_value() {
        let mut cache = Lru::new(2);
        assert_eq!([1, 2, 1, 3, 1, 2].map(|value| cache.access(value, 1)), [false, false, true, false, true, false]);
        assert_eq!([(4, 2), (4, 2), (2, 1)].map(|(value, size)| cache.access(value, size)), [false, true, false]);
    }

    #[test]
    fn the_trace_exceeds_the_cache_and_has_distinct_values_in_a_request() {
        let mut trace = Trace::zipf(256);
        let (mut cache, mut hits, mut gets) = (Lru::new(256), 0, 0);
        for _ in 0..5_000 {
            let request = trace.request();
            assert_eq!(request.iter().collect::<BTreeSet<_>>().len(), request.len());
            gets += request.len();
            hits += request.into_iter().filter(|value| cache.access(*value, 1)).count();
        }
        assert!((40..80).contains(&(100 * hits / gets)), "{hits} of {gets}");
    }
}
