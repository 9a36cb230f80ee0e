//! Exponential backoff for data nodes whose jobs fail.

use quarry_wire::ids::NodeId;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(16);

/// The end and the length of each failing node's latest pause.
#[derive(Default)]
pub(crate) struct Backoff(BTreeMap<NodeId, (Instant, Duration)>);

impl Backoff {
    /// Pauses `node`. Failures during a pause come from jobs that started earlier, so they do not lengthen it.
    pub(crate) fn record_failure(&mut self, node: NodeId, now: Instant) {
        let (until, pause) = self.0.entry(node).or_insert((now, Duration::ZERO));
        if *until <= now {
            *pause = (*pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
            *until = now + *pause;
        }
    }

    pub(crate) fn record_success(&mut self, node: NodeId) {
        self.0.remove(&node);
    }

    /// The nodes that get no job now.
    pub(crate) fn paused(&self, now: Instant) -> impl Iterator<Item = NodeId> {
        self.0.iter().filter(move |(_, (until, _))| now < *until).map(|(node, _)| *node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_doubles_once_per_round_of_failures_until_a_success() {
        let (mut backoff, node, mut now) = (Backoff::default(), NodeId(1), Instant::now());
        for seconds in [1, 2, 4, 8, 16, 16] {
            backoff.record_failure(node, now);
            backoff.record_failure(node, now);
            now += Duration::from_secs(seconds);
            assert_eq!(backoff.paused(now - Duration::from_millis(1)).count(), 1);
            assert_eq!(backoff.paused(now).count(), 0);
        }
        backoff.record_success(node);
        backoff.record_failure(node, now);
        assert_eq!(backoff.paused(now + PAUSE_MIN).count(), 0);
    }
}
