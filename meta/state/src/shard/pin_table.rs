//! [`Pins`]: a shard's pins, with their counts per value and per owner.
//!
//! The commands in `pins.rs` and `pin_runs.rs` change the table. Eviction, moves and drains ask it which values must stay.

use super::{ValueRef, namespace_totals::NamespaceTotals};
use crate::{cow_arc::CowArc, ordered::Map};
use quarry_wire::{
    ids::{Generation, NamespaceId, Ordinal, PinId, SlotIndex, WriterId},
    units::LogTime,
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A set of values held in place.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Pin {
    /// The only client that can renew or release the pin.
    pub(super) owner: WriterId,
    /// Expiry; raised by Renew and never lowered. Invariant: later than the current log time.
    pub(super) end: LogTime,
    /// The pinned slots in ascending order; never empty.
    pub(super) values: Vec<ValueRef>,
}

/// The pins of a shard. Snapshots store the first two fields, in this order.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Pins {
    /// The number of the last pin. A new generation does not reset it.
    pub(super) last: u64,
    pub(super) by_id: Map<PinId, CowArc<Pin>>,
    #[serde(skip)]
    per_value: Map<ValueRef, u32>,
    #[serde(skip)]
    per_owner: BTreeMap<WriterId, u32>,
    /// The pinned slots. Each counts once per pin.
    #[serde(skip)]
    pub(super) slots: u64,
    /// The occupied bytes of the slabs that have a pin. The shard updates them, because the table does not know the slabs.
    #[serde(skip)]
    pub(super) slab_bytes: NamespaceTotals,
}

impl Pins {
    /// Adds a pin, and returns its new ID.
    pub(super) fn insert(&mut self, generation: Generation, pin: Pin) -> PinId {
        self.last += 1;
        let id = PinId(Ordinal { generation, number: self.last });
        self.count(&pin);
        self.by_id.insert(id, CowArc::new(pin));
        id
    }

    fn count(&mut self, pin: &Pin) {
        self.slots += pin.values.len() as u64;
        for value in &pin.values {
            *self.per_value.or_default(*value) += 1;
        }
        *self.per_owner.entry(pin.owner).or_default() += 1;
    }

    /// Removes a pin. The caller must then pass each of its values to [`Self::release_value`].
    pub(super) fn remove(&mut self, id: PinId) -> CowArc<Pin> {
        let pin = self.by_id.remove(&id).expect("the ending pin exists");
        let owned = self.per_owner.get_mut(&pin.owner).expect("the pins of an owner were counted");
        *owned -= 1;
        if *owned == 0 {
            self.per_owner.remove(&pin.owner);
        }
        self.slots -= pin.values.len() as u64;
        pin
    }

    /// Counts one pin less on `value`. Returns whether that was its last.
    pub(super) fn release_value(&mut self, value: ValueRef) -> bool {
        let pins = self.per_value.get_mut(&value).expect("the pins on a value were counted");
        *pins -= 1;
        let was_last = *pins == 0;
        if was_last {
            self.per_value.remove(&value);
        }
        was_last
    }

    /// Removes all pins. Their numbers are not used again.
    pub(super) fn clear(&mut self) {
        *self = Self { last: self.last, ..Self::default() };
    }

    /// Whether `value` is pinned.
    pub(super) fn holds(&self, value: ValueRef) -> bool {
        self.per_value.contains_key(&value)
    }

    /// Whether any value in `slab` is pinned.
    pub(super) fn holds_slab(&self, slab: Ordinal) -> bool {
        let of = |slot| ValueRef::new(slab, SlotIndex(slot));
        self.per_value.range(of(0)..=of(u32::MAX)).next().is_some()
    }

    /// The number of pins that `owner` has.
    pub(super) fn count_of(&self, owner: WriterId) -> usize {
        self.per_owner.get(&owner).map_or(0, |count| *count as usize)
    }

    pub(super) fn is_within(&self, limits: PinLimits) -> bool {
        self.by_id.len() <= limits.per_shard && self.per_owner.values().all(|count| *count as usize <= limits.per_owner)
    }

    /// The same pins, with the counts that a snapshot omits computed anew.
    pub(super) fn recounted(&self, occupied: impl Fn(Ordinal) -> Option<(NamespaceId, u64)>) -> Self {
        let mut pins = Self { last: self.last, by_id: self.by_id.clone(), ..Self::default() };
        for pin in self.by_id.values() {
            pins.count(pin);
        }
        let slabs: BTreeSet<Ordinal> = pins.per_value.keys().map(|value| value.grant()).collect();
        pins.slab_bytes = slabs.into_iter().filter_map(occupied).collect();
        pins
    }
}

/// The most pins that may exist at once.
#[derive(Clone, Copy)]
pub(super) struct PinLimits {
    pub(super) per_owner: usize,
    pub(super) per_shard: usize,
}
