//! *No vote without its log*: three founders of one Raft group, of which one may lose its folder at any moment.
//!
//! The bootstrap may be sent to any node at any time, and its status requests interleave with everything else. A node
//! that takes no step is down, so crashes need no action. Bounds: two terms, one entry, one lost folder. Changes of
//! members are not modelled.

use crate::{Model, check, require};

const NODES: usize = 3;
const TERMS: u8 = 2;
/// The node that may lose its folder; the nodes are symmetric.
const VICTIM: usize = 2;

const LOST_ENTRY: &str = "a leader lacks a committed entry";
const STUCK: &str = "two intact folders cannot form a majority";

/// The folder of each founder: 0 for its first, 1 for the one after a loss.
type Roster = [u8; NODES];

/// The protocol, or the protocol without one guard.
#[derive(Clone, Copy, PartialEq)]
enum Voter {
    AsBuilt,
    NoMark,
    MarkWithoutId,
    SingleSurvey,
    RosterNotPassedOn,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct Node {
    folder: u8,
    mark: Option<Roster>,
    /// Whether this node drew up its roster itself; recorded for [`Voter::RosterNotPassedOn`] only.
    coordinated: bool,
    /// For a bootstrap in progress on this node: the reply count and the reported folder of each founder.
    replies: [u8; NODES],
    surveyed: Roster,
    term: u8,
    voted: bool,
    role: Role,
    /// The term of the log's only entry.
    entry: Option<u8>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
enum Role {
    #[default]
    Follower,
    Candidate,
    Leader,
}

#[derive(Clone, PartialEq, Eq, Hash, Default)]
struct State {
    nodes: [Node; NODES],
    /// The term of the first committed entry.
    committed: Option<u8>,
}

/// In actions with two nodes, the first is the caller.
#[derive(Clone, Copy, Debug)]
enum Action {
    Survey(usize, usize),
    MarkSelf(usize),
    Link(usize, usize),
    Campaign(usize),
    /// The candidate wins the election: one vote plus its own is a majority.
    WinVote(usize, usize),
    /// The leader replicates its entry to one follower, which commits the entry if it is from the leader's term.
    Append(usize, usize),
    LoseFolder,
}

impl Voter {
    fn surveys(self) -> u8 {
        if self == Self::SingleSurvey { 1 } else { 2 }
    }

    fn may_vote(self, node: &Node) -> bool {
        self == Self::NoMark || node.mark.is_some()
    }
}

fn pairs() -> impl Iterator<Item = (usize, usize)> {
    (0..NODES).flat_map(|from| others(from).map(move |to| (from, to)))
}

fn others(node: usize) -> impl Iterator<Item = usize> {
    (0..NODES).filter(move |other| *other != node)
}

fn marked(node: Node, roster: Roster) -> Node {
    Node { mark: Some(roster), replies: [0; NODES], surveyed: [0; NODES], ..node }
}

impl Model for Voter {
    type State = State;
    type Action = Action;

    fn initial(&self) -> State {
        State::default()
    }

    fn actions(&self) -> Vec<Action> {
        use Action::{Append, Campaign, Link, LoseFolder, MarkSelf, Survey, WinVote};
        let calls = pairs().flat_map(|(a, b)| [Survey(a, b), Link(a, b), WinVote(a, b), Append(a, b)]);
        calls.chain((0..NODES).flat_map(|node| [MarkSelf(node), Campaign(node)])).chain([LoseFolder]).collect()
    }

    fn step(&self, state: &State, action: Action) -> Option<State> {
        let State { mut nodes, mut committed } = *state;
        match action {
            Action::Survey(from, to) => {
                let (peer, node) = (nodes[to], &mut nodes[from]);
                let round = node.replies[to];
                require(node.mark.is_none() && peer.mark.is_none() && round < self.surveys())?;
                require(others(from).all(|other| node.replies[other] >= round))?;
                require(round == 0 || node.surveyed[to] == peer.folder)?;
                (node.replies[to], node.surveyed[to]) = (round + 1, peer.folder);
            }
            Action::MarkSelf(at) => {
                let mut node = nodes[at];
                require(others(at).all(|other| node.replies[other] == self.surveys()))?;
                node.surveyed[at] = node.folder;
                nodes[at] = Node { coordinated: *self == Self::RosterNotPassedOn, ..marked(node, node.surveyed) };
            }
            Action::Link(from, to) => {
                let roster = nodes[from].mark?;
                require(*self != Self::RosterNotPassedOn || nodes[from].coordinated)?;
                require(nodes[to].mark.is_none() && (*self == Self::MarkWithoutId || roster[to] == nodes[to].folder))?;
                nodes[to] = marked(nodes[to], roster);
            }
            Action::Campaign(at) => {
                let node = nodes[at];
                require(self.may_vote(&node) && node.term < TERMS)?;
                nodes[at] = Node { term: node.term + 1, voted: true, role: Role::Candidate, ..node };
            }
            Action::WinVote(from, to) => {
                let (candidate, voter) = (nodes[from], nodes[to]);
                require(candidate.role == Role::Candidate && self.may_vote(&voter) && candidate.entry >= voter.entry)?;
                require(voter.term < candidate.term || (voter.term == candidate.term && !voter.voted))?;
                nodes[to] = Node { term: candidate.term, voted: true, role: Role::Follower, ..voter };
                nodes[from] = Node { role: Role::Leader, entry: candidate.entry.or(Some(candidate.term)), ..candidate };
            }
            Action::Append(from, to) => {
                let (leader, follower) = (nodes[from], nodes[to]);
                require(leader.role == Role::Leader && self.may_vote(&follower) && follower.term <= leader.term)?;
                let voted = follower.voted && follower.term == leader.term;
                nodes[to] = Node { term: leader.term, voted, role: Role::Follower, entry: leader.entry, ..follower };
                if leader.entry == Some(leader.term) {
                    committed.get_or_insert(leader.term);
                }
            }
            Action::LoseFolder => {
                require(nodes[VICTIM].folder == 0)?;
                nodes[VICTIM] = Node { folder: 1, ..Node::default() };
            }
        }
        Some(State { nodes, committed })
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        let (nodes, term) = (&state.nodes, state.committed?);
        if nodes.iter().any(|node| node.role == Role::Leader && node.term > term && node.entry != Some(term)) {
            return Some(LOST_ENTRY);
        }
        let is_intact = |node: usize| nodes[node].folder == 0;
        let can_vote_beside =
            |peer, node: usize| self.may_vote(&nodes[node]) || self.step(state, Action::Link(peer, node)).is_some();
        pairs().any(|(peer, node)| is_intact(peer) && is_intact(node) && !can_vote_beside(peer, node)).then_some(STUCK)
    }
}

#[test]
fn a_lost_folder_costs_neither_an_entry_nor_the_majority() {
    let states = check(&Voter::AsBuilt).unwrap();
    assert!(states > 1_000, "only {states} states were reached");
}

#[test]
fn without_a_mark_an_entry_is_lost() {
    assert_eq!(check(&Voter::NoMark).unwrap_err().violation, LOST_ENTRY);
}

#[test]
fn with_a_mark_that_names_no_folder_an_entry_is_lost() {
    assert_eq!(check(&Voter::MarkWithoutId).unwrap_err().violation, LOST_ENTRY);
}

#[test]
fn with_a_single_survey_a_second_bootstrap_loses_an_entry() {
    assert_eq!(check(&Voter::SingleSurvey).unwrap_err().violation, LOST_ENTRY);
}

#[test]
fn if_only_the_coordinator_sends_the_roster_a_majority_gets_stuck() {
    assert_eq!(check(&Voter::RosterNotPassedOn).unwrap_err().violation, STUCK);
}
