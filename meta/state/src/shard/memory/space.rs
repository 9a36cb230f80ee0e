//! The free and quarantined ranges of an extent.
//!
//! Keeps *Fresh space*: a range is allocated only if all of it is free, and freed only if none of it is.

use crate::ordered::Map;
use quarry_wire::{
    ids::{ExtentIndex, LendNumber},
    limits::extent_bytes,
    units::LogTime,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A time at which every quarantine has ended.
pub(in crate::shard) const AFTER_QUARANTINE: LogTime = LogTime(u64::MAX);

/// Disjoint, non-adjacent ranges of region offsets, with their total length.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(in crate::shard) struct Ranges {
    /// Maps each range's start to its end.
    ends: Map<u64, u64>,
    total: u64,
}

impl Ranges {
    pub(in crate::shard) fn of(start: u64, bytes: u64) -> Self {
        Self { ends: [(start, start + bytes)].into_iter().collect(), total: bytes }
    }
    pub(in crate::shard) const fn total(&self) -> u64 {
        self.total
    }
    pub(in crate::shard) fn iter(&self) -> impl Iterator<Item = (u64, u64)> {
        self.ends.iter().map(|(start, end)| (*start, end - start))
    }
    /// The lowest offset at which `bytes` fit.
    pub(in crate::shard) fn first_fit(&self, bytes: u64) -> Option<u64> {
        if self.total < bytes {
            return None;
        }
        self.ends.iter().find(|(start, end)| *end - *start >= bytes).map(|(start, _)| *start)
    }
    fn around(&self, start: u64, bytes: u64) -> Option<(u64, u64)> {
        let end = start.checked_add(bytes)?;
        let (from, to) = self.ends.at_or_before(&start)?;
        (end <= *to).then_some((*from, *to))
    }
    /// The start and length of the range that contains `at`.
    pub(in crate::shard) fn run(&self, at: u64) -> Option<(u64, u64)> {
        let (from, to) = self.around(at, 1)?;
        Some((from, to - from))
    }
    /// The bytes that whole slots can use.
    pub(in crate::shard) fn slot_bytes(&self, slot: u64) -> u64 {
        self.iter().map(|(_, bytes)| bytes / slot * slot).sum()
    }
    pub(in crate::shard) fn contains(&self, start: u64, bytes: u64) -> bool {
        self.around(start, bytes).is_some()
    }
    /// Removes a range. Returns false and changes nothing unless the set contains all of it.
    pub(in crate::shard) fn take(&mut self, start: u64, bytes: u64) -> bool {
        let Some((from, to)) = self.around(start, bytes) else { return false };
        self.ends.remove(&from);
        if from < start {
            self.ends.insert(from, start);
        }
        if start + bytes < to {
            self.ends.insert(start + bytes, to);
        }
        self.total -= bytes;
        true
    }
    /// Inserts a range, merging it with its neighbours.
    ///
    /// # Panics
    /// If it overlaps an existing range. Such a double free violates *Fresh space*.
    pub(in crate::shard) fn put(&mut self, start: u64, bytes: u64) {
        let mut from = start;
        let mut to = start + bytes;
        if let Some((before, end)) = self.ends.at_or_before(&start).map(|(before, end)| (*before, *end)) {
            assert!(end <= start, "Fresh space: a range is freed twice");
            if end == start {
                from = before;
            }
        }
        if let Some((after, end)) = self.ends.at_or_after(&start).map(|(after, end)| (*after, *end)) {
            assert!(after >= to, "Fresh space: a range is freed twice");
            if after == to {
                self.ends.remove(&after);
                to = end;
            }
        }
        self.ends.insert(from, to);
        self.total += bytes;
    }
}

/// Freed memory that cannot be reused yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(in crate::shard) struct QuarantinedRange {
    pub(in crate::shard) bytes: u64,
    /// Free again at this log time.
    pub(in crate::shard) until: LogTime,
}

/// An extent that this shard holds.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(in crate::shard) struct Extent {
    pub(in crate::shard) lend: LendNumber,
    /// Offset within the region.
    pub(in crate::shard) start: u64,
    pub(in crate::shard) bytes: u64,
    pub(in crate::shard) free: Ranges,
    /// Keyed by start offset.
    pub(in crate::shard) quarantined: Map<u64, QuarantinedRange>,
}

impl Extent {
    /// A wholly free extent; `None` if a region of `region_bytes` has no such extent.
    pub(in crate::shard) fn new(lend: LendNumber, index: ExtentIndex, region_bytes: u64) -> Option<Self> {
        let bytes = extent_bytes(region_bytes);
        let start = u64::from(index.0).checked_mul(bytes)?;
        let fits = bytes > 0 && start.checked_add(bytes)? <= region_bytes;
        if !fits {
            return None;
        }
        Some(Self { lend, start, bytes, free: Ranges::of(start, bytes), quarantined: Map::new() })
    }
    pub(in crate::shard) fn is_inside(&self, start: u64, bytes: u64) -> bool {
        start >= self.start && start.checked_add(bytes).is_some_and(|end| end <= self.start + self.bytes)
    }
    /// Bytes that are granted or hold copies.
    pub(in crate::shard) fn live_bytes(&self) -> u64 {
        self.bytes - self.free.total() - self.quarantined_bytes()
    }
    pub(in crate::shard) fn quarantined_bytes(&self) -> u64 {
        self.quarantined.values().map(|range| range.bytes).sum()
    }
    /// The union of the free and quarantined ranges.
    pub(in crate::shard) fn free_after_quarantine(&self) -> Ranges {
        self.free_by(AFTER_QUARANTINE)
    }
    /// The ranges that are free at `time`.
    pub(in crate::shard) fn free_by(&self, time: LogTime) -> Ranges {
        let mut free = self.free.clone();
        for (start, range) in self.quarantined.iter().filter(|(_, range)| range.until <= time) {
            free.put(*start, range.bytes);
        }
        free
    }
    pub(in crate::shard) fn is_all_free(&self) -> bool {
        self.free.total() == self.bytes
    }
    /// Frees everything without quarantine: the region's contents are lost, so no reader can access them.
    pub(in crate::shard) fn void(&mut self) {
        self.free = Ranges::of(self.start, self.bytes);
        self.quarantined.clear();
    }
}

/// Memory usage counters.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Space {
    /// Extents lent to the shard.
    pub extents: u64,
    /// Total size of the extents.
    pub bytes: u64,
    /// Bytes free.
    pub free_bytes: u64,
    /// Bytes of slots granted and not yet committed.
    pub granted_bytes: u64,
    /// Number of granted slots.
    pub granted_slots: u64,
    /// Bytes of slots that hold a current copy.
    pub committed_bytes: u64,
    /// Number of committed slots.
    pub committed_slots: u64,
    /// Bytes of slots that hold a superseded copy retained by a pin.
    pub pinned_bytes: u64,
    /// Number of slots retained only by pins.
    pub pinned_slots: u64,
    /// Bytes in quarantine.
    pub quarantined_bytes: u64,
}

/// [`Space`] of a whole shard, and by region.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SpaceOf {
    /// All regions together.
    pub total: Space,
    /// Each region.
    pub regions: BTreeMap<quarry_wire::ids::RegionId, Space>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn ranges_match_a_bitmap_model(steps in proptest::collection::vec((0u64..32, 1u64..8, any::<bool>()), 1..200)) {
            let mut ranges = Ranges::of(0, 40);
            let mut bits = [true; 40];
            for (start, bytes, take) in steps {
                let span = usize::try_from(start).unwrap()..usize::try_from(start + bytes).unwrap();
                if take {
                    let all = bits[span.clone()].iter().all(|bit| *bit);
                    prop_assert_eq!(ranges.contains(start, bytes), all);
                    prop_assert_eq!(ranges.take(start, bytes), all);
                    if all { bits[span].fill(false) }
                } else if bits[span.clone()].iter().all(|bit| !*bit) {
                    ranges.put(start, bytes);
                    bits[span].fill(true);
                }
                prop_assert_eq!(ranges.total(), bits.iter().filter(|bit| **bit).count() as u64);
                let runs = bits.chunk_by(|one, other| one == other).filter(|run| run[0]).count();
                prop_assert_eq!(ranges.iter().count(), runs, "neighbours are joined");
                let fits = |at: u64| {
                    let span = usize::try_from(at).unwrap()..usize::try_from(at + bytes).unwrap();
                    span.end <= 40 && bits[span].iter().all(|bit| *bit)
                };
                prop_assert_eq!(ranges.first_fit(bytes), (0..40).find(|at| fits(*at)));
            }
        }
    }
}
