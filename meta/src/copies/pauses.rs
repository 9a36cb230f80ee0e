//! Pauses data nodes whose jobs fail, with exponential backoff. The driver of the copy tasks and the schedule of repair
//! report each result here, and start no job on a paused node.

use quarry_wire::{backoff::Backoff, ids::NodeId};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(16));

/// The latest pause of each failing node.
#[derive(Default)]
pub(crate) struct NodePauses(BTreeMap<NodeId, Pause>);

struct Pause {
    until: Instant,
    length: Duration,
}

impl NodePauses {
    /// Pauses `node`. Failures during a pause come from jobs that started earlier, so they do not lengthen it.
    pub(crate) fn record_failure(&mut self, node: NodeId, now: Instant) {
        let pause = self.0.entry(node).or_insert(Pause { until: now, length: Duration::ZERO });
        if pause.until <= now {
            pause.length = BACKOFF.after(pause.length);
            pause.until = now + pause.length;
        }
    }

    pub(crate) fn record_success(&mut self, node: NodeId) {
        self.0.remove(&node);
    }

    /// The nodes that get no job now.
    pub(crate) fn paused(&self, now: Instant) -> impl Iterator<Item = NodeId> {
        self.0.iter().filter(move |(_, pause)| now < pause.until).map(|(node, _)| *node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_doubles_once_per_round_of_failures_until_a_success() {
        let (mut pauses, node, mut now) = (NodePauses::default(), NodeId(1), Instant::now());
        for seconds in [1, 2, 4, 8, 16, 16] {
            pauses.record_failure(node, now);
            pauses.record_failure(node, now);
            now += Duration::from_secs(seconds);
            assert_eq!(pauses.paused(now - Duration::from_millis(1)).count(), 1);
            assert_eq!(pauses.paused(now).count(), 0);
        }
        pauses.record_success(node);
        pauses.record_failure(node, now);
        assert_eq!(pauses.paused(now + BACKOFF.first).count(), 0);
    }
}
