//! How much memory pins hold, and how much more a namespace may pin (decision 0008).
//!
//! One pinned value keeps its whole slab from eviction, so these figures count slabs. The limit always applies to
//! lookups (`pin_runs.rs`). The leader applies it to pins by key while another namespace lacks capacity.

use super::Shard;
use crate::Feature;
use quarry_wire::{
    ids::{NamespaceId, Ordinal},
    key::Key,
    limits::LOOKUP_MEMORY_PERCENT,
};
use std::collections::BTreeSet;

/// The memory that pins may hold, as one namespace sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PinShare {
    /// The limit.
    pub limit_bytes: u64,
    /// What counts against it now. It may exceed the limit, because granted pins stay.
    pub held_bytes: u64,
}

impl PinShare {
    const fn new(memory_bytes: u64, held_bytes: u64) -> Self {
        Self { limit_bytes: memory_bytes / 100 * LOOKUP_MEMORY_PERCENT, held_bytes }
    }

    /// The size of the further slabs that may get a pin.
    #[must_use]
    pub const fn left_bytes(self) -> u64 {
        self.limit_bytes.saturating_sub(self.held_bytes)
    }
}

impl Shard {
    /// The limit on new pins in `namespace`.
    #[must_use]
    pub fn pin_share(&self, namespace: NamespaceId) -> PinShare {
        // The even share is the size of all live regions divided by the number of shards.
        let mut memory_bytes = self.memory.even_share(self.settings.shards);
        let half = memory_bytes / 2;
        if self.pins.slab_bytes.sum() <= half || !self.supports(Feature::PinShares) {
            return PinShare::new(memory_bytes, self.pins.slab_bytes.sum());
        }

        let mut held_bytes = 0;
        for (holder, bytes) in self.held_by_pins() {
            if holder != namespace && bytes > half {
                // These pins alone could use up the limit, so it applies to the memory that they leave.
                memory_bytes = memory_bytes.saturating_sub(bytes);
            } else {
                held_bytes += bytes;
            }
        }
        PinShare::new(memory_bytes, held_bytes)
    }

    /// The memory that the pins of each namespace keep from eviction.
    ///
    /// A slab counts with the slots that deletes have freed in it, because counting its live slots would slow every
    /// lookup. The namespace's memory bounds that error.
    pub fn held_by_pins(&self) -> impl Iterator<Item = (NamespaceId, u64)> {
        self.pins.slab_bytes.iter().map(|(namespace, bytes)| {
            let used = self.used.get(&namespace).copied().unwrap_or(0);
            (namespace, bytes.min(used))
        })
    }

    /// The memory that a pin of `keys` would hold beyond that of the present pins.
    #[must_use]
    pub fn bytes_to_pin(&self, namespace: NamespaceId, keys: &[Key]) -> u64 {
        let places = keys.iter().filter_map(|key| self.place_of(namespace, key));
        let slabs: BTreeSet<Ordinal> = places.map(|place| place.grant.sequence).collect();
        slabs.into_iter().filter(|slab| !self.pins.holds_slab(*slab)).map(|slab| self.occupied_bytes(slab)).sum()
    }
}
