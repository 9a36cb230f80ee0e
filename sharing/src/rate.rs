//! A moving average of bytes per second.

use std::time::{Duration, Instant};

/// An exponential moving average with the time constant `WINDOW_MS`. It fades while nothing is added.
#[derive(Clone, Copy, Default, Debug)]
pub struct Rate<const WINDOW_MS: u64>(Option<(f64, Instant)>);

impl<const WINDOW_MS: u64> Rate<WINDOW_MS> {
    const WINDOW: Duration = Duration::from_millis(WINDOW_MS);

    /// Adds bytes that have moved just now.
    pub fn add(&mut self, bytes: u64, now: impl Into<Instant>) {
        self.add_transfer(bytes, Duration::ZERO, now);
    }

    /// Adds a transfer that `took` this long. Long transfers often end together, which must not look like a fast link,
    /// so only the bytes of its last window count.
    pub fn add_transfer(&mut self, bytes: u64, took: Duration, now: impl Into<Instant>) {
        let now = now.into();
        self.0 = Some((self.at(now) + bytes as f64 / took.max(Self::WINDOW).as_secs_f64(), now));
    }

    /// The average, in bytes per second.
    #[expect(clippy::cast_possible_truncation, reason = "an estimate")]
    pub fn per_second(&self, now: impl Into<Instant>) -> u64 {
        self.at(now.into()) as u64
    }

    fn at(&self, now: Instant) -> f64 {
        self.0.map_or(0.0, |(rate, at)| rate * (-(now - at).div_duration_f64(Self::WINDOW)).exp())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    #[expect(clippy::disallowed_methods, reason = "only the differences to this instant matter")]
    pub(crate) fn start() -> Instant {
        Instant::now()
    }

    #[test]
    fn the_rate_follows_steady_traffic_and_fades_without_it() {
        let (mut rate, start) = (Rate::<500>::default(), start());
        for step in 0..=300 {
            rate.add(1_000, start + Duration::from_millis(10 * step));
        }
        let after = |seconds| rate.per_second(start + Duration::from_secs(seconds));
        assert!((98_000..103_000).contains(&after(3)), "{}", after(3));
        assert!(after(6) < 1_000);
    }
}
