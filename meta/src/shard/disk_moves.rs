//! The disks that an administrator wants emptied. The wish is not replicated: the command repeats it at each leader.

use parking_lot::Mutex;
use quarry_wire::ids::NodeId;
use std::{collections::BTreeMap, time::Duration};
use tokio::{sync::Notify, time::Instant};

const WANTED_FOR: Duration = Duration::from_secs(10);

/// Why the latest pass over a disk has moved nothing.
#[derive(Clone, Debug)]
pub(crate) enum Obstacle {
    WriteLimit,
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

    pub(crate) fn wanted(&self) -> Vec<NodeId> {
        let requests = self.requests.lock();
        requests.iter().filter(|(_, it)| it.repeated_at.elapsed() < WANTED_FOR).map(|(node, _)| *node).collect()
    }

    pub(crate) fn record(&self, node: NodeId, obstacle: Option<Obstacle>) {
        if let Some(request) = self.requests.lock().get_mut(&node) {
            request.obstacle = obstacle;
        }
    }
}
