//! Assigns versions to puts from a hybrid logical clock.

use crate::config::host::Clock;
use parking_lot::Mutex;
use quarry_wire::{
    ids::WriterId,
    limits::VERSION_AHEAD_MAX,
    units::millis,
    version::{HybridClock, Version},
};
use std::sync::Arc;

#[derive(Debug)]
pub(crate) struct VersionClock {
    writer: WriterId,
    wall: Arc<dyn Clock>,
    last: Mutex<HybridClock>,
}

impl VersionClock {
    pub(crate) fn new(writer: WriterId, wall: Arc<dyn Clock>) -> Self {
        Self { writer, wall, last: Mutex::default() }
    }

    /// Returns a version above all earlier ones from this clock.
    pub(crate) fn next(&self) -> Version {
        let mut clock = self.last.lock();
        *clock = clock.next(self.wall.wall_ms());
        Version { clock: *clock, writer: self.writer }
    }

    /// A version later than `current`.
    pub(crate) fn above(&self, current: Version) -> Version {
        let wall_ms = self.wall.wall_ms();
        // If `current` is far ahead, exceed it without advancing the client's clock. Otherwise leaders would refuse all
        // later versions.
        if current.clock.wall_ms() > wall_ms.saturating_add(millis(VERSION_AHEAD_MAX) / 2) {
            return Version { clock: current.clock.next(wall_ms), writer: self.writer };
        }
        let mut clock = self.last.lock();
        *clock = (*clock).max(current.clock).next(wall_ms);
        Version { clock: *clock, writer: self.writer }
    }
}
