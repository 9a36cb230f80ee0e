//! What the reads of pages of one client know about each other: their progress, and signs of overload.
//!
//! A short read usually has its pages loaded into the data nodes' memory, and reads them under a lease. Neither step can
//! wait in a queue or keep half of a page. Under overload, such reads therefore go to the journals, as scans do.

use parking_lot::Mutex;
use quarry_fabric::Activity;
use quarry_wire::ids::NodeId;
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// How long a sign of overload counts. Each return to memory may waste a lease's time of the links.
const OVERLOAD_PERIOD: Duration = Duration::from_secs(30);
/// A read from memory that fails sooner was refused, and has not timed out.
const TIMEOUT_MIN: Duration = Duration::from_millis(500);
/// A read that still advances after this time has met a queue or a full link.
const SLOW_AFTER: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct PageTraffic {
    /// The progress of any read.
    pub(super) reads: Activity,
    streams: Mutex<BTreeMap<NodeId, Arc<Activity>>>,
    slow_reads: Activity,
    notices: Activity,
    memory_timeouts: Activity,
}

impl PageTraffic {
    /// The progress of the streams from `node`.
    pub(super) fn streams_from(&self, node: NodeId) -> Arc<Activity> {
        Arc::clone(self.streams.lock().entry(node).or_default())
    }

    /// Records the progress of a read that began `elapsed` ago.
    pub(super) fn record_progress(&self, elapsed: Duration) {
        self.reads.record();
        if elapsed >= SLOW_AFTER {
            self.slow_reads.record();
        }
    }

    pub(super) fn record_notice(&self) {
        self.notices.record();
    }

    /// Records that no copy in memory has supplied a page, after attempts that `took` this long.
    pub(super) fn record_failed_fetch(&self, took: Duration) {
        if took >= TIMEOUT_MIN {
            self.memory_timeouts.record();
        }
    }

    /// Whether a read has lately waited in a node's queue.
    pub(super) fn has_queued(&self) -> bool {
        is_recent(&self.notices)
    }

    /// Whether a read has lately queued, or advanced only slowly.
    pub(super) fn is_congested(&self) -> bool {
        self.has_queued() || is_recent(&self.slow_reads)
    }

    /// Whether reads should load no page into memory.
    pub(super) fn avoids_loads(&self) -> bool {
        self.has_queued() || self.avoids_memory()
    }

    /// Whether reads should prefer the journals even for a page that is in memory.
    pub(super) fn avoids_memory(&self) -> bool {
        is_recent(&self.memory_timeouts)
    }
}

fn is_recent(sign: &Activity) -> bool {
    sign.last_completion().is_some_and(|at| at.elapsed() < OVERLOAD_PERIOD)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_late_progress_is_a_sign_of_congestion_and_only_for_a_while() {
        let traffic = PageTraffic::default();
        traffic.record_progress(SLOW_AFTER / 2);
        assert!(!traffic.is_congested());
        traffic.record_progress(SLOW_AFTER);
        assert!(traffic.is_congested());
        tokio::time::advance(OVERLOAD_PERIOD).await;
        assert!(!traffic.is_congested());
    }
}
