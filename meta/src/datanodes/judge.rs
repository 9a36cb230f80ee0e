//! Decides from the heartbeats that the meta nodes have received which data nodes are dead, and whether this meta node
//! is *deaf*: it hears fewer data nodes than another voter does.
//!
//! Decides only; `detector.rs` asks the peers and acts. Keeps *No needless death*.
//!
//! A data node's *silence* is the time since a meta node last heard it. It is dead once that exceeds the timeout on the
//! directory's leader and on a majority of the voters. In an *outage*, this meta node hears no data node at all.

use quarry_proto::v1::Silence;
use quarry_raft::Term;
use quarry_wire::{ids::NodeId, units::millis};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

/// A data node is late after this fraction of the timeout: two and a half heartbeats by default.
const LATE_DIVISOR: u32 = 4;
/// Timeouts after an election or an outage, in which the data nodes may still be reconnecting.
const GRACE_TIMEOUTS: u32 = 2;
/// The timeouts that a death takes in an outage. When all nodes fall silent together, the network is the likely cause.
const OUTAGE_TIMEOUTS: u32 = 12;

/// One meta node's silences of the data nodes that are up, by node number.
pub(crate) type Silences = BTreeMap<u64, Silence>;

/// The fresh replies of the other voters. A voter that did not reply has no entry.
#[derive(Debug, Default)]
pub(crate) struct Poll {
    /// The number of voters, including this node.
    pub(crate) voters: usize,
    pub(crate) replies: Vec<Silences>,
}

/// The conclusions that `Status` reports.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Findings {
    /// While this node is deaf: the data nodes that it missed and a peer heard.
    pub(crate) unheard: BTreeSet<NodeId>,
    /// The silence that a death takes during and just after an outage.
    pub(crate) outage_timeout: Option<Duration>,
}

/// The state of one meta node's failure detection.
#[derive(Debug)]
pub(crate) struct Judge {
    timeout: Duration,
    /// The term in which this node leads the directory, and since when.
    leadership: Option<(Term, Instant)>,
    /// When this node last heard none of several data nodes.
    outage_at: Option<Instant>,
    /// Whether a peer heard more at the previous check. One check is not enough: this process may have been stalled.
    was_behind: bool,
    /// When this node was last found deaf, and to which nodes.
    deafness: Option<(Instant, BTreeSet<NodeId>)>,
}

impl Judge {
    pub(crate) const fn new(timeout: Duration) -> Self {
        Self { timeout, leadership: None, outage_at: None, was_behind: false, deafness: None }
    }

    /// Whether a check needs the peers' replies. A healthy cluster sends no such request.
    pub(crate) fn needs_poll(&self, own: &Silences) -> bool {
        own.values().any(|silence| self.is_late(silence))
    }

    /// Runs one check and returns the nodes to declare dead. `own` holds the silences at `now`, which is before the
    /// peers were asked. `leads` is the term in which this node leads the directory.
    pub(crate) fn check(&mut self, now: Instant, leads: Option<Term>, own: &Silences, poll: &Poll) -> Vec<NodeId> {
        self.leadership = leads.map(|term| self.leadership.filter(|(known, _)| *known == term).unwrap_or((term, now)));
        // The silence of an only node says nothing about the network.
        if own.len() > 1 && own.values().all(|silence| silence.silent_ms > millis(self.timeout / 2)) {
            self.outage_at = Some(now);
        }
        let grace = GRACE_TIMEOUTS * self.timeout;
        self.outage_at.take_if(|at| now > *at + grace);
        self.check_hearing(now, own, poll);

        if self.leadership.is_none_or(|(_, since)| now <= since + grace) {
            return Vec::new();
        }
        let timeout_ms = millis(self.outage_timeout().unwrap_or(self.timeout));
        let votes_dead =
            |silences: &Silences, node: u64| silences.get(&node).is_some_and(|it| it.silent_ms > timeout_ms);
        let is_dead = |node: &u64| {
            let peers = poll.replies.iter().filter(|reply| votes_dead(reply, *node)).count();
            votes_dead(own, *node) && 2 * (1 + peers) > poll.voters
        };
        own.keys().copied().filter(is_dead).map(NodeId).collect()
    }

    pub(crate) fn findings(&self) -> Findings {
        let unheard = self.deafness.as_ref().map(|(_, nodes)| nodes.clone()).unwrap_or_default();
        Findings { unheard, outage_timeout: self.outage_timeout() }
    }

    fn outage_timeout(&self) -> Option<Duration> {
        self.outage_at.map(|_| OUTAGE_TIMEOUTS * self.timeout)
    }

    fn check_hearing(&mut self, now: Instant, own: &Silences, poll: &Poll) {
        let unheard: BTreeSet<NodeId> = poll.replies.iter().flat_map(|peer| self.heard_only_by(peer, own)).collect();
        let is_behind = !unheard.is_empty();
        let was_behind = std::mem::replace(&mut self.was_behind, is_behind);
        if was_behind && is_behind {
            self.deafness = Some((now, unheard));
        }
        // Deafness outlasts its cause, so that a flapping link does not move leaderships back and forth.
        self.deafness.take_if(|(at, _)| now > *at + self.timeout);
    }

    /// The nodes that only `peer` hears, if they outnumber those that only this node hears.
    fn heard_only_by(&self, peer: &Silences, own: &Silences) -> Vec<NodeId> {
        let pairs = || own.values().filter_map(|mine| Some((mine, peer.get(&mine.node)?)));
        // A node that has just crashed or returned reaches one meta node a period later than another. Three heartbeats
        // since this node's last one rule that out, whatever the period is.
        let only_peer_hears = |(mine, theirs): &(&Silence, &Silence)| {
            self.is_late(mine) && !self.is_late(theirs) && theirs.third_last_ms.is_some_and(|ms| ms < mine.silent_ms)
        };
        let missed: Vec<NodeId> = pairs().filter(only_peer_hears).map(|(mine, _)| NodeId(mine.node)).collect();
        let only_heard_here = pairs().filter(|(mine, theirs)| !self.is_late(mine) && self.is_late(theirs)).count();
        if missed.len() > only_heard_here { missed } else { Vec::new() }
    }

    fn is_late(&self, silence: &Silence) -> bool {
        silence.silent_ms > millis(self.timeout / LATE_DIVISOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(10);
    const TERM: Option<Term> = Some(Term(1));

    /// The silences of nodes 1, 2 and so on, which sent a heartbeat each second before.
    fn silent(seconds: &[u64]) -> Silences {
        let silence = |node, s| Silence { node, silent_ms: s * 1_000, third_last_ms: Some((s + 2) * 1_000) };
        (1..).zip(seconds).map(|(node, seconds)| (node, silence(node, *seconds))).collect()
    }

    fn of_three(replies: &[&[u64]]) -> Poll {
        Poll { voters: 3, replies: replies.iter().map(|reply| silent(reply)).collect() }
    }

    /// A judge whose grace as a new leader has passed, and the time.
    fn leader() -> (Judge, Instant) {
        let (mut judge, elected) = (Judge::new(TIMEOUT), Instant::now());
        judge.check(elected, TERM, &silent(&[]), &Poll::default());
        (judge, elected + 3 * TIMEOUT)
    }

    /// The unheard nodes after two equal checks.
    fn unheard(own: &Silences, poll: &Poll) -> Vec<u64> {
        let (mut judge, now) = leader();
        judge.check(now, TERM, own, poll);
        assert_eq!(judge.findings().unheard, BTreeSet::new(), "one check is not enough");
        judge.check(now, TERM, own, poll);
        judge.findings().unheard.iter().map(|node| node.0).collect()
    }

    #[test]
    fn a_death_needs_the_own_timeout_and_the_votes_of_a_majority() {
        let (mut judge, now) = leader();
        let mut dead = |own: &[u64], poll: Poll| judge.check(now, TERM, &silent(own), &poll);
        assert_eq!(dead(&[0, 11], of_three(&[&[0, 11]])), [NodeId(2)]);
        assert_eq!(dead(&[0, 11], of_three(&[&[0, 0], &[0, 11]])), [NodeId(2)]);
        assert_eq!(dead(&[0, 11], of_three(&[&[0, 0], &[0, 10]])), []);
        assert_eq!(dead(&[0, 11], of_three(&[])), [], "no reply is no vote");
        assert_eq!(dead(&[0, 11], of_three(&[&[0]])), [], "the peer does not know the node");
        assert_eq!(dead(&[0, 10], of_three(&[&[0, 11], &[0, 11]])), []);
        assert_eq!(dead(&[0, 11], Poll { voters: 4, ..of_three(&[&[0, 11]]) }), []);
        assert_eq!(dead(&[11], Poll { voters: 1, replies: Vec::new() }), [NodeId(1)], "one node of each kind");
    }

    #[test]
    fn a_new_leader_waits_two_timeouts_before_declaring_a_node_dead() {
        let (mut judge, now) = leader();
        let mut dies = |now, term| !judge.check(now, term, &silent(&[0, 99]), &of_three(&[&[0, 99]])).is_empty();
        assert!(dies(now, TERM));
        assert!(!dies(now, Some(Term(2))) && !dies(now + 2 * TIMEOUT, Some(Term(2))));
        assert!(dies(now + 3 * TIMEOUT, Some(Term(2))));
        assert!(!dies(now + 9 * TIMEOUT, None));
    }

    #[test]
    fn an_outage_of_all_nodes_extends_the_timeout_until_all_could_return() {
        let (mut judge, began) = leader();
        let mut dead = |second, seconds: &[u64]| {
            judge.check(began + Duration::from_secs(second), TERM, &silent(seconds), &of_three(&[seconds])).len()
        };
        assert_eq!([dead(11, &[11, 6]), dead(60, &[60, 55])], [0, 0]);
        assert_eq!([dead(61, &[0, 56]), dead(80, &[0, 75]), dead(81, &[0, 76])], [0, 0, 1]);
        assert_eq!([dead(300, &[120, 120]), dead(301, &[121, 121])], [0, 2]);
    }

    #[test]
    fn a_node_is_deaf_while_a_peer_hears_more_and_for_one_timeout_afterwards() {
        let (mut judge, now) = leader();
        for _ in 0..2 {
            judge.check(now, TERM, &silent(&[0, 3, 3]), &of_three(&[&[0, 0, 3]]));
        }
        judge.check(now + TIMEOUT, TERM, &silent(&[0, 0, 0]), &Poll::default());
        assert_eq!(judge.findings().unheard, BTreeSet::from([NodeId(2)]));
        judge.check(now + 2 * TIMEOUT, TERM, &silent(&[0, 0, 0]), &Poll::default());
        assert_eq!(judge.findings(), Findings::default());
    }

    #[test]
    fn a_crashed_or_returning_data_node_and_a_restarted_peer_make_no_node_deaf() {
        assert_eq!(unheard(&silent(&[3]), &of_three(&[&[0]])), [1]);
        assert!(unheard(&silent(&[3]), &of_three(&[&[2]])).is_empty(), "the last heartbeat reached only the peer");
        for third_last_ms in [Some(61_000), None] {
            let reply = Silences::from([(1, Silence { node: 1, silent_ms: 0, third_last_ms })]);
            assert!(unheard(&silent(&[60]), &Poll { voters: 3, replies: vec![reply] }).is_empty());
        }
    }

    #[test]
    fn under_any_cuts_exactly_the_meta_nodes_that_hear_most_may_lead() {
        for cuts in 0..1 << 9 {
            let metas =
                [0, 3, 6].map(|meta| [0, 1, 2].map(|node| if (cuts >> (meta + node)) & 1 == 1 { 5 } else { 0 }));
            let missed = metas.map(|meta| meta.iter().sum::<u64>());
            for (me, own) in metas.iter().enumerate() {
                let poll = of_three(&[&metas[(me + 1) % 3], &metas[(me + 2) % 3]]);
                let is_deaf = !unheard(&silent(own), &poll).is_empty();
                assert_eq!(is_deaf, missed.iter().any(|other| *other < missed[me]), "{me} of {metas:?}");
            }
        }
    }
}
