//! A complete block that a lookup has found, and the pin or lease that keeps its parts.
//!
//! `read/search.rs` creates a hit, `locks.rs` holds it for the engine, and `read/load.rs` reads it. If it is only
//! leased and waits long for its load, `late_pins.rs` replaces the lease by a pin.

use crate::{Key, blocks::index::keeper::Kept, read::resolve::cache::ValueLocation};
use parking_lot::Mutex;
use quarry_wire::manifest::Manifest;
use std::sync::{Arc, atomic::AtomicBool};

/// Locks and loads share a hit, so all of them see its late pin.
pub(crate) struct Hit {
    pub(crate) manifest: Option<Manifest>,
    pub(crate) parts: Vec<Key>,
    /// The descriptors of the parts, with their pin or lease. Invariant: it has the versions and lengths that the lookup
    /// found, so a read proves the lengths that were compared with the buffers.
    kept: Mutex<Arc<Kept>>,
    /// Whether the hit is in the queue of [`LatePins`](super::late_pins::LatePins).
    pub(crate) is_queued: AtomicBool,
}

impl Hit {
    pub(crate) fn new(manifest: Option<Manifest>, parts: Vec<Key>, kept: &Arc<Kept>) -> Arc<Self> {
        Arc::new(Self { manifest, parts, kept: Mutex::new(Arc::clone(kept)), is_queued: AtomicBool::new(false) })
    }

    pub(crate) fn kept(&self) -> Arc<Kept> {
        Arc::clone(&self.kept.lock())
    }

    pub(crate) fn is_leased(&self) -> bool {
        self.kept.lock().is_leased()
    }

    /// Takes the descriptors of `pin`, if it has all parts in the same versions and lengths.
    ///
    /// The old descriptors are never extended: they may name a copy that was dropped before the pin.
    pub(crate) fn adopt(&self, pin: &Arc<Kept>) {
        let mut kept = self.kept.lock();
        if self.all_parts(&kept, pin, |old, new| old.version == new.version) {
            *kept = Arc::clone(pin);
        }
    }

    /// Whether a `later` lookup has found the same block in the same memory.
    pub(crate) fn is_same(&self, later: &Self) -> bool {
        self.parts == later.parts && self.all_parts(&self.kept(), &later.kept(), ValueLocation::shares_a_copy)
    }

    /// Merges the [same](Self::is_same) hit of a `later` lookup into this one. The new lease replaces an old lease, but
    /// never a pin, because its descriptors may be unproven.
    pub(crate) fn absorb(&self, later: &Self) {
        let lease = later.kept();
        let mut kept = self.kept.lock();
        if kept.is_leased() {
            *kept = lease;
        }
    }

    fn all_parts(&self, old: &Kept, new: &Kept, agree: impl Fn(&ValueLocation, &ValueLocation) -> bool) -> bool {
        self.parts.iter().all(|part| match (old.location(part), new.location(part)) {
            (Some(old), Some(new)) => old.payload_bytes == new.payload_bytes && agree(&old, &new),
            _ => false,
        })
    }
}
