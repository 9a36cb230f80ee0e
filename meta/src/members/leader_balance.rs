//! Plans the leadership transfers that spread leaders evenly over the meta nodes.
//!
//! `leadership.rs` executes the plans. There is no coordinator: only the node that leads the most groups transfers one,
//! so nodes with the same view make one transfer at a time.
//!
//! Invariants:
//! - A transfer never increases or reverses an imbalance, so leaderships do not oscillate.
//! - The target is never draining, unresponsive or lagging.
//! - A target that has failed to take over is left alone for a growing time.
//! - No transfer starts while any group has no leader.

use quarry_raft::{GroupId, RaftNodeId, Term};
use quarry_wire::backoff::Backoff;
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

/// A node that reaches its leader but no majority looks like a good target, yet each transfer to it costs an election.
const PAUSES_AFTER_FAILURE: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(3600));

/// One node's view of all leaderships.
#[derive(Debug, Clone)]
pub(crate) struct View {
    /// The local node.
    pub(crate) me: RaftNodeId,
    /// The initialized groups, in group order.
    pub(crate) groups: Vec<GroupLeader>,
    /// Peers that accept no leadership.
    pub(crate) draining: BTreeSet<RaftNodeId>,
}

/// The leadership of one group.
#[derive(Debug, Clone)]
pub(crate) struct GroupLeader {
    pub(crate) group: GroupId,
    pub(crate) leader: Option<RaftNodeId>,
    pub(crate) voters: BTreeSet<RaftNodeId>,
    /// Voters that can take over now. Empty unless this node leads.
    pub(crate) transfer_targets: BTreeSet<RaftNodeId>,
}

impl View {
    /// This view with every other voter as a transfer target of the groups that this node leads.
    pub(crate) fn with_all_voters_eligible(mut self) -> Self {
        for entry in self.groups.iter_mut().filter(|entry| entry.leader == Some(self.me)) {
            entry.transfer_targets = entry.voters.iter().copied().filter(|node| *node != self.me).collect();
        }
        self
    }
}

/// A planned leadership transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LeaderTransfer {
    pub(crate) group: GroupId,
    pub(crate) to: RaftNodeId,
}

/// The next transfer that this node should make, if any.
pub(crate) fn next_transfer(view: &View) -> Option<LeaderTransfer> {
    let loads = loads(view)?;
    let (busiest, most) = loads.iter().max_by_key(|(node, load)| (**load, Reverse(**node)))?;
    if *busiest != view.me {
        return None;
    }
    let is_underloaded = |(node, load): &(&RaftNodeId, &usize)| **load + 1 < *most && !view.draining.contains(*node);
    let mut candidates: Vec<_> = loads.iter().filter(is_underloaded).collect();
    candidates.sort_by_key(|(node, load)| (**load, **node));
    // The directory moves last, because every client depends on it.
    candidates.into_iter().find_map(|(to, _)| {
        let entry = view.groups.iter().rev().find(|entry| entry.transfer_targets.contains(to))?;
        Some(LeaderTransfer { group: entry.group, to: *to })
    })
}

/// The number of groups that each voter leads; `None` while any group has no leader.
fn loads(view: &View) -> Option<BTreeMap<RaftNodeId, usize>> {
    let mut loads: BTreeMap<_, _> = view.groups.iter().flat_map(|entry| &entry.voters).map(|node| (*node, 0)).collect();
    for entry in &view.groups {
        *loads.entry(entry.leader?).or_default() += 1;
    }
    Some(loads)
}

/// Tracks how long leaderships and transfer targets have been stable, so that balancing ignores recent changes.
#[derive(Debug, Default)]
pub(crate) struct Stability {
    led: BTreeMap<GroupId, (Term, Instant)>,
    transfer_targets: BTreeMap<(GroupId, RaftNodeId), Instant>,
    /// When the last transfer to a node failed, and the pause after that.
    failed: BTreeMap<RaftNodeId, (Instant, Duration)>,
}

impl Stability {
    pub(crate) fn record_transfer(&mut self, now: Instant, to: RaftNodeId, has_moved: bool) {
        let pause = self.failed.remove(&to).map_or(Duration::ZERO, |(_, pause)| pause);
        if !has_moved {
            self.failed.insert(to, (now, PAUSES_AFTER_FAILURE.after(pause)));
        }
    }

    /// Records the term in which this node leads, if any, and the eligible targets. Returns the targets that have been
    /// eligible for at least `stable_for`, provided that the term is at least as old.
    pub(crate) fn observe(
        &mut self,
        now: Instant,
        group: GroupId,
        leads: Option<Term>,
        eligible: &BTreeSet<RaftNodeId>,
        stable_for: Duration,
    ) -> BTreeSet<RaftNodeId> {
        self.transfer_targets.retain(|(of, node), _| *of != group || eligible.contains(node));
        let Some(term) = leads else {
            self.led.remove(&group);
            return BTreeSet::new();
        };
        let (known, since) = self.led.entry(group).or_insert((term, now));
        if *known != term {
            (*known, *since) = (term, now);
        }
        let is_stable = |since: Instant| now.saturating_duration_since(since) >= stable_for;
        let term_is_stable = is_stable(*since);
        let settled = |node: &&RaftNodeId| {
            is_stable(*self.transfer_targets.entry((group, **node)).or_insert(now)) && term_is_stable
        };
        let is_past_pause = |node: &&RaftNodeId| self.failed.get(*node).is_none_or(|(at, pause)| now >= *at + *pause);
        eligible.iter().filter(settled).filter(is_past_pause).copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODES: [RaftNodeId; 3] = [RaftNodeId(1), RaftNodeId(2), RaftNodeId(3)];

    #[tokio::test(start_paused = true)]
    async fn a_target_that_fails_to_take_over_rests_twice_as_long_each_time() {
        let (start, target, mut stability) = (Instant::now(), BTreeSet::from([NODES[1]]), Stability::default());
        let at = |seconds| start + Duration::from_secs(seconds);
        for (failed_at, rests_until) in [(0, 10), (10, 30), (30, 70)] {
            stability.record_transfer(at(failed_at), NODES[1], false);
            let mut targets = |now| stability.observe(now, GroupId(1), Some(Term(1)), &target, Duration::ZERO).len();
            assert_eq!([targets(at(rests_until - 1)), targets(at(rests_until))], [0, 1]);
        }
    }

    /// The view of `me` when `leaders[i]` leads group `i` and every follower is eligible.
    fn view(me: RaftNodeId, leaders: &[RaftNodeId], draining: &[RaftNodeId]) -> View {
        let entry = |(group, leader): (u32, &RaftNodeId)| GroupLeader {
            group: GroupId(group),
            leader: Some(*leader),
            voters: NODES.into(),
            transfer_targets: NODES.into_iter().filter(|node| *leader == me && *node != me).collect(),
        };
        View { me, groups: (0..).zip(leaders).map(entry).collect(), draining: draining.iter().copied().collect() }
    }

    fn skew(leaders: &[RaftNodeId], among: &[RaftNodeId]) -> usize {
        let load = |node: &RaftNodeId| leaders.iter().filter(|leader| *leader == node).count();
        let loads: Vec<usize> = among.iter().map(load).collect();
        loads.iter().max().unwrap() - loads.iter().min().unwrap()
    }

    #[test]
    fn balancing_converges_one_transfer_at_a_time() {
        for drained in [&[][..], &NODES[1..2]] {
            let among: Vec<_> = NODES.into_iter().filter(|node| !drained.contains(node)).collect();
            for start in 0..3_usize.pow(6) {
                let mut leaders: Vec<_> = (0..6).map(|at| NODES[start / 3_usize.pow(at) % 3]).collect();
                // A draining node transfers its leaderships without the balancer.
                if leaders.iter().any(|leader| drained.contains(leader)) {
                    continue;
                }
                let mut moves = 0;
                loop {
                    let planned: Vec<LeaderTransfer> =
                        NODES.iter().filter_map(|me| next_transfer(&view(*me, &leaders, drained))).collect();
                    assert!(planned.len() <= 1, "{leaders:?}: {planned:?} at once");
                    let Some(LeaderTransfer { group, to }) = planned.first().copied() else { break };
                    assert!(!drained.contains(&to), "{leaders:?}: to a node that drains");
                    leaders[group.0 as usize] = to;
                    moves += 1;
                    assert!(moves <= 4, "more moves than are needed from start {start}");
                }
                assert!(skew(&leaders, &among) <= 1, "stays uneven: {leaders:?}");
            }
        }
    }

    #[test]
    fn a_transfer_needs_an_eligible_target_and_a_leader_in_every_group() {
        let all_here = [NODES[0]; 4];
        let mut snapshot = view(NODES[0], &all_here, &[]);
        assert_eq!(next_transfer(&snapshot), Some(LeaderTransfer { group: GroupId(3), to: NODES[1] }));
        snapshot.groups[3].transfer_targets.clear();
        assert_eq!(
            next_transfer(&snapshot),
            Some(LeaderTransfer { group: GroupId(2), to: NODES[1] }),
            "another group can move"
        );
        for entry in &mut snapshot.groups {
            entry.transfer_targets.remove(&NODES[1]);
        }
        assert_eq!(
            next_transfer(&snapshot),
            Some(LeaderTransfer { group: GroupId(2), to: NODES[2] }),
            "another node can take it"
        );
        snapshot.groups[0].leader = None;
        assert_eq!(next_transfer(&snapshot), None, "an election is under way");
    }

    #[tokio::test(start_paused = true)]
    async fn new_leaders_and_new_targets_wait_until_stable() {
        const SECOND: Duration = Duration::from_secs(1);
        let (mut stability, now, stable_for) = (Stability::default(), Instant::now(), 2 * SECOND);
        let both = BTreeSet::from([NODES[1], NODES[2]]);
        let one = BTreeSet::from([NODES[1]]);
        let mut at = |seconds: u32, term: Option<u64>, eligible: &BTreeSet<RaftNodeId>| {
            stability.observe(now + seconds * SECOND, GroupId(1), term.map(Term), eligible, stable_for)
        };
        assert_eq!(at(0, Some(5), &both), BTreeSet::new());
        assert_eq!(at(2, Some(5), &both), both);
        assert_eq!(at(3, Some(5), &one), one);
        assert_eq!(at(4, Some(5), &both), one, "the node has only just become eligible again");
        assert_eq!(at(6, Some(5), &both), both);
        assert_eq!(at(7, Some(7), &both), BTreeSet::new(), "another election meanwhile");
        assert_eq!(at(8, None, &both), BTreeSet::new());
        assert_eq!(at(9, Some(7), &both), BTreeSet::new());
        assert_eq!(at(11, Some(7), &both), both);
    }
}
