//! Seeded traces of requests, and the ideal cache that they are compared with. A request is a set of value numbers.

use crate::bench::values::xorshift;
use std::collections::{BTreeMap, BTreeSet, HashMap};

const SEED: u64 = 0x9e37_79b9_7f4a_7c15;
/// The Zipf trace has this many times the values of the cache.
const ZIPF_VALUES_FACTOR: usize = 8;
const ZIPF_EXPONENT: f64 = 0.99;
const ZIPF_DRAWS: usize = 8;
/// One chat is open for every N values of the cache.
const VALUES_PER_CHAT: usize = 16;
/// A chat ends after one in N turns, or at [`CHAT_BLOCKS_MAX`].
const CHAT_TURNS: usize = 4;
const CHAT_BLOCKS_MAX: usize = 60;

pub(super) struct Trace {
    random: u64,
    kind: Kind,
}

enum Kind {
    /// The running sums of the values' weights.
    Zipf(Vec<f64>),
    /// The blocks of each open chat, and the number of the next new block.
    Chats(Vec<Vec<usize>>, usize),
}

impl Trace {
    /// Requests of independent values, whose popularity follows Zipf's law.
    pub(super) fn zipf(cache_values: usize) -> Self {
        let weights = (1..=ZIPF_VALUES_FACTOR * cache_values).map(|rank| (rank as f64).powf(-ZIPF_EXPONENT));
        let sums = weights.scan(0.0, |sum, weight| {
            *sum += weight;
            Some(*sum)
        });
        Self { random: SEED, kind: Kind::Zipf(sums.collect()) }
    }

    /// Turns of random chats. A turn adds 1 to 4 blocks, or 2 to 8 if it is the first, and reads the whole chat.
    pub(super) fn chats(cache_values: usize) -> Self {
        Self { random: SEED, kind: Kind::Chats(vec![Vec::new(); cache_values / VALUES_PER_CHAT], 0) }
    }

    pub(super) fn request(&mut self) -> Vec<usize> {
        let random = &mut self.random;
        let mut below = |end: usize| usize::try_from((xorshift(random) >> 16) % end as u64).expect("below a usize");
        match &mut self.kind {
            Kind::Zipf(sums) => {
                let draw = |_| {
                    let point = below(1 << 30) as f64 / f64::from(1 << 30) * sums[sums.len() - 1];
                    sums.partition_point(|sum| *sum < point)
                };
                (0..ZIPF_DRAWS).map(draw).collect::<BTreeSet<_>>().into_iter().collect()
            }
            Kind::Chats(chats, next) => {
                let index = below(chats.len());
                let chat = &mut chats[index];
                let added = if chat.is_empty() { 2 + below(7) } else { 1 + below(4) };
                chat.extend(*next..*next + added);
                *next += added;
                let is_over = below(CHAT_TURNS) == 0 || chat.len() >= CHAT_BLOCKS_MAX;
                if is_over { std::mem::take(chat) } else { chat.clone() }
            }
        }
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
    fn both_traces_exceed_the_cache_and_have_distinct_values_in_a_request() {
        for mut trace in [Trace::zipf(256), Trace::chats(256)] {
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
}
