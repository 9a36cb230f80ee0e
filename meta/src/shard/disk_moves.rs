//! The requests to empty the disk tiers of drained nodes. A *move* here copies the values in one node's ring to the
//! rings of other nodes. Unlike a move in memory, it needs no slab or grant.
//!
//! The administrator's command polls the call `DrainProgress`. If it sets `move_disk`, the call does not only report:
//! it also adds or renews a request here. The task in `copies/tier/moves.rs` serves the requests.
//!
//! A request is not replicated. The administrator's command repeats it, so it also reaches a new leader.

use parking_lot::Mutex;
use quarry_wire::ids::NodeId;
use std::{collections::BTreeMap, time::Duration};
use tokio::{sync::Notify, time::Instant};

/// A request expires unless it is repeated within this time. The move thus stops when the administrator's command ends.
const WANTED_FOR: Duration = Duration::from_secs(10);

/// Why the latest pass over a disk has moved nothing.
#[derive(Clone, Debug)]
pub(crate) enum Obstacle {
    /// A disk that could take the values has reached its write limit.
    WriteLimit,
    /// Any other cause, as a text for the administrator.
    Fault(String),
}

#[derive(Default)]
pub(crate) struct DiskMoves {
    requests: Mutex<BTreeMap<NodeId, Request>>,
    wake: Notify,
}

struct Request {
    repeated_at: Instant,
    obstacle: Option<Obstacle>,
}

impl DiskMoves {
    /// Starts or continues the move off the disk of `node`, and returns what holds it up.
    pub(crate) fn request(&self, node: NodeId) -> Option<Obstacle> {
        let mut requests = self.requests.lock();
        requests.retain(|_, request| request.repeated_at.elapsed() < WANTED_FOR);
        let obstacle = requests.remove(&node).and_then(|request| request.obstacle);
        requests.insert(node, Request { repeated_at: Instant::now(), obstacle: obstacle.clone() });
        self.wake.notify_one();
        obstacle
    }

    /// Waits for the next request.
    pub(crate) async fn requested(&self) {
        self.wake.notified().await;
    }

    /// The nodes whose requests have not expired.
    pub(crate) fn wanted(&self) -> Vec<NodeId> {
        let requests = self.requests.lock();
        requests.iter().filter(|(_, it)| it.repeated_at.elapsed() < WANTED_FOR).map(|(node, _)| *node).collect()
    }

    /// Records why the move off `node` is held up, or `None` if it advances.
    pub(crate) fn record(&self, node: NodeId, obstacle: Option<Obstacle>) {
        if let Some(request) = self.requests.lock().get_mut(&node) {
            request.obstacle = obstacle;
        }
    }
}
