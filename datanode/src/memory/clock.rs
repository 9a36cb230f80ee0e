//! The monotonic clock for the claims. It only bounds resource use: no fence depends on it.

use crate::memory::claims::NodeTime;
use tokio::time::Instant;

/// Measures the time since the node started.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    started: Instant,
}

impl Clock {
    pub(crate) fn start() -> Self {
        Self { started: Instant::now() }
    }

    pub(crate) fn now(&self) -> NodeTime {
        NodeTime(self.started.elapsed())
    }
}
