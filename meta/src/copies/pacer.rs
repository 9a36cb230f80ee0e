//! Limits the byte rate of one shard's repair and replenishing, which share one pacer.
//!
//! A job is charged when it starts and delays the next one. A job of any size can therefore start, and idle time earns
//! no burst.

use parking_lot::Mutex;
use std::{
    num::NonZeroU64,
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};
use tokio::time::{Instant, sleep_until};

/// Jobs of the suggested size start at least this often, which keeps the load even.
const JOBS_PER_SECOND: u64 = 8;
const JOB_BYTES_MAX: u64 = 8 << 20;

/// Spaces the starts of jobs according to their sizes.
pub(crate) struct Pacer {
    bytes_per_second: NonZeroU64,
    /// Multiplies the rate.
    scale: AtomicUsize,
    ready_at: Mutex<Instant>,
}

impl Pacer {
    pub(crate) fn new(bytes_per_second: NonZeroU64) -> Self {
        Self { bytes_per_second, scale: AtomicUsize::new(1), ready_at: Mutex::new(Instant::now()) }
    }

    /// Multiplies the configured rate from the next job on.
    pub(crate) fn set_scale(&self, scale: usize) {
        self.scale.store(scale.max(1), Ordering::Relaxed);
    }

    pub(crate) fn scale(&self) -> usize {
        self.scale.load(Ordering::Relaxed)
    }

    /// The suggested size of a job.
    pub(crate) fn job_bytes(&self) -> u64 {
        (self.bytes_per_second.get() / JOBS_PER_SECOND).clamp(1, JOB_BYTES_MAX)
    }

    /// When the next job may start.
    pub(crate) fn ready_at(&self) -> Instant {
        *self.ready_at.lock()
    }

    /// Charges a job and returns when it may start.
    pub(crate) fn charge(&self, bytes: u64) -> Instant {
        let mut ready_at = self.ready_at.lock();
        let start = Instant::now().max(*ready_at);
        let micros = bytes.saturating_mul(1_000_000) / self.bytes_per_second / self.scale() as u64;
        *ready_at = start + Duration::from_micros(micros);
        start
    }

    /// Charges a job and waits until it may start.
    pub(crate) async fn admit(&self, bytes: u64) {
        sleep_until(self.charge(bytes)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_default_rate_grows_with_the_data_nodes_per_shard() {
        let config = crate::RepairConfig::default();
        assert_eq!([(7, 1), (128, 1), (128, 8)].map(|(nodes, shards)| config.scale(nodes, shards)), [1, 32, 4]);
        assert_eq!(crate::RepairConfig { follows_nodes: false, ..config }.scale(128, 1), 1);
        let pacer = Pacer::new(NonZeroU64::new(1000).unwrap());
        pacer.set_scale(4);
        assert_eq!(pacer.charge(1000) + Duration::from_millis(250), pacer.ready_at());
    }

    #[tokio::test(start_paused = true)]
    async fn an_oversized_job_starts_at_once_and_delays_the_next_even_after_idle_time() {
        let pacer = Pacer::new(NonZeroU64::new(1000).unwrap());
        tokio::time::sleep(Duration::from_secs(60)).await;
        let began = Instant::now();
        for (bytes, start_ms) in [(5000, 0), (500, 5000), (1, 5500)] {
            pacer.admit(bytes).await;
            assert_eq!(began.elapsed(), Duration::from_millis(start_ms));
        }
    }
}
