//! Decides which paths to skip, avoid and report. No I/O and no clock.
//!
//! | a path is | after | until |
//! | --- | --- | --- |
//! | broken | a failed probe | a probe passes |
//! | failing, in one direction | a failed transfer | a backoff ends or a transfer succeeds |
//! | slow, in one direction | a transfer that lagged far behind those of other nodes | a backoff ends |
//!
//! A probe cannot end a backoff: writes use other ports, and a slow link carries a probe as soon as it is idle.
//!
//! `tracker.rs` passes in the events and the time. Traffic on a *skipped* path fails at once, and an *avoided* node is
//! used only if no other will do. See `docs/internals/slow-nodes.md` for all rules about slow and failed nodes.

use super::{Direction, Traffic};
use quarry_proto::v1::PathFault;
use quarry_wire::{backoff::Backoff, ids::NodeId};
use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    time::Duration,
};
use tokio::time::Instant;

const READ_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(16));
const WRITE_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(32));
/// A path that is broken for a shorter time is not reported.
const LASTING_FAULT_MIN: Duration = Duration::from_secs(2);
/// A node is probed when its reads have lost to their hedges for this long.
const LOST_RACES_MAX: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// The times that follow from a limit on the wait for a silent node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// The silence limit: how long a node may stay silent before its path counts as broken.
    pub(crate) limit: Duration,
    /// The longest wait that starts no probe, and the pause after a probe that passed.
    pub(crate) pause: Duration,
}

impl Limits {
    pub(crate) fn new(limit: Duration) -> Self {
        let limit = limit.clamp(Duration::from_millis(8), Duration::from_secs(3_600));
        Self { limit, pause: PAUSE_MAX.min(limit / 8) }
    }

    /// The time for a probe. One pause precedes it, and the check of the region record that follows may take another.
    pub(crate) fn probe(self) -> Duration {
        self.limit - 2 * self.pause
    }
}

#[derive(Debug, Default)]
pub(super) struct PathTable {
    /// The shortest time for which reads avoid a failing node.
    pub(super) read_avoidance: Duration,
    /// When a path last broke, failed a write or was found slow.
    pub(super) last_failure: Option<Instant>,
    /// The nodes that are probed or wait for it.
    pub(super) suspects: BTreeSet<NodeId>,
    /// The suspects whose probes have not started yet.
    pub(super) unprobed: Vec<NodeId>,
    broken: BTreeMap<NodeId, BrokenPath>,
    failing: BTreeMap<(NodeId, Direction), FailureSeries>,
    slow: BTreeMap<(NodeId, Direction), FailureSeries>,
    /// When each node last completed a transfer.
    completed: BTreeMap<NodeId, Instant>,
    /// When each node last passed a probe.
    passed: BTreeMap<NodeId, Instant>,
    /// When a transfer with each node was last seen to have waited for half the limit.
    late: BTreeMap<NodeId, Instant>,
    /// Since when each node has lost races against hedges and completed nothing.
    losing: BTreeMap<NodeId, Instant>,
}

/// A path that has failed its last probe.
#[derive(Clone, Copy, Debug)]
struct BrokenPath {
    /// The fault that the last probe found.
    fault: PathFault,
    /// When the first probe failed.
    since: Instant,
}

/// A series of failures, and the backoff that follows the last.
#[derive(Clone, Copy, Debug)]
struct FailureSeries {
    /// The number of failures. Transfers that fail within one backoff count once.
    count: u32,
    /// When the last transfer failed.
    last: Instant,
    /// When the backoff ends.
    until: Instant,
    /// When the series stops being reported. A retry on a path that is still bad has failed by then.
    remembered_until: Instant,
}

impl FailureSeries {
    fn after(earlier: Option<Self>, direction: Direction, now: Instant) -> Self {
        let count = match earlier {
            None => 1,
            Some(series) if now < series.until => series.count,
            Some(series) => series.count.saturating_add(1),
        };
        let backoff = if direction == Direction::Read { READ_BACKOFF } else { WRITE_BACKOFF };
        let period = backoff.delay(count - 1);
        Self { count, last: now, until: now + period, remembered_until: now + period + 3 * LASTING_FAULT_MIN }
    }

    fn is_repeated(&self, now: Instant) -> bool {
        self.count > 1 && now < self.remembered_until
    }
}

impl PathTable {
    /// Returns since when `traffic` to `node` should fail at once, or `None` if it should be tried.
    pub(super) fn skipped_since(&self, node: NodeId, traffic: Traffic, now: Instant) -> Option<Instant> {
        let broken = self.broken.get(&node);
        let Traffic::Transfer(direction) = traffic else {
            // Calls do not use the fabric, so they skip only a node that does not reply.
            return broken.filter(|path| path.fault == PathFault::NoReply).map(|path| path.since);
        };
        let slow = self.slow.get(&(node, direction)).filter(|it| now < it.until);
        broken.map(|path| path.since).or_else(|| slow.map(|it| it.last))
    }

    /// The nodes whose reads are skipped, and since when.
    pub(super) fn unreadable(&self, now: Instant) -> BTreeMap<NodeId, Instant> {
        let nodes = self.broken.keys().chain(self.slow.keys().map(|(node, _)| node));
        let since = |node| self.skipped_since(node, Traffic::Transfer(Direction::Read), now);
        nodes.filter_map(|node| Some((*node, since(*node)?))).collect()
    }

    /// The nodes to use only if no other will do: those whose paths are broken, failing or slow.
    pub(super) fn avoided(&self, direction: Direction, now: Instant) -> BTreeSet<NodeId> {
        let avoidance_min = if direction == Direction::Read { self.read_avoidance } else { Duration::ZERO };
        let backoffs = self.failing.iter().chain(&self.slow);
        let avoided =
            backoffs.filter(|((_, of), it)| *of == direction && (now < it.until || now - it.last < avoidance_min));
        avoided.map(|((node, _), _)| *node).chain(self.broken.keys().copied()).collect()
    }

    /// The lasting or repeated faults, for the report to the meta nodes. `None` if time alone cannot change the report.
    /// An empty map means that a path is broken, but not yet for long enough.
    pub(super) fn faults(&self, now: Instant) -> Option<BTreeMap<NodeId, PathFault>> {
        // A later loop overwrites the fault from an earlier one, because its fault explains the other.
        let mut faults = BTreeMap::new();
        for (&(node, direction), series) in &self.failing {
            if direction == Direction::Write && series.is_repeated(now) {
                faults.insert(node, PathFault::NoWrites);
            }
        }
        for (&(node, _), series) in &self.slow {
            if series.is_repeated(now) {
                faults.insert(node, PathFault::Slow);
            }
        }
        for (&node, path) in &self.broken {
            if now - path.since >= LASTING_FAULT_MIN {
                faults.insert(node, path.fault);
            }
        }
        if faults.is_empty() && self.broken.is_empty() { None } else { Some(faults) }
    }

    pub(super) fn record_success(&mut self, node: NodeId, direction: Direction, now: Instant) {
        self.completed.insert(node, now);
        self.clear_failures(node, direction);
    }

    pub(super) fn has_completed_since(&self, node: NodeId, start: Instant) -> bool {
        self.completed.get(&node).is_some_and(|at| *at >= start)
    }

    pub(super) fn clear_failures(&mut self, node: NodeId, direction: Direction) {
        self.failing.remove(&(node, direction));
    }

    pub(super) fn record_failure(&mut self, node: NodeId, direction: Direction, now: Instant) {
        let earlier = self.failing.get(&(node, direction)).copied();
        self.failing.insert((node, direction), FailureSeries::after(earlier, direction, now));
        if direction == Direction::Write {
            self.last_failure = Some(now);
        }
    }

    /// Marks a path as slow. Such a path also completes transfers, so only time ends its series.
    pub(super) fn record_slow(&mut self, node: NodeId, direction: Direction, now: Instant) {
        let earlier = self.slow.get(&(node, direction)).copied().filter(|it| now < it.remembered_until);
        self.slow.insert((node, direction), FailureSeries::after(earlier, direction, now));
        self.last_failure = Some(now);
    }

    /// Admits slow nodes to grants at once, and failing ones after the shortest backoff.
    ///
    /// With `excuses_first`, a node that has failed only once also returns at once. Its write may only have missed a
    /// budget on a full link, and the backoff would cost the next store its budget too.
    pub(super) fn relax_writes(&mut self, excuses_first: bool, now: Instant) {
        for (_, it) in self.failing.iter_mut().filter(|((_, of), _)| *of == Direction::Write) {
            let until = if excuses_first && it.count == 1 { now } else { it.last + WRITE_BACKOFF.first };
            it.until = it.until.min(until);
        }
        for (_, it) in self.slow.iter_mut().filter(|((_, of), _)| *of == Direction::Write) {
            it.until = it.until.min(now);
        }
    }

    /// Records a failed probe. Returns whether the path worked until now.
    pub(super) fn record_broken(&mut self, node: NodeId, fault: PathFault, now: Instant) -> bool {
        match self.broken.entry(node) {
            Entry::Occupied(mut entry) => {
                entry.get_mut().fault = fault;
                false
            }
            Entry::Vacant(entry) => {
                entry.insert(BrokenPath { fault, since: now });
                self.last_failure = Some(now);
                true
            }
        }
    }

    /// Records a passed probe, and returns whether the path was broken until now. The break explains the node's failed
    /// transfers, so their backoffs end. A lasting break also explains why it seemed slow.
    ///
    /// A brief break may instead be an overloaded link, which fails a probe and recovers as soon as it is skipped. With
    /// `marks_slow`, such a path counts as slow for writes.
    pub(super) fn record_working(&mut self, node: NodeId, marks_slow: bool, now: Instant) -> bool {
        self.passed.insert(node, now);
        let Some(BrokenPath { since, .. }) = self.broken.remove(&node) else { return false };
        self.failing.retain(|(failing, _), _| *failing != node);
        if now - since >= LASTING_FAULT_MIN {
            self.slow.retain(|(slow, _), _| *slow != node);
        } else if marks_slow {
            self.record_slow(node, Direction::Write, now);
        }
        true
    }

    /// Returns whether `node` is a new suspect.
    pub(super) fn suspect(&mut self, node: NodeId) -> bool {
        let is_new = self.suspects.insert(node);
        if is_new {
            self.unprobed.push(node);
        }
        is_new
    }

    /// Records that a hedge completed before a read from `node`. Returns whether `node` should be probed.
    pub(super) fn record_lost_race(&mut self, node: NodeId, now: Instant) -> bool {
        let since = self.losing.get(&node).copied().filter(|since| !self.has_completed_since(node, *since));
        self.losing.insert(node, since.unwrap_or(now));
        since.is_some_and(|since| now - since >= LOST_RACES_MAX)
    }

    /// Records that a transfer has waited since `began`. Returns whether `node` should be probed.
    pub(super) fn record_wait(&mut self, node: NodeId, began: Instant, now: Instant, limits: Limits) -> bool {
        if now - began >= limits.limit / 2 {
            self.late.insert(node, now);
        }
        self.completed.get(&node).is_none_or(|at| now - *at >= limits.pause)
    }

    /// The nodes for which a transfer has recently waited half of the silence limit. A node still counts for two pauses
    /// after that wait, in which the other nodes have this client's link to themselves.
    fn late_nodes(&self, now: Instant, limits: Limits) -> impl Iterator<Item = NodeId> {
        self.late.iter().filter(move |(_, at)| now - **at < 2 * limits.pause).map(|(node, _)| *node)
    }

    /// Whether this client's own link seems congested, because another node than `node` is late although its path
    /// works.
    pub(super) fn is_congested(&self, node: NodeId, now: Instant, limits: Limits) -> bool {
        let is_recent = |at: Option<&Instant>| at.is_some_and(|at| now - *at < limits.limit);
        let works = |other: NodeId| is_recent(self.completed.get(&other)) || is_recent(self.passed.get(&other));
        self.late_nodes(now, limits).any(|other| other != node && works(other))
    }

    /// Whether `node` is one of a few late nodes, while most have completed transfers since `began`. If many are late,
    /// the cause is this client's own link or the load, and skipping them would not help.
    pub(super) fn is_straggler(&self, node: NodeId, began: Instant, now: Instant, limits: Limits) -> bool {
        let late: BTreeSet<NodeId> = self.late_nodes(now, limits).collect();
        let punctual = self.completed.iter().filter(|(other, at)| **at >= began && !late.contains(*other)).count();
        // At most about a quarter of the active nodes may be late.
        late.contains(&node) && punctual + 1 >= 3 * late.len()
    }
}

#[cfg(test)]
mod tests {
    use super::{Direction::*, *};

    const NODE: NodeId = NodeId(1);
    const MS: Duration = Duration::from_millis(1);

    fn clock() -> impl Fn(u32) -> Instant {
        let start = Instant::now();
        move |ms| start + ms * MS
    }

    fn limits() -> Limits {
        Limits::new(500 * MS)
    }

    #[test]
    fn a_broken_path_is_avoided_until_a_probe_passes_and_reported_only_if_it_lasts() {
        let (mut table, at) = (PathTable::default(), clock());
        table.record_failure(NODE, Write, at(0));
        assert!(table.record_broken(NODE, PathFault::NoData, at(0)));
        assert_eq!(table.faults(at(1_999)), Some(BTreeMap::new()));
        assert!(!table.record_broken(NODE, PathFault::NoData, at(2_000)));
        assert_eq!(table.faults(at(2_000)), Some([(NODE, PathFault::NoData)].into()));
        assert_eq!([Read, Write].map(|it| table.avoided(it, at(600_000)).len()), [1, 1]);
        table.record_failure(NODE, Write, at(600_000));
        assert!(table.record_working(NODE, true, at(600_001)));
        assert!(table.avoided(Write, at(600_001)).is_empty() && table.faults(at(600_001)).is_none());
    }

    #[test]
    fn failed_writes_back_off_whatever_reads_and_probes_do() {
        let (mut table, at) = (PathTable::default(), clock());
        let is_avoided = |table: &PathTable, ms| table.avoided(Write, at(ms)).contains(&NODE);
        table.record_failure(NODE, Write, at(0));
        table.record_failure(NODE, Write, at(10));
        assert!(is_avoided(&table, 2_009) && !is_avoided(&table, 2_010) && table.faults(at(10)).is_none());
        table.record_failure(NODE, Write, at(5_000));
        table.record_success(NODE, Read, at(5_001));
        table.record_working(NODE, true, at(5_002));
        assert!(is_avoided(&table, 8_999) && !is_avoided(&table, 9_000) && table.avoided(Read, at(5_000)).is_empty());
        assert_eq!(table.faults(at(9_000)), Some([(NODE, PathFault::NoWrites)].into()));
        assert_eq!(table.faults(at(15_000)), None, "a fault that does not recur expires");
        table.relax_writes(true, at(5_003));
        assert!(is_avoided(&table, 6_999) && !is_avoided(&table, 7_000));
        table.record_success(NODE, Write, at(7_000));
        assert_eq!(table.faults(at(7_000)), None);
    }

    #[test]
    fn an_engine_that_lacks_nodes_returns_at_once_to_one_that_has_failed_only_once() {
        let (mut table, at) = (PathTable::default(), clock());
        for (ms, excuses_first, is_avoided) in [(0, false, true), (10, true, false), (1_000, true, true)] {
            table.record_failure(NODE, Write, at(ms));
            table.relax_writes(excuses_first, at(ms));
            assert_eq!(table.avoided(Write, at(ms)).contains(&NODE), is_avoided, "{ms}");
        }
    }

    #[test]
    fn a_path_that_breaks_briefly_again_and_again_is_slow() {
        let (mut table, at) = (PathTable::default(), clock());
        for ms in [0, 3_000] {
            table.record_broken(NODE, PathFault::NoData, at(ms));
            table.record_working(NODE, true, at(ms + 200));
            table.record_success(NODE, Write, at(ms + 300));
        }
        assert_eq!(table.faults(at(3_300)), Some([(NODE, PathFault::Slow)].into()));
        assert_eq!([7_199, 7_200].map(|ms| table.avoided(Write, at(ms)).len()), [1, 0]);
        assert!(table.unreadable(at(3_300)).is_empty());
        table.record_slow(NODE, Write, at(60_000));
        assert_eq!(table.faults(at(60_000)), None, "a new series has begun");
    }

    #[test]
    fn only_a_small_minority_of_late_nodes_are_stragglers() {
        let is_straggler = |late: u64, nodes: u64| {
            let (mut table, at) = (PathTable::default(), clock());
            (1..=nodes).for_each(|node| table.record_success(NodeId(node), Write, at(100)));
            for node in 1..=late {
                table.record_wait(NodeId(node), at(0), at(500), limits());
            }
            table.is_straggler(NODE, at(0), at(500), limits())
        };
        assert_eq!([(1, 8), (2, 8), (1, 3)].map(|(late, nodes)| is_straggler(late, nodes)), [true; 3]);
        assert_eq!([(0, 8), (3, 8), (8, 8), (1, 2)].map(|(late, nodes)| is_straggler(late, nodes)), [false; 4]);
    }

    #[test]
    fn a_link_is_congested_only_while_a_working_path_is_late() {
        let (mut table, at, other) = (PathTable::default(), clock(), NodeId(2));
        assert!(table.record_wait(other, at(0), at(300), limits()));
        assert!(!table.is_congested(NODE, at(300), limits()), "both nodes may be frozen");
        table.record_success(other, Read, at(310));
        assert!(!table.record_wait(other, at(0), at(320), limits()), "a node that moves data needs no probe");
        assert!(table.is_congested(NODE, at(400), limits()) && !table.is_congested(other, at(400), limits()));
        assert!(!table.is_congested(NODE, at(500), limits()));
    }

    #[test]
    fn lost_races_start_a_probe_only_if_nothing_completes_between_them() {
        let (mut table, at) = (PathTable::default(), clock());
        assert!(!table.record_lost_race(NODE, at(0)));
        table.record_success(NODE, Read, at(1));
        assert_eq!([2_000, 3_999, 4_000].map(|ms| table.record_lost_race(NODE, at(ms))), [false, false, true]);
    }

    #[test]
    fn the_backoff_doubles_up_to_16_s_for_reads_and_32_s_for_writes() {
        for (direction, periods) in [(Read, [2, 4, 8, 16, 16, 16]), (Write, [2, 4, 8, 16, 32, 32])] {
            let (mut table, at, mut now) = (PathTable::default(), clock(), 0);
            for seconds in periods {
                table.record_failure(NODE, direction, at(now));
                now += seconds * 1_000;
                assert_eq!([now - 1, now].map(|ms| table.avoided(direction, at(ms)).len()), [1, 0]);
            }
        }
    }

    #[test]
    fn a_longer_read_avoidance_outlasts_the_backoff_until_the_failures_are_cleared() {
        let (mut table, at) = (PathTable { read_avoidance: 5_000 * MS, ..PathTable::default() }, clock());
        table.record_failure(NODE, Read, at(0));
        assert_eq!([4_999, 5_000].map(|ms| table.avoided(Read, at(ms)).len()), [1, 0]);
        table.clear_failures(NODE, Read);
        assert!(table.avoided(Read, at(1)).is_empty());
    }
}
