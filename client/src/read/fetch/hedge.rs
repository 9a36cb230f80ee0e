//! Decides when a late read is also sent to another copy, and bounds that extra load. No I/O and no clock.
//!
//! A read is late after three times the upper quartile of recent latencies. Latencies count per started MiB, so that
//! one estimate serves reads of all sizes.
//!
//! Each read moves the estimate by a small step, however long it took. A mean would not do: one stall delays all
//! concurrent reads, and would postpone the next hedges by several times its length.
//!
//! Under congestion all reads are late, and hedges would add to the cause. No hedge therefore goes to a node that has an
//! overdue read itself, and a hedge that loses raises the estimate at once.
//!
//! `execution.rs` records each read here, and starts the hedges. See `docs/internals/slow-nodes.md` for all rules about
//! slow and failed nodes.

use parking_lot::Mutex;
use quarry_wire::{backoff::Backoff, ids::NodeId};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// No read is late sooner, because a busy host delays any thread by a few milliseconds.
const DELAY_MIN: Duration = Duration::from_millis(10);
/// The delay of a new client, whose first reads also open connections.
const DELAY_FIRST: Duration = Duration::from_millis(30);
/// The delay, as a multiple of the upper quartile.
const DELAY_FACTOR: u32 = 3;
/// A read above the quartile raises the delay by one part in this many.
const RISE_DIVISOR: u32 = 32;
/// Any other read lowers it by a third of that, so the steps cancel when one read in four is above.
const FALL_DIVISOR: u32 = 3 * RISE_DIVISOR;
const UNIT_BYTES: u64 = 1 << 20;
/// Each completed read adds one in this many of its bytes to the budget for hedges.
const BUDGET_DIVISOR: u64 = 10;
const BUDGET_BYTES_MAX: u64 = 64 << 20;
/// A smaller read counts as this many bytes, so that the budget also bounds the number of hedges.
const CHARGE_BYTES_MIN: u64 = 64 << 10;
/// How long reads prefer other holders after a hedge has won. The time doubles until the node completes a read.
const AVOIDANCE: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(16));

/// The hedging state of one client.
#[derive(Debug)]
pub(crate) struct HedgePolicy {
    /// After how long a read of up to one MiB is late.
    unit_delay: Duration,
    budget_bytes: u64,
    /// The nodes that have lost to a hedge, and have completed no read since.
    slow: BTreeMap<NodeId, Avoidance>,
    /// How many reads in flight at each node are late, or nearly so.
    overdue: BTreeMap<NodeId, u32>,
}

/// The time in which reads prefer other holders to a slow node.
#[derive(Debug)]
struct Avoidance {
    since: Instant,
    period: Duration,
}

impl HedgePolicy {
    pub(crate) const fn new() -> Self {
        Self {
            unit_delay: DELAY_FIRST,
            budget_bytes: BUDGET_BYTES_MAX,
            slow: BTreeMap::new(),
            overdue: BTreeMap::new(),
        }
    }

    /// After how long a read of `bytes` is late.
    pub(crate) fn delay(&self, bytes: u64) -> Duration {
        self.unit_delay * units(bytes)
    }

    /// Moves the estimate towards the upper quartile, adds to the bytes that hedges may read, and stops avoiding
    /// `node`.
    pub(crate) fn record_read(&mut self, node: NodeId, bytes: u64, took: Duration) {
        let delay = self.unit_delay;
        self.unit_delay = if DELAY_FACTOR * took > self.delay(bytes) {
            delay + delay / RISE_DIVISOR
        } else {
            DELAY_MIN.max(delay - delay / FALL_DIVISOR)
        };
        self.budget_bytes = BUDGET_BYTES_MAX.min(self.budget_bytes + bytes.max(CHARGE_BYTES_MIN) / BUDGET_DIVISOR);
        self.slow.remove(&node);
    }

    /// Charges hedges of these sizes to the budget, if it covers them all.
    pub(crate) fn admit(&mut self, sizes: impl IntoIterator<Item = u64>) -> bool {
        let charge = sizes.into_iter().map(|bytes| bytes.max(CHARGE_BYTES_MIN)).sum();
        let Some(left) = self.budget_bytes.checked_sub(charge) else { return false };
        self.budget_bytes = left;
        true
    }

    /// Records that a read completed before its hedge. The delay doubles, but not beyond what this read took.
    pub(crate) fn record_loss(&mut self, bytes: u64, took: Duration) {
        self.unit_delay = (took / units(bytes)).clamp(self.unit_delay, 2 * self.unit_delay);
    }

    pub(crate) fn overdue_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.overdue.keys().copied()
    }

    /// Records that a hedge completed before the read from `node`.
    pub(crate) fn record_win(&mut self, node: NodeId, now: Instant) {
        let Avoidance { since, period } =
            self.slow.entry(node).or_insert(Avoidance { since: now, period: AVOIDANCE.first });
        // Concurrent reads are late together and count once.
        if now >= *since + *period {
            *since = now;
            *period = AVOIDANCE.after(*period);
        }
    }

    pub(crate) fn slow_nodes(&self, now: Instant) -> impl Iterator<Item = NodeId> {
        self.slow.iter().filter(move |(_, it)| now < it.since + it.period).map(|(node, _)| *node)
    }
}

/// Counts a read as overdue at its node, until it is dropped.
pub(crate) struct Overdue<'a> {
    policy: &'a Mutex<HedgePolicy>,
    node: NodeId,
}

impl<'a> Overdue<'a> {
    pub(crate) fn new(policy: &'a Mutex<HedgePolicy>, node: NodeId) -> Self {
        *policy.lock().overdue.entry(node).or_default() += 1;
        Self { policy, node }
    }
}

impl Drop for Overdue<'_> {
    fn drop(&mut self) {
        self.policy.lock().overdue.retain(|node, reads| {
            *reads -= u32::from(*node == self.node);
            *reads > 0
        });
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
        assert_eq!(HedgePolicy::new().delay(4096), 30 * MS);
        assert_eq!([4096, 4 << 20].map(|bytes| after(110, MS).delay(bytes)), [10 * MS, 40 * MS]);
        assert!((290 * MS..310 * MS).contains(&after(100, 100 * MS).delay(4096)));
    }

    #[test]
    fn the_delay_settles_at_three_times_the_upper_quartile() {
        let mut policy = HedgePolicy::new();
        // Every latency from 0 to 99 ms, in a scattered order.
        (0..2_000).for_each(|read| policy.record_read(NODE, 4096, read * 37 % 100 * MS));
        assert!((210 * MS..240 * MS).contains(&policy.delay(4096)), "{:?}", policy.delay(4096));
    }

    #[test]
    fn a_stall_of_eight_concurrent_reads_barely_raises_the_delay() {
        let mut policy = after(200, MS);
        (0..8).for_each(|_| policy.record_read(NODE, 4096, 700 * MS));
        assert!(policy.delay(4096) < 13 * MS);
    }

    #[test]
    fn lost_hedges_double_the_delay_up_to_the_latency() {
        let mut policy = HedgePolicy::new();
        let delays = [400, 400, 400, 400, 1].map(|took| {
            policy.record_loss(2 << 20, took * MS);
            policy.delay(4096).as_millis()
        });
        assert_eq!(delays, [60, 120, 200, 200, 200]);
    }

    #[test]
    fn a_node_is_overdue_until_its_last_overdue_read_ends() {
        let policy = Mutex::new(HedgePolicy::new());
        let [one, two, other] = [NODE, NODE, NodeId(8)].map(|node| Overdue::new(&policy, node));
        drop((one, other));
        assert!(policy.lock().overdue_nodes().eq([NODE]));
        drop(two);
        assert_eq!(policy.lock().overdue_nodes().count(), 0);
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
