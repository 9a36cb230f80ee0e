//! Spreads the uploads of one namespace over time. No I/O.
//!
//! The limiter delays small chunks and not whole parts. So a part of any size can be sent at any rate, and a connection
//! is never idle for long.

use std::time::Duration;
use tokio::time::Instant;

const CHUNK_BYTES_MAX: u64 = 256 << 10;
/// At a low rate, a chunk takes this fraction of a second.
const CHUNKS_PER_SECOND_MIN: u64 = 8;
/// Unused time that later chunks may catch up on.
const BURST: Duration = Duration::from_millis(100);

/// A limit of bytes per second.
pub(crate) struct RateLimiter {
    /// `None` for no limit.
    rate: Option<u64>,
    /// When the chunks admitted so far are paid for.
    paid_at: Instant,
}

impl RateLimiter {
    pub(crate) const fn new(now: Instant, rate: Option<u64>) -> Self {
        Self { rate, paid_at: now }
    }

    pub(crate) const fn set_rate(&mut self, rate: Option<u64>) {
        self.rate = rate;
    }

    pub(crate) const fn has_rate(&self) -> bool {
        self.rate.is_some()
    }

    /// The bytes to send at a time.
    pub(crate) fn chunk_bytes(&self) -> usize {
        let bytes = self.rate.map_or(CHUNK_BYTES_MAX, |rate| (rate / CHUNKS_PER_SECOND_MIN).clamp(1, CHUNK_BYTES_MAX));
        usize::try_from(bytes).expect("a chunk fits in memory")
    }

    /// The number of parts that can share the rate while each sends several chunks per second.
    pub(crate) fn parts_max(&self) -> u64 {
        self.rate.map_or(u64::MAX, |rate| (rate / CHUNKS_PER_SECOND_MIN / CHUNK_BYTES_MAX).max(1))
    }

    /// Admits a chunk, and returns when it may be sent.
    pub(crate) fn admit(&mut self, now: Instant, bytes: usize) -> Instant {
        let Some(rate) = self.rate else { return now };
        let start = self.paid_at.max(now.checked_sub(BURST).unwrap_or(now));
        self.paid_at = start + Duration::from_nanos((bytes as u64 * 1_000_000_000).div_ceil(rate));
        self.paid_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_keep_the_rate_together_and_none_is_idle_for_long() {
        for rate in [64 << 10, 1 << 20, 5 << 20, 100 << 20] {
            let created = Instant::now();
            let mut limiter = RateLimiter::new(created, Some(rate));
            let start = created + Duration::from_secs(3600);
            let (end, chunk) = (start + Duration::from_secs(10), limiter.chunk_bytes());
            let (mut sent, mut parts) = (0, vec![start; usize::try_from(limiter.parts_max()).unwrap()]);
            while let Some(part) = parts.iter_mut().min().filter(|at| **at < end) {
                let next = limiter.admit(*part, chunk).max(*part);
                assert!(next - *part <= Duration::from_millis(130), "{rate}");
                sent += if next <= end { chunk as u64 } else { 0 };
                *part = next;
            }
            assert!((rate * 99 / 10..=rate * 101 / 10).contains(&sent), "{sent} at {rate}");
        }
    }
}
