//! Exponential backoff.
//!
//! A [`Backoff`] is a constant that computes delays. The caller keeps the count of retries or the previous delay,
//! supplies the random number for jitter, and sleeps.

use std::time::Duration;

/// Delays that double from a first value up to a maximum.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Backoff {
    /// The first delay.
    pub first: Duration,
    /// The longest delay.
    pub max: Duration,
}

impl Backoff {
    /// A backoff from `first` to `max`.
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self { first, max }
    }

    /// The next delay, where `earlier` is the number of delays so far. Zero gives the first delay.
    pub fn delay(self, earlier: u32) -> Duration {
        self.first.saturating_mul(2_u32.saturating_pow(earlier)).min(self.max)
    }

    /// The delay that follows a delay of `previous`. Zero is followed by the first delay.
    pub fn after(self, previous: Duration) -> Duration {
        previous.saturating_mul(2).max(self.first).min(self.max)
    }
}

/// Lengthens `delay` by less than a quarter, so that processes do not retry in lockstep.
pub fn with_jitter(delay: Duration, random: u64) -> Duration {
    let part = u32::from(random.to_le_bytes()[0]);
    delay + delay / 4 * part / 256
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(300));

    #[test]
    fn delays_double_up_to_the_maximum() {
        let delays = [0, 1, 2, 3, 4, 32, u32::MAX].map(|earlier| BACKOFF.delay(earlier).as_millis());
        assert_eq!(delays, [50, 100, 200, 300, 300, 300, 300]);
    }

    #[test]
    fn the_previous_delay_gives_the_same_sequence_as_the_count() {
        let mut delay = Duration::ZERO;
        for earlier in 0..6 {
            delay = BACKOFF.after(delay);
            assert_eq!(delay, BACKOFF.delay(earlier));
        }
        assert_eq!(BACKOFF.after(Duration::MAX), BACKOFF.max);
    }

    #[test]
    fn jitter_adds_less_than_a_quarter() {
        let delay = Duration::from_millis(1024);
        let delays = [0, 128, 255, 256, u64::MAX].map(|random| with_jitter(delay, random).as_millis());
        assert_eq!(delays, [1024, 1152, 1279, 1024, 1279]);
    }
}
