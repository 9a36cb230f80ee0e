//! Shares the table of paths among a client's tasks, supplies it with the time, and wakes the tasks that wait on it.
//!
//! Transfers and calls record their results here, and ask whether a node is *skipped* (they fail at once) or *avoided*
//! (they prefer another node). `endpoints/monitor.rs` takes the suspects from here, and records its probes.
//!
//! See `docs/internals/slow-nodes.md` for all rules about slow and failed nodes.

use super::{Direction, Limits, Traffic, table::PathTable};
use parking_lot::Mutex;
use quarry_proto::v1::PathFault;
use quarry_wire::ids::NodeId;
use std::{
    collections::{BTreeMap, BTreeSet},
    future::pending,
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout},
};

/// The paths of one client.
#[derive(Debug, Default)]
pub(crate) struct Paths {
    table: Mutex<PathTable>,
    /// Set if the client skips silent nodes.
    limits: OnceLock<Limits>,
    /// Whether a path was ever broken or slow. Until then, [`Self::skips`] takes no lock.
    has_skipped: AtomicBool,
    suspected: Notify,
    changed: watch::Sender<()>,
}

impl Paths {
    /// Starts to skip the nodes that are silent for `limit`. Later calls have no effect.
    pub(crate) fn skip_after(&self, limit: Duration) {
        self.limits.get_or_init(|| Limits::new(limit));
    }

    /// `None` unless the client skips silent nodes.
    pub(crate) fn limits(&self) -> Option<Limits> {
        self.limits.get().copied()
    }

    pub(crate) fn set_read_avoidance(&self, period: Duration) {
        self.table.lock().read_avoidance = period;
    }

    /// Whether `traffic` to `node` fails at once. Every client skips writes on a broken path, because other nodes can
    /// take them. Only a client with a silence limit also skips reads and calls.
    pub(crate) fn skips(&self, node: NodeId, traffic: Traffic) -> bool {
        self.has_skipped.load(Ordering::Acquire)
            && (self.limits().is_some() || traffic == Traffic::Transfer(Direction::Write))
            && self.table.lock().skipped_since(node, traffic, Instant::now()).is_some()
    }

    /// The nodes whose copies are not read, and since when.
    pub(crate) fn silent_nodes(&self) -> BTreeMap<NodeId, Instant> {
        if self.limits().is_some() { self.table.lock().unreadable(Instant::now()) } else { BTreeMap::new() }
    }

    /// The nodes to avoid while there is an alternative.
    pub(crate) fn avoided(&self, direction: Direction) -> BTreeSet<NodeId> {
        self.table.lock().avoided(direction, Instant::now())
    }

    pub(crate) fn has_failed_since(&self, start: Instant) -> bool {
        self.table.lock().last_failure.is_some_and(|at| at >= start)
    }

    pub(crate) fn record_success(&self, node: NodeId, direction: Direction) {
        self.table.lock().record_success(node, direction, Instant::now());
    }

    /// Backs off from `node` after a failed write or Arm, and probes it. A skipped write does not count.
    pub(crate) fn record_failed_write(&self, node: NodeId) {
        if !self.skips(node, Traffic::Transfer(Direction::Write)) {
            self.update(|table, now| table.record_failure(node, Direction::Write, now));
            self.suspect(node);
        }
    }

    /// Backs off from `node` after a read that it refused. The reader itself looks for a new read key.
    pub(crate) fn record_refused_read(&self, node: NodeId) {
        self.table.lock().record_failure(node, Direction::Read, Instant::now());
    }

    /// Backs off from `node` after a timeout of a read that started at `began`, and probes it.
    pub(crate) fn record_read_timeout(&self, node: NodeId, began: Instant) {
        self.table.lock().record_failure(node, Direction::Read, Instant::now());
        self.skip_if_straggler(node, Direction::Read, began);
        self.suspect(node);
    }

    /// Records that a read from `node` lost to its hedge. Such a read never times out, so a series of them starts a probe.
    pub(crate) fn record_lost_race(&self, node: NodeId) {
        if self.table.lock().record_lost_race(node, Instant::now()) {
            self.suspect(node);
        }
    }

    pub(crate) fn clear_read_failures(&self, node: NodeId) {
        self.table.lock().clear_failures(node, Direction::Read);
    }

    /// Shortens the backoff of writes, because the other nodes do not suffice for a grant.
    pub(crate) fn relax_writes(&self) {
        self.table.lock().relax_writes(self.limits().is_some(), Instant::now());
    }

    /// Has `node` probed, unless a probe is running or has just ended.
    pub(crate) fn suspect(&self, node: NodeId) {
        if self.table.lock().suspect(node) {
            self.suspected.notify_one();
        }
    }

    /// Runs beside a wait for `node`: has it probed regularly, and completes once `traffic` to it is skipped.
    pub(crate) async fn until_skipped(&self, node: NodeId, traffic: Traffic) {
        let Some(limits) = self.limits() else { return pending().await };
        let watch = async move {
            let began = Instant::now();
            let mut changed = self.changes();
            while timeout(limits.pause, changed.wait_for(|()| self.skips(node, traffic))).await.is_err() {
                if traffic == Traffic::Call || self.table.lock().record_wait(node, began, Instant::now(), limits) {
                    self.suspect(node);
                }
            }
        };
        // Boxed to keep the futures of all calls small.
        Box::pin(watch).await;
    }

    /// Runs beside a write that should take `transfer`. Has it skipped if it lags far behind the writes to other nodes,
    /// which leaves time to write its values again.
    pub(crate) async fn pace_write(&self, node: NodeId, transfer: Duration) -> ! {
        let Some(limits) = self.limits() else { pending::<!>().await };
        let began = Instant::now();
        loop {
            sleep(limits.pause).await;
            self.table.lock().record_wait(node, began, Instant::now(), limits);
            if began.elapsed() >= limits.limit + transfer {
                self.skip_if_straggler(node, Direction::Write, began);
            }
        }
    }

    /// Marks the path as slow if `node` is one of a few late nodes, while most have completed transfers since `began`.
    fn skip_if_straggler(&self, node: NodeId, direction: Direction, began: Instant) {
        let is_straggler = |limits| self.table.lock().is_straggler(node, began, Instant::now(), limits);
        if self.limits().is_some_and(is_straggler) && !self.skips(node, Traffic::Transfer(direction)) {
            tracing::warn!(%node, ?direction, "a data node is far slower than the others, skipping it for a while");
            self.has_skipped.store(true, Ordering::Release);
            self.update(|table, now| table.record_slow(node, direction, now));
        }
    }

    /// Waits for suspects. Each is returned again only after [`Self::end_probes`].
    pub(crate) async fn next_suspects(&self) -> Vec<NodeId> {
        self.suspected.notified().await;
        std::mem::take(&mut self.table.lock().unprobed)
    }

    pub(crate) fn end_probes(&self, node: NodeId) {
        self.table.lock().suspects.remove(&node);
    }

    /// Whether an overdue probe of `node` gets more time, because this client's own link seems congested.
    pub(crate) fn is_congested(&self, node: NodeId, limits: Limits) -> bool {
        self.table.lock().is_congested(node, Instant::now(), limits)
    }

    pub(crate) fn has_completed_since(&self, node: NodeId, start: Instant) -> bool {
        self.table.lock().has_completed_since(node, start)
    }

    /// Records a failed probe. Returns whether the path worked until now.
    pub(crate) fn record_broken(&self, node: NodeId, fault: PathFault) -> bool {
        self.has_skipped.store(true, Ordering::Release);
        self.update(|table, now| table.record_broken(node, fault, now))
    }

    /// Records a passed probe. Returns whether the path was broken until now.
    pub(crate) fn record_working(&self, node: NodeId) -> bool {
        let marks_slow = self.limits().is_some();
        self.update(|table, now| table.record_working(node, marks_slow, now))
    }

    /// The faults to report, or `None` if none can appear before the next [change](Self::changes).
    pub(crate) fn faults(&self) -> Option<BTreeMap<NodeId, PathFault>> {
        self.table.lock().faults(Instant::now())
    }

    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    fn update<T>(&self, change: impl FnOnce(&mut PathTable, Instant) -> T) -> T {
        let result = change(&mut self.table.lock(), Instant::now());
        self.changed.send_replace(());
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(1);
    const LIMIT: Duration = Duration::from_millis(800);
    const READ: Traffic = Traffic::Transfer(Direction::Read);
    const WRITE: Traffic = Traffic::Transfer(Direction::Write);

    #[tokio::test(start_paused = true)]
    async fn only_a_client_that_skips_silent_nodes_skips_reads_and_calls() {
        let paths = Paths::default();
        let skipped = || [WRITE, READ, Traffic::Call].map(|traffic| paths.skips(NODE, traffic));
        paths.record_broken(NODE, PathFault::NoReply);
        assert_eq!((skipped(), paths.silent_nodes().len()), ([true, false, false], 0));
        paths.skip_after(LIMIT);
        assert_eq!((skipped(), paths.silent_nodes().len()), ([true; 3], 1));
        paths.record_broken(NODE, PathFault::NoData);
        assert_eq!(skipped(), [true, true, false], "the node still answers calls");
    }

    #[tokio::test(start_paused = true)]
    async fn a_wait_starts_a_probe_and_ends_when_the_probe_fails() {
        let (paths, began) = (Paths::default(), Instant::now());
        paths.skip_after(LIMIT);
        let probe = async {
            assert_eq!(paths.next_suspects().await, [NODE]);
            paths.record_broken(NODE, PathFault::NoData);
        };
        tokio::join!(paths.until_skipped(NODE, READ), probe);
        assert_eq!(began.elapsed(), LIMIT / 8);
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_that_lags_behind_all_others_is_skipped_at_the_limit() {
        let (paths, began) = (Paths::default(), Instant::now());
        paths.skip_after(LIMIT);
        (2..5).for_each(|other| paths.record_success(NodeId(other), Direction::Write));
        tokio::select! {
            () = paths.until_skipped(NODE, WRITE) => {}
            never = paths.pace_write(NODE, Duration::ZERO) => never,
        }
        assert_eq!(began.elapsed(), LIMIT);
        assert!(!paths.skips(NODE, READ), "its copies may still arrive in time");
    }
}
