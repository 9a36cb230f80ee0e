//! Versions order the writes of a key.
//!
//! A version is a hybrid logical clock plus the writer id, which makes it unique. The writer chooses it before writing
//! the frame and keeps it across retries of a put.

use crate::{ids::WriterId, limits::VERSION_AHEAD_MAX, units::millis};
use serde::{Deserialize, Serialize};
use std::fmt;

/// Hybrid logical clock: 48 bits of wall-clock milliseconds since 1970, then 16 bits of counter.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
pub struct HybridClock(pub u64);

const COUNTER_BITS: u32 = 16;

impl HybridClock {
    /// The first reading at `wall_ms`.
    #[must_use]
    pub const fn at(wall_ms: u64) -> Self {
        Self(wall_ms << COUNTER_BITS)
    }

    /// The wall-clock part, in milliseconds since 1970.
    #[must_use]
    pub const fn wall_ms(self) -> u64 {
        self.0 >> COUNTER_BITS
    }

    /// The next reading at wall-clock time `wall_ms`. Always greater than `self`.
    #[must_use]
    pub fn next(self, wall_ms: u64) -> Self {
        Self(self.0.saturating_add(1)).max(Self::at(wall_ms))
    }

    /// Whether a leader must reject this reading: it is more than [`VERSION_AHEAD_MAX`] ahead of `wall_ms` and is not
    /// the direct successor of `current`.
    #[must_use]
    pub fn too_far_ahead(self, wall_ms: u64, current: Option<Self>) -> bool {
        // `current` is the clock of the key's stored version. Its successor always passes, so that a key can still be
        // overwritten if that version is itself too far ahead.
        let one_above = current.is_some_and(|current| self.0 == current.0.saturating_add(1));
        self.wall_ms() > wall_ms.saturating_add(millis(VERSION_AHEAD_MAX)) && !one_above
    }
}

/// Identifies one write of a key. Ordered by clock, then writer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Version {
    /// The writer's clock reading.
    pub clock: HybridClock,
    /// The writer's id.
    pub writer: WriterId,
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}@{}", self.clock.0, self.writer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clock_grows_when_the_wall_clock_goes_back() {
        let first = HybridClock::at(1_000);
        let second = first.next(10);
        assert!(second > first);
        assert_eq!(second.wall_ms(), 1_000);
        assert_eq!(second.next(2_000), HybridClock::at(2_000));
    }

    #[test]
    fn a_far_future_version_is_rejected_unless_it_follows_the_current_one() {
        let far = HybridClock::at(1_000 + millis(VERSION_AHEAD_MAX) + 1);
        assert!(far.too_far_ahead(1_000, None));
        assert!(far.next(0).too_far_ahead(1_000, None));
        assert!(!far.next(0).too_far_ahead(1_000, Some(far)));
        assert!(!HybridClock::at(1_000 + millis(VERSION_AHEAD_MAX)).too_far_ahead(1_000, None));
    }
}
