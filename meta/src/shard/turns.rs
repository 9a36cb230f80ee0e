//! Gives the requests of paced namespaces their turns. Decides only; `admission.rs` waits.
//!
//! The busy queues share one rate evenly. A namespace's backlog therefore never delays another's first request, and its
//! writes never hold up its own renewals.

use quarry_wire::ids::NamespaceId;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// The requests that wait behind each other.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Queue {
    /// Grants, new objects and new pins.
    Writes(NamespaceId),
    /// Deletes and renewals.
    Upkeep(NamespaceId),
}

/// When the next request of each busy queue may go on.
#[derive(Default)]
pub(super) struct Turns(BTreeMap<Queue, Instant>);

impl Turns {
    /// Takes the queue's next turn, unless it is more than `wait_max` away. At the whole rate, `pause` would follow it.
    pub(super) fn take(&mut self, now: Instant, queue: Queue, pause: Duration, wait_max: Duration) -> Option<Instant> {
        self.0.retain(|_, next| *next > now);
        let turn = *self.0.entry(queue).or_insert(now);
        if turn - now > wait_max {
            return None;
        }

        let busy_queues = u32::try_from(self.0.len()).expect("a cluster has few namespaces");
        self.0.insert(queue, turn + pause * busy_queues);
        Some(turn)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backlog_refuses_only_its_own_queue_and_busy_queues_share_the_rate() {
        let (now, second, mut turns) = (Instant::now(), Duration::from_secs(1), Turns::default());
        let mut wait = |queue| turns.take(now, queue, second, 2 * second).map(|turn| (turn - now).as_secs());
        let (greedy, other) = (NamespaceId(1), NamespaceId(2));

        assert_eq!([Queue::Writes(greedy); 4].map(&mut wait), [Some(0), Some(1), Some(2), None]);
        assert_eq!([Queue::Writes(other); 3].map(&mut wait), [Some(0), Some(2), None]);
        assert_eq!(wait(Queue::Upkeep(greedy)), Some(0));
    }
}
