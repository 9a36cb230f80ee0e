//! Logs durable values that are lost or reach the end of their hold.

use crate::metrics;
use quarry_meta_state::shard::durable::Census;
use quarry_wire::ids::ShardId;
use std::time::Duration;
use tokio::time::Instant;

/// Minimum interval between two messages about holds, which can end continuously.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(10);

/// The counts that one shard leader has already seen.
pub(super) struct Alarms {
    shard: ShardId,
    lost: u64,
    expired: u64,
    /// Expired values that are counted but not logged yet.
    unlogged: u64,
    log_expiry_at: Instant,
}

impl Alarms {
    /// A new leader repeats the warning about lost values, which are still missing, but not those about past holds.
    pub(super) const fn new(now: Instant, shard: ShardId, census: &Census) -> Self {
        Self { shard, lost: 0, expired: census.expired, unlogged: 0, log_expiry_at: now }
    }

    pub(super) fn observe(&mut self, now: Instant, census: &Census) {
        let shard = self.shard.0;
        if census.lost > self.lost {
            let values = census.lost - self.lost;
            tracing::warn!(shard, values, total = census.lost, "durable values lost: no journal holds them");
        }
        self.lost = census.lost;
        if census.expired > self.expired {
            metrics::durable::expired(self.shard, census.expired - self.expired);
            self.unlogged += census.expired - self.expired;
            self.expired = census.expired;
        }
        if self.unlogged > 0 && self.log_expiry_at <= now {
            tracing::warn!(shard, values = self.unlogged, "durable values expired at the end of their hold");
            self.unlogged = 0;
            self.log_expiry_at = now + EXPIRY_INTERVAL;
        }
    }
}
