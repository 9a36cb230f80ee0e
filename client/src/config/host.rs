//! Injectable clocks and randomness.
//!
//! Timeouts use tokio's clock, which tests can pause. The clocks here serve versions, which other machines compare, and
//! leases, which must keep running during suspend.

use rustix::{
    rand::{GetRandomFlags, getrandom},
    time::{ClockId, clock_gettime},
};
use std::{fmt, time::Duration};

/// The clocks of this machine.
pub trait Clock: Send + Sync + fmt::Debug {
    /// Milliseconds since the Unix epoch. Used to generate versions.
    fn wall_ms(&self) -> u64;
    /// Monotonic time since boot, including suspend. Used to time leases.
    fn boot(&self) -> Duration;
}

/// A source of unpredictable random numbers.
pub trait Entropy: Send + Sync + fmt::Debug {
    /// 64 random bits.
    fn bits(&self) -> u64;
}

/// The operating system's clocks.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn wall_ms(&self) -> u64 {
        let now = clock_gettime(ClockId::Realtime);
        let seconds = u64::try_from(now.tv_sec).unwrap_or(0);
        seconds.saturating_mul(1000).saturating_add(u64::try_from(now.tv_nsec / 1_000_000).unwrap_or(0))
    }
    fn boot(&self) -> Duration {
        let now = clock_gettime(ClockId::Boottime);
        Duration::new(u64::try_from(now.tv_sec).unwrap_or(0), u32::try_from(now.tv_nsec).unwrap_or(0))
    }
}

/// The operating system's random number generator.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemEntropy;

impl Entropy for SystemEntropy {
    fn bits(&self) -> u64 {
        let mut bytes = [0; 8];
        let filled = getrandom(&mut bytes, GetRandomFlags::empty()).expect("getrandom does not fail on Linux");
        assert_eq!(filled, bytes.len(), "requests of up to 256 bytes are never cut short");
        u64::from_le_bytes(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn system_clock_and_entropy_return_plausible_values() {
        let (one, two) = (SystemClock.boot(), SystemClock.boot());
        assert!(two >= one && one > Duration::ZERO);
        assert!(SystemClock.wall_ms() > 1_600_000_000_000);
        assert_ne!(SystemEntropy.bits(), SystemEntropy.bits());
    }
}
