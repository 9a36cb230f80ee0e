//! A lossy record of recently leased values, which eviction tries to preserve.
//!
//! A value hashes to one bucket by its grant and slot, and a collision overwrites the older value. False negatives are
//! therefore possible, and false positives have a probability of 2^-32. Only leaders have a table, and it grows
//! with the number of values.

use parking_lot::RwLock;
use quarry_wire::{
    ids::{GrantId, SlotIndex},
    units::LogTime,
};
use std::{
    iter,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

/// Each bucket has 8 bytes: a 32-bit tag and a 32-bit time.
const BUCKETS_MIN: usize = 1 << 15;
/// Beyond that, the table has a bucket for at least every Nth value.
const VALUES_PER_BUCKET: usize = 8;
/// Log time is stored in units of 2^7 ms.
const TIME_SHIFT: u32 = 7;

#[derive(Default)]
pub(crate) struct RecentLeases(RwLock<Box<[AtomicU64]>>);

impl RecentLeases {
    /// Makes the table large enough for a shard of `values`. A table that grows forgets its leases.
    pub(crate) fn fit(&self, values: usize) {
        let buckets = (values / VALUES_PER_BUCKET).next_power_of_two().max(BUCKETS_MIN);
        if self.0.read().len() < buckets {
            let table = iter::repeat_with(AtomicU64::default).take(buckets).collect();
            let mut current = self.0.write();
            if current.len() < buckets {
                *current = table;
            }
        }
    }

    /// Records a lease of this value at `at`, with one atomic store.
    pub(crate) fn touch(&self, grant: GrantId, slot: SlotIndex, at: LogTime) {
        self.touch_all(grant, iter::once(slot), at);
    }

    /// Like [`Self::touch`], for several values of one slab.
    pub(crate) fn touch_all(&self, grant: GrantId, slots: impl Iterator<Item = SlotIndex>, at: LogTime) {
        if self.0.read().is_empty() {
            // A new leader serves leases before its first round of eviction.
            self.fit(0);
        }
        let table = self.0.read();
        for (bucket, tag) in slots.filter_map(|slot| bucket(&table, grant, slot)) {
            bucket.store(tag << 32 | coarse_time(at), Ordering::Relaxed);
        }
    }

    /// Whether a lease of this value is recorded within `span` before `now`.
    pub(crate) fn was_leased(&self, grant: GrantId, slot: SlotIndex, now: LogTime, span: Duration) -> bool {
        let table = self.0.read();
        let Some((bucket, tag)) = bucket(&table, grant, slot) else { return false };
        let found = bucket.load(Ordering::Relaxed);
        let since = coarse_time(LogTime(now.0.saturating_sub(quarry_wire::units::millis(span))));
        found != 0 && found >> 32 == tag && found & u64::from(u32::MAX) >= since
    }
}

const fn coarse_time(at: LogTime) -> u64 {
    (at.0 >> TIME_SHIFT) & u32::MAX as u64
}

/// The bucket of a value, and a 32-bit tag that distinguishes it from colliding values.
fn bucket(table: &[AtomicU64], grant: GrantId, slot: SlotIndex) -> Option<(&AtomicU64, u64)> {
    // The splitmix64 finalizer, applied to the grant and slot.
    let key = grant.sequence.number.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ u64::from(slot.0) << 32;
    let mut mixed = key ^ u64::from(grant.sequence.generation.0) << 17 ^ u64::from(grant.shard.0);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^= mixed >> 31;
    let index = usize::try_from(mixed.checked_rem(table.len() as u64)?).expect("it is below the table's length");
    Some((&table[index], mixed >> 32))
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_wire::ids::{Generation, Ordinal, ShardId};

    fn grant(number: u64) -> GrantId {
        GrantId { shard: ShardId(1), sequence: Ordinal { generation: Generation(1), number } }
    }

    #[test]
    fn only_recent_leases_are_reported() {
        let recent = RecentLeases::default();
        let (now, span) = (LogTime(1_000_000), Duration::from_secs(10));
        assert!(!recent.was_leased(grant(1), SlotIndex(0), now, span));
        for slot in 0..100 {
            recent.touch(grant(7), SlotIndex(slot), now);
        }
        let known = |number: u64, at: u64| {
            (0..100).filter(|slot| recent.was_leased(grant(number), SlotIndex(*slot), LogTime(at), span)).count()
        };
        assert!(known(7, now.0) >= 98, "collisions are rare: {}", known(7, now.0));
        assert_eq!(known(7, now.0 + 9_000), known(7, now.0));
        assert_eq!((known(7, now.0 + 10_200), known(6, now.0), known(8, now.0)), (0, 0, 0));
    }
}
