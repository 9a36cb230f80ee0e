//! Assigns versions to puts from a hybrid logical clock.
//!
//! A put succeeds if its own version is current, so no version may repeat, and the clock cannot go back. But after the
//! wall clock has jumped ahead and back, leaders would refuse all its readings. The counter of each millisecond is
//! therefore split into *bands*. Each band is a clock that only grows, and a refusal moves the client to an unspoiled one.

use crate::config::host::Clock;
use parking_lot::Mutex;
use quarry_proto::v1;
use quarry_wire::{
    ids::WriterId,
    limits::VERSION_AHEAD_MAX,
    units::millis,
    version::{HybridClock, Version},
};
use std::sync::Arc;

/// A spoiled band is usable again once the time has caught up with it.
const BANDS: usize = 16;
/// The readings of one band in a millisecond. Further ones borrow from the next.
const BAND_WIDTH: u64 = HybridClock::at(1).0 / BANDS as u64;

#[derive(Debug)]
pub(crate) struct VersionClock {
    writer: WriterId,
    wall: Arc<dyn Clock>,
    bands: Mutex<Bands>,
}

#[derive(Debug, Default)]
struct Bands {
    /// The last reading of each band.
    last: [HybridClock; BANDS],
    in_use: usize,
}

impl VersionClock {
    pub(crate) fn new(writer: WriterId, wall: Arc<dyn Clock>) -> Self {
        Self { writer, wall, bands: Mutex::default() }
    }

    /// Returns a new version. It is above all earlier ones since the last [recovery](Self::recover).
    pub(crate) fn next(&self) -> Version {
        let clock = self.bands.lock().next(HybridClock::default(), self.wall.wall_ms());
        Version { clock, writer: self.writer }
    }

    /// A version later than `current`.
    pub(crate) fn above(&self, current: Version) -> Version {
        let wall_ms = self.wall.wall_ms();
        // If `current` is far ahead, exceed it without advancing the client's clock. Otherwise leaders would refuse all
        // later versions.
        if current.clock.wall_ms() > wall_ms.saturating_add(millis(VERSION_AHEAD_MAX) / 2) {
            return Version { clock: current.clock.next(wall_ms), writer: self.writer };
        }
        Version { clock: self.bands.lock().next(current.clock, wall_ms), writer: self.writer }
    }

    /// Takes a leader's refusal of a version. Returns whether the leader would accept the next one, which it does not
    /// while the wall clock is still ahead.
    pub(crate) fn recover(&self, refusal: &v1::VersionAhead) -> bool {
        let accepted_ms = refusal.wall_ms.saturating_add(refusal.limit_ms);
        if self.wall.wall_ms() > accepted_ms {
            return false;
        }
        let mut bands = self.bands.lock();
        let is_usable = |band: &usize| bands.last[*band].wall_ms() <= accepted_ms;
        let Some(usable) = [bands.in_use].into_iter().chain(0..BANDS).find(is_usable) else { return false };
        bands.in_use = usable;
        true
    }
}

impl Bands {
    /// Takes the first unused reading of the band in use that is above `floor`, and not before `wall_ms`.
    fn next(&mut self, floor: HybridClock, wall_ms: u64) -> HybridClock {
        let last = &mut self.last[self.in_use];
        let least = (*last).max(floor).next(wall_ms);
        let band_start = |ms| HybridClock(HybridClock::at(ms).0 + self.in_use as u64 * BAND_WIDTH);
        let start = band_start(least.wall_ms());
        *last = if least.0 < start.0.saturating_add(BAND_WIDTH) {
            least.max(start)
        } else {
            band_start(least.wall_ms() + 1)
        };
        *last
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{
        collections::BTreeSet,
        sync::atomic::{AtomicU64, Ordering},
        time::Duration,
    };

    const NOW_MS: u64 = 1_700_000_000_000;
    const HOUR_MS: u64 = 3_600_000;

    #[derive(Debug)]
    struct SetClock(AtomicU64);

    impl Clock for SetClock {
        fn wall_ms(&self) -> u64 {
            self.0.load(Ordering::Relaxed)
        }
        fn boot(&self) -> Duration {
            Duration::ZERO
        }
    }

    /// A clock of versions, and the function that sets its wall clock.
    fn clock() -> (VersionClock, impl Fn(u64)) {
        let wall = Arc::new(SetClock(NOW_MS.into()));
        let versions = VersionClock::new(WriterId::default(), Arc::clone(&wall) as Arc<dyn Clock>);
        (versions, move |ms| wall.0.store(ms, Ordering::Relaxed))
    }

    fn refusal_at(wall_ms: u64) -> v1::VersionAhead {
        v1::VersionAhead { version_ms: wall_ms + HOUR_MS, wall_ms, limit_ms: millis(VERSION_AHEAD_MAX) }
    }

    #[test]
    fn versions_go_back_only_after_a_refusal_and_once_the_wall_clock_is_right() {
        let (versions, set) = clock();
        set(NOW_MS + HOUR_MS);
        let ahead = versions.next();
        assert!(!versions.recover(&refusal_at(NOW_MS)));
        set(NOW_MS);
        assert!(versions.next() > ahead);
        assert!(versions.recover(&refusal_at(NOW_MS)));
        let first = versions.next();
        assert_eq!(first.clock.wall_ms(), NOW_MS);

        // Another put was refused at the same time.
        assert!(versions.recover(&refusal_at(NOW_MS)));
        assert!(versions.next() > first);
        let theirs = Version { clock: HybridClock(HybridClock::at(NOW_MS + 9).0 - 1), ..first };
        assert!(versions.above(theirs) > theirs);
    }

    #[test]
    fn no_version_repeats_however_often_the_wall_clock_passes_the_same_time() {
        let (versions, set) = clock();
        let mut used = BTreeSet::new();
        for jump in 1..=BANDS {
            for ms in [NOW_MS, NOW_MS + HOUR_MS] {
                set(ms);
                assert!((0..BAND_WIDTH + 2).all(|_| used.insert(versions.next())));
            }
            set(NOW_MS);
            assert_eq!(versions.recover(&refusal_at(NOW_MS)), jump < BANDS);
        }

        set(NOW_MS + 2 * HOUR_MS);
        used.insert(versions.next());
        set(NOW_MS + HOUR_MS);
        assert!(versions.recover(&refusal_at(NOW_MS + HOUR_MS)));
        assert!(used.insert(versions.next()));
    }
}
