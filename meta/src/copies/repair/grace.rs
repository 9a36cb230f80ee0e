//! The holder grace: how long repair waits for a node to return with its pages.
//!
//! The timers are not replicated. A new leader restarts them, which delays a repair but never causes one.
//!
//! A node is *unrecovered* while it is down, or is *recovering*: up again, but without a finished inventory. A
//! recovering node gets an extended grace to read its journal. Values with a single confirmed copy do not wait for
//! that.

use quarry_meta_state::shard::durable::{Census, RepairLimits};
use quarry_wire::ids::NodeId;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// A recovering node gets the time to read its journal at this rate, plus [`RECOVERY_MARGIN`].
const RECOVERY_BYTES_PER_SECOND: u64 = 50 << 20;
const RECOVERY_MARGIN: Duration = Duration::from_secs(60);

/// The grace timers of one shard leader.
pub(super) struct Grace {
    period: Duration,
    /// When each node was first seen unrecovered. Only a finished inventory resets it, so a crash loop gains no time.
    since: BTreeMap<NodeId, Instant>,
}

impl Grace {
    pub(super) const fn new(period: Duration) -> Self {
        Self { period, since: BTreeMap::new() }
    }

    /// Updates the timers, and adds the nodes that repair still waits for to `limits`.
    pub(super) fn observe(
        &mut self,
        now: Instant,
        census: &Census,
        journal_bytes: impl Fn(NodeId) -> u64,
        limits: &mut RepairLimits,
    ) {
        let unrecovered = &census.down | &census.recovering;
        self.since.retain(|node, _| unrecovered.contains(node));
        for node in unrecovered {
            let away = now.saturating_duration_since(*self.since.entry(node).or_insert(now));
            let extension = Duration::from_secs(journal_bytes(node) / RECOVERY_BYTES_PER_SECOND) + RECOVERY_MARGIN;
            if away < self.period {
                limits.in_grace.insert(node);
            } else if census.recovering.contains(&node) && away - self.period < extension {
                limits.in_extended_grace.insert(node);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_recovering_node_gets_an_extension_and_only_recovery_resets_the_timer() {
        let (mut grace, node, began) = (Grace::new(Duration::from_secs(60)), NodeId(1), Instant::now());
        let (mut down, mut recovering, recovered) = (Census::default(), Census::default(), Census::default());
        down.down.insert(node);
        recovering.recovering.insert(node);
        for (second, census, expected) in [
            (0, &down, (true, false)),
            (59, &recovering, (true, false)),
            (60, &down, (false, false)),
            (129, &recovering, (false, true)),
            (130, &recovering, (false, false)),
            (131, &recovered, (false, false)),
            (132, &down, (true, false)),
        ] {
            let mut limits = RepairLimits::default();
            grace.observe(began + Duration::from_secs(second), census, |_| 500 << 20, &mut limits);
            assert_eq!(
                (limits.in_grace.contains(&node), limits.in_extended_grace.contains(&node)),
                expected,
                "at {second} s"
            );
        }
    }
}
