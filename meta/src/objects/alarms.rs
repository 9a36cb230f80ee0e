//! Logs the objects that need an operator.

use crate::{config::ObjectsConfig, metrics};
use quarry_meta_state::shard::objects::ObjectTotals;
use quarry_wire::{ids::ShardId, object::UploadState, units::LogTime};
use std::time::Duration;
use tokio::time::Instant;

/// Minimum interval between two messages of one kind.
const INTERVAL: Duration = Duration::from_secs(10);
/// A tombstone is overdue once it has outlived every request lease by this long. The warning repeats at this interval.
const TOMBSTONE_OVERDUE: Duration = Duration::from_secs(600);

/// The counts that one shard leader has already seen.
pub(super) struct Alarms {
    shard: ShardId,
    counted_expiries: u64,
    expiries: Rise,
    conflicts: Rise,
    failed: Rise,
    tombstone_age_max: Duration,
    log_tombstones_at: Instant,
}

/// A count whose increases are logged.
struct Rise {
    logged: u64,
    log_at: Instant,
}

impl Alarms {
    /// A new leader repeats the warnings about failed uploads and old tombstones, but not those about past events.
    pub(super) fn new(now: Instant, shard: ShardId, config: &ObjectsConfig, totals: &ObjectTotals) -> Self {
        let rise = |logged| Rise { logged, log_at: now };
        Self {
            shard,
            counted_expiries: totals.expiries,
            expiries: rise(totals.expiries),
            conflicts: rise(totals.conflicts),
            failed: rise(0),
            tombstone_age_max: config.request_ttl + config.clock_margin + TOMBSTONE_OVERDUE,
            log_tombstones_at: now,
        }
    }

    pub(super) fn observe(&mut self, now: Instant, log_now: LogTime, totals: &ObjectTotals) {
        let shard = self.shard.0;
        if totals.expiries > self.counted_expiries {
            metrics::objects::expired(self.shard, totals.expiries - self.counted_expiries);
            self.counted_expiries = totals.expiries;
        }
        if let Some(objects) = self.expiries.observe(now, totals.expiries) {
            tracing::warn!(shard, objects, "objects expired: their hold ended before an upload");
        }
        if let Some(objects) = self.conflicts.observe(now, totals.conflicts) {
            tracing::warn!(shard, objects, "objects in conflict: the origin has other objects of their names");
        }
        let total = totals.states.get(&UploadState::Failed).map_or(0, |count| count.objects);
        if let Some(objects) = self.failed.observe(now, total) {
            tracing::warn!(shard, objects, total, "uploads failed: quarry stat shows the cause");
        }
        let age = totals.oldest_tombstone.map(|since| log_now.since(since)).unwrap_or_default();
        if age > self.tombstone_age_max && self.log_tombstones_at <= now {
            let tombstones = totals.tombstones;
            let oldest_seconds = age.as_secs();
            tracing::warn!(shard, tombstones, oldest_seconds, "deletes overdue: the origin may still hold the objects");
            self.log_tombstones_at = now + TOMBSTONE_OVERDUE;
        }
    }
}

impl Rise {
    /// The increase to log now, if any.
    fn observe(&mut self, now: Instant, count: u64) -> Option<u64> {
        self.logged = self.logged.min(count);
        let rise = count - self.logged;
        if rise == 0 || now < self.log_at {
            return None;
        }
        self.logged = count;
        self.log_at = now + INTERVAL;
        Some(rise)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_increase_is_logged_once_and_at_most_once_per_interval() {
        let began = Instant::now();
        let mut rise = Rise { logged: 5, log_at: began };
        let logged = [(0, 5), (1, 7), (2, 9), (11, 10), (30, 10), (31, 0), (32, 1)]
            .map(|(second, count)| rise.observe(began + Duration::from_secs(second), count));
        assert_eq!(logged, [None, Some(2), None, Some(3), None, None, Some(1)]);
    }
}
