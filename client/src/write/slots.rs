//! Slot size classes, slab sizing and slot allocation. No I/O.
//!
//! Size classes trade wasted space against the number of open slabs:
//! - Small payloads have 8 classes per doubling. Powers of two fit exactly, and no payload wastes more than an eighth.
//! - From 1 MiB there are 32, because an extent holds few such slots and rounding up may cost a whole one.
//! - From 4 MiB payloads fit exactly.
//! - Headers have three classes.

use quarry_wire::{
    frame::{HEADER_BYTES_MAX, header_bytes},
    limits::{EXTENT_BYTES, FRAME_ALIGN, SLOTS_PER_SLAB_MAX},
};
use std::ops::Range;

/// From this size on payloads get slots of exactly their size.
const EXACT_FROM: u64 = 4 << 20;
/// From this size on there are [`FINE_STEPS`] sizes per doubling.
const FINE_FROM: u64 = 1 << 20;
/// Sizes per doubling of small payloads.
const STEPS: u64 = 8;
/// Sizes per doubling of large payloads.
const FINE_STEPS: u64 = 32;
/// Slots in a pool's first slab, unless demand is higher. Divided by the number of shards.
const SLOTS_FIRST: u32 = 16;
/// The largest divisor applied to [`SLOTS_FIRST`].
const FIRST_DIVISOR_MAX: u32 = 4;
/// Size limit of a pool's first slab, unless demand is higher.
const SLAB_BYTES_FIRST: u64 = 16 << 20;
/// Maximum growth factor from one slab to the next.
const GROWTH: u32 = 4;

/// The header size class. The classes fit keys of 64, 192 and 512 bytes.
fn header_room(key_bytes: usize) -> u64 {
    let needed = header_bytes(key_bytes);
    let room = [128, 256, HEADER_BYTES_MAX].into_iter().find(|room| needed <= *room);
    room.unwrap_or(HEADER_BYTES_MAX) as u64
}

/// Rounds a payload size up to its size class.
fn payload_room(payload_bytes: u64) -> u64 {
    let doubling = payload_bytes.next_power_of_two() / 2;
    let step = match payload_bytes {
        EXACT_FROM.. => 1,
        FINE_FROM.. => doubling / FINE_STEPS,
        _ => doubling / STEPS,
    };
    payload_bytes.next_multiple_of(step.max(FRAME_ALIGN as u64))
}

/// The slot size for a frame. If the payload is too large, the error is the maximum payload size for this key.
pub(crate) fn slot_size_for(key_bytes: usize, payload_bytes: u64) -> Result<u32, u64> {
    let limit = EXTENT_BYTES - header_bytes(key_bytes) as u64;
    if payload_bytes > limit {
        return Err(limit);
    }
    // Near the limit, rounding up must not exceed an extent.
    let bytes = (header_room(key_bytes) + payload_room(payload_bytes)).min(EXTENT_BYTES);
    Ok(u32::try_from(bytes).expect("an extent's bytes fit in a u32"))
}

/// The largest payload whose rounded slot size is at most `slot_max`.
pub(crate) fn max_payload(key_bytes: usize, slot_max: u64) -> u64 {
    let fits = |payload| slot_size_for(key_bytes, payload).is_ok_and(|slot| u64::from(slot) <= slot_max);
    let mut most = 0;
    let mut above = slot_max;
    while most + 1 < above {
        let middle = most + (above - most) / 2;
        if fits(middle) { most = middle } else { above = middle }
    }
    most
}

/// The usage of a pool since it was last idle.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PoolUsage {
    /// The slot count of the last slab, if any.
    pub(crate) last: Option<u32>,
    /// Slots reserved so far.
    pub(crate) taken: u32,
}

/// The size of a slab to request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SlabRequest {
    pub(crate) slots: u32,
    /// The slots that pending puts need. The shard may cut the others, which only anticipate later puts.
    pub(crate) needed: u32,
    /// The slabs that the pool fills side by side.
    pub(crate) width: u32,
    /// Counts the pool's slabs. The shard places consecutive ones on different nodes.
    pub(crate) sequence: u32,
    /// The lowest number that no other open slab of the pool has. It selects the rail.
    pub(crate) slab_index: usize,
}

/// The slot count of the next slab. It starts small, grows with use and covers the known demand, within
/// `slab_bytes_max` but at least one.
///
/// Growth is capped at the slots used so far, so a writer with many size classes wastes less than it uses.
pub(crate) fn slots_to_request(usage: PoolUsage, needed: u32, slot_size: u32, slab_bytes_max: u64, shards: u32) -> u32 {
    let fitting = |bytes: u64| u32::try_from(bytes / u64::from(slot_size)).unwrap_or(u32::MAX);
    let first = (SLOTS_FIRST / shards.clamp(1, FIRST_DIVISOR_MAX)).min(fitting(SLAB_BYTES_FIRST));
    let grown = usage.last.map_or(0, |last| last.saturating_mul(GROWTH).min(usage.taken));
    grown.max(first).max(needed).min(fitting(slab_bytes_max)).clamp(1, SLOTS_PER_SLAB_MAX)
}

/// The state of a pool just after a reservation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PrefetchState {
    /// Free slots in all open slabs.
    pub(crate) free: u32,
    /// Slots that pending puts still need.
    pub(crate) needed: u32,
    /// Slots in this reservation.
    pub(crate) taken: u32,
    /// Total slots of the slab that served it.
    pub(crate) slab: u32,
    /// Reservations so far, including this one.
    pub(crate) reservations: u64,
}

impl PrefetchState {
    /// Whether to open the next slab now. The free slots must cover the known demand. From the second reservation on,
    /// they must also cover another reservation of this size and half a slab.
    pub(crate) fn should_prefetch(&self) -> bool {
        let expected = if self.reservations >= 2 { self.taken.max(self.slab.div_ceil(2)) } else { 0 };
        self.free < self.needed.max(expected)
    }
}

/// A bump allocator for the slots of a slab.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Fill {
    mark: u32,
    slots: u32,
}

impl Fill {
    pub(crate) fn new(slots: u32) -> Self {
        Self { mark: 0, slots }
    }

    /// Allocates up to `wanted` slots.
    pub(crate) fn take(&mut self, wanted: u32) -> Option<Range<u32>> {
        let end = self.mark.saturating_add(wanted).min(self.slots);
        if end == self.mark {
            return None;
        }
        let taken = self.mark..end;
        self.mark = end;
        Some(taken)
    }

    /// The first unallocated slot.
    pub(crate) fn mark(&self) -> u32 {
        self.mark
    }
    pub(crate) fn is_full(&self) -> bool {
        self.mark == self.slots
    }
    /// The number of unallocated slots.
    pub(crate) fn left(&self) -> u32 {
        self.slots - self.mark
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use quarry_wire::frame::slot_size;

    proptest! {
        #[test]
        fn max_payload_is_the_largest_payload_that_fits(key in 1usize..=512, slots in 64u64..=1 << 20) {
            let slot_max = slots * FRAME_ALIGN as u64;
            let most = max_payload(key, slot_max);
            prop_assert!(u64::from(slot_size_for(key, most).unwrap()) <= slot_max);
            prop_assert!(slot_size_for(key, most + 1).is_ok_and(|slot| u64::from(slot) > slot_max) || most == EXTENT_BYTES - header_bytes(key) as u64);
        }

        #[test]
        fn every_frame_fits_its_slot_and_wastes_at_most_an_eighth_and_its_header_room(key in 1usize..=512, payload in 0u64..=EXTENT_BYTES) {
            match slot_size_for(key, payload) {
                Ok(size) => {
                    let needed = slot_size(key, payload).unwrap().0;
                    prop_assert!(size >= needed && (size as usize).is_multiple_of(FRAME_ALIGN) && u64::from(size) <= EXTENT_BYTES);
                    let spare = u64::from(size - needed);
                    prop_assert!(spare <= payload / 8 + header_room(key) - header_bytes(key) as u64 + FRAME_ALIGN as u64, "{spare} spare");
                }
                Err(limit) => prop_assert!(payload > limit),
            }
        }

        #[test]
        fn slots_are_handed_out_once_and_in_order(slots in 1u32..200, wants in prop::collection::vec(0u32..40, 0..60)) {
            let mut fill = Fill::new(slots);
            let mut next = 0;
            for want in wants {
                if let Some(range) = fill.take(want) {
                    prop_assert!(range.start == next && range.end <= slots && range.end - range.start <= want);
                    next = range.end;
                } else {
                    prop_assert!(want == 0 || next == slots);
                }
                prop_assert_eq!(fill.mark(), next);
            }
        }
    }

    #[test]
    fn powers_of_two_fit_exactly_under_short_keys() {
        for shift in 12..=22 {
            assert_eq!(slot_size_for(64, 1 << shift), Ok((1 << shift) + 128));
        }
        assert_eq!(slot_size_for(40, (5 << 20) + 64), Ok((5 << 20) + 64 + 128), "large values fit exactly");
    }

    #[test]
    fn the_number_of_size_classes_is_small() {
        let sizes = |payloads: Range<u64>| {
            let sizes = payloads.step_by(64).map(|payload| slot_size_for(32, payload).unwrap());
            sizes.collect::<std::collections::BTreeSet<_>>().len()
        };
        let (small, large) = (sizes(0..FINE_FROM), sizes(FINE_FROM..EXACT_FROM));
        assert!(small < 110 && large <= 66, "{small} sizes below 1 MiB, {large} from there to 4 MiB");
    }

    #[test]
    fn four_values_of_4_mb_fit_in_16_mib() {
        let size = u64::from(slot_size_for(40, 4_000_000).unwrap());
        assert_eq!((16 << 20) / size, 4, "{size} bytes a slot");
    }

    #[test]
    fn the_largest_value_fits_an_extent_and_one_byte_more_is_refused() {
        let limit = EXTENT_BYTES - 128;
        assert_eq!(slot_size_for(1, limit), Ok(64 << 20));
        assert_eq!(slot_size_for(1, limit + 1), Err(limit));
        assert_eq!(slot_size_for(512, u64::MAX), Err(EXTENT_BYTES - 576));
    }

    #[test]
    fn prefetch_needs_unmet_demand_or_repeated_use() {
        let prefetch = |free, needed, taken, slab, reservations| {
            PrefetchState { free, needed, taken, slab, reservations }.should_prefetch()
        };
        assert!(prefetch(0, 1, 63, 63, 1), "the demand exceeds the free slots");
        assert!(!prefetch(0, 0, 63, 63, 1), "a single call with no further demand");
        assert!(!prefetch(10, 10, 53, 63, 1), "the free slots cover the demand");
        assert!(prefetch(31, 0, 32, 63, 2), "another reservation of this size would not fit");
        assert!(!prefetch(63, 0, 32, 63, 3));
        assert!(prefetch(7, 0, 1, 16, 9), "half of it is used");
        assert!(!prefetch(8, 0, 1, 16, 8));
    }

    #[test]
    fn slabs_begin_small_and_grow_with_use_up_to_the_cap() {
        let size = (64 << 10) + 128;
        let (none, after) = (PoolUsage::default(), |last, taken| PoolUsage { last: Some(last), taken });
        assert_eq!(slots_to_request(none, 1, size, EXTENT_BYTES, 1), 16);
        assert_eq!(slots_to_request(none, 1, size, EXTENT_BYTES, 8), 4, "first slabs shrink with the shard count");
        assert_eq!(slots_to_request(after(16, 9), 1, size, EXTENT_BYTES, 1), 16);
        assert_eq!(slots_to_request(after(16, 40), 1, size, EXTENT_BYTES, 1), 40, "no more than was written");
        assert_eq!(slots_to_request(after(16, 400), 1, size, EXTENT_BYTES, 1), 64);
        assert_eq!(slots_to_request(after(1022, 9000), 1, size, EXTENT_BYTES, 1), 1022);
        assert_eq!(slots_to_request(none, 1000, size, EXTENT_BYTES, 1), 1000, "known demand is requested at once");
        assert_eq!(slots_to_request(none, 1, 64 << 20, EXTENT_BYTES, 1), 1);
        assert_eq!(slots_to_request(none, 1, 8 << 20, 1, 1), 1, "at least one");
        assert_eq!(slots_to_request(after(4000, 4000), 9000, 128, EXTENT_BYTES, 1), SLOTS_PER_SLAB_MAX);
    }
}
