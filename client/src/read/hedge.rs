//! Decides when a late read is also sent to another copy, and bounds that extra load. No I/O and no clock.
//!
//! A read is late after twice the smoothed latency plus four deviations, as TCP estimates them. Latencies count per
//! started MiB, so that one estimate serves reads of all sizes.

use quarry_wire::ids::NodeId;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// No read is late sooner, because a busy host delays any thread by a few milliseconds.
const DELAY_MIN: Duration = Duration::from_millis(10);
/// Reads that must complete before the estimate is used.
const SAMPLES_MIN: u32 = 16;
const UNIT_BYTES: u64 = 1 << 20;
/// Each completed read adds one in this many of its bytes to the budget for hedges.
const BUDGET_DIVISOR: u64 = 10;
const BUDGET_BYTES_MAX: u64 = 64 << 20;
/// A smaller read counts as this many bytes, so that the budget also bounds the number of hedges.
const CHARGE_BYTES_MIN: u64 = 64 << 10;
/// How long reads prefer other holders after a hedge has won. The time doubles until the node completes a read.
const AVOID_MIN: Duration = Duration::from_millis(50);
const AVOID_MAX: Duration = Duration::from_secs(16);

/// The hedging state of one client.
#[derive(Debug)]
pub(super) struct HedgePolicy {
    samples: u32,
    latency: Duration,
    deviation: Duration,
    budget_bytes: u64,
    /// The start and the length of each slow node's avoidance.
    slow: BTreeMap<NodeId, (Instant, Duration)>,
}

impl HedgePolicy {
    pub(super) const fn new() -> Self {
        let (latency, deviation) = (Duration::ZERO, Duration::ZERO);
        Self { samples: 0, latency, deviation, budget_bytes: BUDGET_BYTES_MAX, slow: BTreeMap::new() }
    }

    /// After how long a read of `bytes` is late; `None` while the usual latency is unknown.
    pub(super) fn delay(&self, bytes: u64) -> Option<Duration> {
        (self.samples >= SAMPLES_MIN).then(|| self.unit_delay() * units(bytes))
    }

    fn unit_delay(&self) -> Duration {
        (2 * self.latency + 4 * self.deviation).max(DELAY_MIN)
    }

    pub(super) fn record_read(&mut self, node: NodeId, bytes: u64, took: Duration) {
        // One stall must not postpone the hedges of the following reads by as much.
        let sample = (took / units(bytes)).min(2 * self.unit_delay());
        self.deviation = (3 * self.deviation + sample.abs_diff(self.latency)) / 4;
        self.latency = (7 * self.latency + sample) / 8;
        self.samples = self.samples.saturating_add(1);
        self.budget_bytes = BUDGET_BYTES_MAX.min(self.budget_bytes + bytes.max(CHARGE_BYTES_MIN) / BUDGET_DIVISOR);
        self.slow.remove(&node);
    }

    /// Charges hedges of these sizes to the budget, if it covers them all.
    pub(super) fn admit(&mut self, sizes: impl IntoIterator<Item = u64>) -> bool {
        let charge = sizes.into_iter().map(|bytes| bytes.max(CHARGE_BYTES_MIN)).sum();
        self.budget_bytes.checked_sub(charge).map(|left| self.budget_bytes = left).is_some()
    }

    /// Records that a hedge completed before the read from `node`.
    pub(super) fn record_win(&mut self, node: NodeId, now: Instant) {
        let (since, period) = self.slow.entry(node).or_insert((now, AVOID_MIN));
        // Concurrent reads are late together and count once.
        if now >= *since + *period {
            (*since, *period) = (now, AVOID_MAX.min(2 * *period));
        }
    }

    pub(super) fn slow_nodes(&self, now: Instant) -> impl Iterator<Item = NodeId> {
        self.slow.iter().filter(move |(_, (since, period))| now < *since + *period).map(|(node, _)| *node)
    }
}

fn units(bytes: u64) -> u32 {
    u32::try_from(bytes.div_ceil(UNIT_BYTES).max(1)).expect("a slot has at most 64 MiB")
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(7);
    const MS: Duration = Duration::from_millis(1);

    fn after(reads: u32, took: Duration) -> HedgePolicy {
        let mut policy = HedgePolicy::new();
        (0..reads).for_each(|_| policy.record_read(NODE, 4096, took));
        policy
    }

    #[test]
    fn the_delay_follows_the_usual_latency_and_the_size() {
        assert_eq!(after(15, MS).delay(4096), None);
        assert_eq!([4096, 4 << 20].map(|bytes| after(16, MS / 10).delay(bytes)), [Some(10 * MS), Some(40 * MS)]);
        assert!((199 * MS..210 * MS).contains(&after(100, 100 * MS).delay(4096).unwrap()));
    }

    #[test]
    fn one_stall_barely_raises_the_delay() {
        let mut policy = after(100, MS);
        policy.record_read(NODE, 4096, 700 * MS);
        assert!(policy.delay(4096).unwrap() < 30 * MS);
    }

    #[test]
    fn hedges_add_at_most_a_tenth_to_the_reads_after_one_burst() {
        for bytes in [100, 1 << 20] {
            let (mut policy, mut hedges) = (HedgePolicy::new(), 0);
            for _ in 0..10_000 {
                hedges += u64::from(policy.admit([bytes]));
                policy.record_read(NODE, bytes, MS);
            }
            let burst = BUDGET_BYTES_MAX / bytes.max(CHARGE_BYTES_MIN);
            assert!((990 + burst..=1_000 + burst).contains(&hedges), "{hedges} hedges of {bytes} bytes");
        }
    }

    #[test]
    fn a_node_is_avoided_for_longer_each_time_until_it_completes_a_read() {
        let (mut policy, start) = (HedgePolicy::new(), Instant::now());
        let is_slow = |policy: &HedgePolicy, at| policy.slow_nodes(start + at * MS).eq([NODE]);
        policy.record_win(NODE, start);
        policy.record_win(NODE, start + MS);
        assert!(is_slow(&policy, 49) && !is_slow(&policy, 50));
        policy.record_win(NODE, start + 60 * MS);
        assert!(is_slow(&policy, 159) && !is_slow(&policy, 160));
        policy.record_read(NODE, 1, MS);
        assert!(!is_slow(&policy, 61));
    }
}
