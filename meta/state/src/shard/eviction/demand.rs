//! What writers have asked for lately, and the size of the next `cache` slab.
//!
//! A slab is evicted whole, and its unused slots hold no value. In a full cache, slabs are therefore as small as the
//! rate of grants allows, and the more slot sizes are in use, the smaller they are.

use super::{headroom::Pace, view::SlabView};
use crate::shard::Shard;
use quarry_wire::{grant::Purpose, limits::EXTENT_BYTES, units::SlotSize};
use std::{collections::BTreeSet, time::Duration};

/// A slab takes the grants of this time, which bounds what they cost.
const SLAB_TIME: Duration = Duration::from_millis(30);
/// A slab may always take this many bytes, or 1/N of the shard's memory.
const SLAB_BYTES_MIN: u64 = 4 << 20;
const SLAB_DIVISOR: u64 = 512;
/// With many slot sizes, one slab of each takes at most about 1/N of the memory, because open slabs cannot be evicted.
const MIXED_DIVISOR: u64 = 64;
/// In a full cache, all slot sizes together may always take this many bytes, or 1/N of the shard's memory.
const FULL_BYTES_MIN: u64 = 1 << 20;
const FULL_DIVISOR: u64 = 1024;
/// With up to this many slot sizes, each may keep a slab in advance however large its slots are.
const FEW_SIZES: u64 = 4;

/// The memory that a writer may take ahead of its need.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Advance {
    /// The size beyond which a slab gets only the slots that its writer needs now.
    pub slab_bytes: u64,
    /// Whether the writer should open slabs of this slot size only for puts that wait.
    pub is_on_demand: bool,
}

/// The slot sizes that eviction makes room for, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Demand {
    /// The median by granted bytes.
    pub(super) typical: u64,
    pub(super) largest: u64,
    /// The bytes of the largest slab.
    pub(super) slab: u64,
}

impl Shard {
    /// How far a writer of `slot_size` may run ahead.
    #[must_use]
    pub fn advance_at(&self, pace: Pace, slot_size: SlotSize) -> Advance {
        // `pace` is this shard's rate of grants. This estimates the bytes that all shards grant in `SLAB_TIME`.
        let of_cluster = pace.bytes_in(SLAB_TIME).saturating_mul(self.settings.shards.into());
        let view = self.slab_view();
        let written = Vec::from_iter(view.recent_grants().filter(|grant| grant.purpose == Purpose::Write));
        let sizes = BTreeSet::from_iter(written.iter().map(|grant| grant.slot_size).chain([slot_size])).len() as u64;
        let slab_bytes = if self.is_evicting() {
            let writers = BTreeSet::from_iter(written.iter().map(|grant| grant.writer)).len().max(1) as u64;
            let of_writer = (of_cluster / writers).max(self.memory.lent_bytes() / FULL_DIVISOR).max(FULL_BYTES_MIN);
            (of_writer / sizes).min(EXTENT_BYTES)
        } else {
            let bytes = of_cluster.max(self.memory.lent_bytes() / SLAB_DIVISOR).clamp(SLAB_BYTES_MIN, EXTENT_BYTES);
            let most = if sizes > FEW_SIZES {
                self.memory.even_share(self.settings.shards) / MIXED_DIVISOR / sizes
            } else {
                EXTENT_BYTES
            };
            // A power of two, so that slabs of different rates divide an extent without slivers.
            bytes.min(most).next_power_of_two()
        };
        Advance { slab_bytes, is_on_demand: sizes > FEW_SIZES && slab_bytes < slot_size.0.into() }
    }
}

/// The demand that the latest slabs show. `wanted` is a slot size that has failed to allocate.
pub(super) fn demand(view: &SlabView<'_>, wanted: Option<SlotSize>) -> Demand {
    let mut slabs = Vec::from_iter(view.recent_grants().map(|it| (u64::from(it.slot_size.0), it.slab_bytes())));
    slabs.sort_unstable();
    let mut left = slabs.iter().map(|(_, bytes)| bytes).sum::<u64>().div_ceil(2);
    let mut median = None;
    for (slot, bytes) in &slabs {
        left = left.saturating_sub(*bytes);
        if left == 0 {
            median = Some(*slot);
            break;
        }
    }
    let largest = slabs.last().map(|(slot, _)| *slot).max(wanted.map(|size| size.0.into())).unwrap_or(1);
    let slab = slabs.iter().map(|(_, bytes)| *bytes).max().unwrap_or(0);
    Demand { typical: median.unwrap_or(largest), largest, slab }
}
