//! Warm ranges: memory of ended grants whose lanes may still be open. The planner uses them last, because arming a new
//! grant there closes the lane and aborts its writer's other operations.
//!
//! This is only a planning hint: apply never reads it, snapshots omit it and state equality ignores it.

use crate::{
    cow_arc::CowArc,
    ordered::Map,
    shard::writes::grants::{Phase, Slab},
};
use quarry_wire::{ids::ExtentId, limits::LANE_LIFE_MAX, units::LogTime};
use std::time::Duration;

/// Expiry times are rounded up to this step, so that adjacent ranges with similar times merge.
const STEP: Duration = Duration::from_secs(2);
const STEP_MS: u64 = STEP.as_secs() * 1000;

/// The warm ranges of all extents.
#[derive(Clone, Debug, Default)]
pub(in crate::shard) struct Warm(Map<ExtentId, Places>);

impl PartialEq for Warm {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}
impl Eq for Warm {}

/// The disjoint warm ranges of one extent, keyed by start offset.
#[derive(Clone, Debug, Default)]
struct Places(Map<u64, Place>);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Place {
    end: u64,
    /// The time by which all lanes over this range have closed.
    cold_at: LogTime,
}

impl Warm {
    /// Recomputes the warm ranges from the slabs.
    pub(in crate::shard) fn of<'a>(slabs: impl Iterator<Item = &'a CowArc<Slab>>) -> Self {
        let mut ended: Vec<(LogTime, &Slab)> = Vec::new();
        for slab in slabs {
            if let Phase::Closed { at } | Phase::Expired { at } = slab.phase {
                ended.push((at, slab));
            }
        }
        ended.sort_by_key(|(at, slab)| (*at, slab.grant.id.sequence));
        let mut warm = Self::default();
        for (at, slab) in ended {
            warm.ended(slab, at);
        }
        warm
    }

    /// Marks the ranges of `slab` as warm after its grant ended at `at`.
    pub(in crate::shard) fn ended(&mut self, slab: &Slab, at: LogTime) {
        let cold_at = LogTime(at.after(LANE_LIFE_MAX).0.next_multiple_of(STEP_MS));
        for holder in &slab.grant.holders {
            let span = slab.grant.span(holder);
            self.0.or_default(Slab::extent(holder)).note(span.start, Place { end: span.end, cold_at }, at);
        }
    }

    /// The first offset within a free range at which `bytes` are cold at `at`.
    pub(in crate::shard) fn cold_fit(
        &self,
        extent: ExtentId,
        (start, length): (u64, u64),
        bytes: u64,
        at: LogTime,
    ) -> Option<u64> {
        match self.0.get(&extent) {
            None => (length >= bytes).then_some(start),
            Some(places) => places.cold_fit(start, start + length, bytes, at),
        }
    }

    /// Drops the warm ranges of `extent`.
    pub(in crate::shard) fn forget(&mut self, extent: ExtentId) {
        self.0.remove(&extent);
    }
}

impl Places {
    /// Inserts a range, overwriting any overlap.
    fn note(&mut self, mut start: u64, mut place: Place, at: LogTime) {
        let before = self.0.before(&start).map(|(before, old)| (*before, *old));
        if let Some((before, old)) = before
            && old.end > start
        {
            self.0.insert(before, Place { end: start, ..old });
            if old.end > place.end {
                self.0.insert(place.end, old);
            }
        }
        while let Some((inside, old)) = self.0.at_or_after(&start).map(|(inside, old)| (*inside, *old))
            && inside < place.end
        {
            self.0.remove(&inside);
            if old.end > place.end {
                self.0.insert(place.end, old);
            }
        }
        // Merge matching neighbours and drop cold ones to keep the map small.
        if let Some((before, old)) = self.0.before(&start).map(|(before, old)| (*before, *old)) {
            if old.end == start && old.cold_at == place.cold_at {
                self.0.remove(&before);
                start = before;
            } else if old.cold_at <= at {
                self.0.remove(&before);
            }
        }
        if let Some((after, old)) = self.0.at_or_after(&place.end).map(|(after, old)| (*after, *old)) {
            if after == place.end && old.cold_at == place.cold_at {
                self.0.remove(&after);
                place.end = old.end;
            } else if old.cold_at <= at {
                self.0.remove(&after);
            }
        }
        self.0.insert(start, place);
    }

    /// The first offset in `start..end` at which `bytes` overlap no warm range.
    fn cold_fit(&self, start: u64, end: u64, bytes: u64, at: LogTime) -> Option<u64> {
        let mut from = start;
        let first = self.0.at_or_before(&from).map_or(from, |(before, _)| *before);
        for (taken, place) in self.0.range(first..end) {
            if place.cold_at <= at || place.end <= from {
                continue;
            }
            if *taken >= from && *taken - from >= bytes {
                break;
            }
            from = place.end;
        }
        (from <= end && end - from >= bytes).then_some(from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn cold_fit_matches_a_per_byte_model(steps in proptest::collection::vec((0u64..32, 1u64..8, 0u64..4), 1..200)) {
            let mut places = Places::default();
            let mut row = [LogTime(0); 40];
            let mut now = LogTime(1);
            for (start, bytes, later) in steps {
                now = LogTime(now.0 + later);
                let place = Place { end: start + bytes, cold_at: LogTime(now.0 + 10) };
                places.note(start, place, now);
                row[usize::try_from(start).unwrap()..usize::try_from(start + bytes).unwrap()].fill(place.cold_at);
                let fits = |at: u64| row[usize::try_from(at).unwrap()..usize::try_from(at + bytes).unwrap()].iter().all(|cold| *cold <= now);
                prop_assert_eq!(places.cold_fit(0, 40, bytes, now), (0..=40 - bytes).find(|at| fits(*at)));
                let spans: Vec<(u64, u64)> = places.0.iter().map(|(start, place)| (*start, place.end)).collect();
                prop_assert!(spans.iter().all(|(start, end)| start < end) && spans.is_sorted_by(|one, next| one.1 <= next.0));
            }
        }
    }
}
